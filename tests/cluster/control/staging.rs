//! A full copy to the node that has the only second copy of a shard (rule F5), with real processes.

use std::path::PathBuf;

use catena_testkit::wait_until;

use super::floor::{recover_as_suggested, wait_for_writes};
use crate::harness::{Cluster, finish, write};

/// At the lowest rate, the transfer of each value takes almost a second.
const VALUE_BYTES: usize = 900_000;

fn rows() -> impl Iterator<Item = (String, Vec<u8>)> {
    let keys = "abcdeftuvwxy".bytes();
    keys.map(|key| (char::from(key).to_string(), vec![key; VALUE_BYTES]))
}

fn staged_file(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.node(2).dir.join("state").join(name)
}

/// Returns a chain of node 1 below its floor. Node 2 has all its writes, but has missed a merge, and
/// has just begun to receive a full copy.
fn begin_transfer() -> Cluster {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let settings = write(scratch.path(), "s.toml", "repair_bytes_per_s = 1048576");
    let size = ["--masters", "1", "--nodes", "2", "--replicas", "2"];
    let mut cluster = Cluster::start(&[&size[..], &["--settings", &settings]].concat());
    cluster.wait_healthy();
    let run_once_possible = |cluster: &Cluster, command: &str| {
        let args = Vec::from_iter(command.split(' '));
        wait_until(command, || cluster.run(&args).status == 0);
    };
    run_once_possible(&cluster, "controller pause placement");
    run_once_possible(&cluster, "chain split 1 --at m --yes");
    for (key, value) in rows() {
        finish(&mut cluster.command(&["put", &key, "-"]), &value).ended(0);
    }
    cluster.wait_healthy();
    cluster.kill(2);
    run_once_possible(&cluster, "chain merge 1 --yes");
    run_once_possible(&cluster, "chain min-copies 2 --yes");
    cluster.restart(2);
    let partial = staged_file(&cluster, "staged-1.new");
    wait_until("node 2 stages a copy", || partial.exists());
    cluster
}

fn assert_has_rows(cluster: &Cluster) {
    for (key, value) in rows() {
        let mut found = Vec::new();
        wait_until(&format!("{key} is read"), || {
            let read = cluster.run(&["get", &key]);
            found = read.stdout;
            matches!(read.status, 0 | 3)
        });
        assert!(found.trim_ascii_end() == value, "{key} is lost");
    }
    wait_until("node 2 has deleted its staged copy", || {
        let names = ["staged-1", "staged-1.new"];
        !names.iter().any(|name| staged_file(cluster, name).exists())
    });
}

#[test]
#[ignore = "slow"]
fn a_source_that_loses_its_disk_during_a_full_copy_takes_no_write_with_it() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = begin_transfer();
    cluster.kill(1);
    std::fs::remove_dir_all(&cluster.node(1).dir).expect("the directory is removed");
    cluster.restart(1);
    recover_as_suggested(&cluster, 2);
    assert_has_rows(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_staged_copy_brings_the_chain_back_to_its_floor() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = begin_transfer();
    wait_for_writes(&cluster);
    cluster.wait_healthy();
    cluster.kill(1);
    assert_has_rows(&cluster);
}
