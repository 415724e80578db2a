//! Clusters with a backup store, and the `catena backup` commands, for the tests of the backup.

use std::collections::BTreeMap;
use std::path::Path;

use catena_daemon::clock::wall_ms;
use catena_testkit::wait_until;
use serde_json::Value;

use super::contract::Location;
use crate::harness::{Cluster, Finished, catena, finish};

pub(super) const OFTEN: [&str; 4] = ["--backup-interval", "300ms", "--backup-full-interval", "3s"];

pub(super) fn directory(path: &Path) -> Location {
    Location {
        address: path.display().to_string(),
        variables: Vec::new(),
    }
}

pub(super) fn start(store: &Location, flags: &[&str]) -> Cluster {
    let mut dev = catena();
    dev.envs(store.variables.clone());
    Cluster::start_with_program(dev, &[&["--backup-store", &store.address], flags].concat())
}

/// Runs `catena backup COMMAND STORE ARGS --output json`, against `target` if there is one.
pub(super) fn backup(
    target: Option<&Cluster>,
    store: &Location,
    command: &str,
    args: &[&str],
) -> Finished {
    let args = [
        &["backup", command, &store.address, "--output", "json"],
        args,
    ]
    .concat();
    let mut program = target.map_or_else(catena, |cluster| cluster.command(&[""; 0]));
    finish(program.envs(store.variables.clone()).args(args), b"")
}

pub(super) fn wait_restorable(store: &Location, at_ms: u64) {
    wait_until("the backup is complete", || {
        let listed = backup(None, store, "list", &[]);
        let line = listed.lines().pop().unwrap_or_default();
        let mut windows = line["restorable"].as_array().into_iter().flatten();
        windows.any(|window| window["to_ms"].as_u64() >= Some(at_ms))
    });
}

/// Returns the value and version of every key, and whether it has a TTL.
pub(super) fn contents(cluster: &Cluster) -> BTreeMap<String, (Value, u64, bool)> {
    let rows = cluster.run(&["scan", "--output", "json"]).ended(0).lines();
    let row = |row: Value| {
        let (key, version) = (row["key"].to_string(), row["version"].as_u64());
        (
            key,
            (
                row["value"].clone(),
                version.expect("a version"),
                row["ttl_ms"].is_u64(),
            ),
        )
    };
    rows.into_iter().map(row).collect()
}

/// Returns the current time, after every earlier write and before every later one.
pub(super) fn instant() -> u64 {
    let now = wall_ms();
    wait_until("the clock advances", || wall_ms() > now);
    now
}

/// Writes `count` keys that start with `prefix`.
pub(super) fn fill(cluster: &Cluster, prefix: &str, count: usize, value: &str) {
    let rows: String = (0..count)
        .map(|no| format!("{prefix}{no:05},{value}\n"))
        .collect();
    let rows = format!("key,value\n{rows}");
    finish(&mut cluster.command(&["import", "-"]), rows.as_bytes()).ended(0);
}

/// Returns the `backup` object of the cluster's status.
pub(super) fn backup_status(cluster: &Cluster) -> Value {
    cluster.status().unwrap_or_default()["backup"].clone()
}
