//! Members that were away: they cost what they missed, and a copy of a whole state goes on after a crash of either side.

use catena_client::{Client, Options};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::harness::{self, Cluster, PATIENCE, wait_until};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Writes so many values of one size below a prefix.
#[track_caller]
fn write(cluster: &Cluster, prefix: &str, count: u64, bytes: u64) {
    let runtime = Runtime::new().expect("a runtime");
    let options = Options {
        timeout: PATIENCE,
        ..Options::default()
    };
    runtime.block_on(async {
        let client = Client::connect(cluster.ready().endpoints.clone(), options).await;
        let client = client.expect("a cluster");
        for no in 0..count {
            let value = vec![b'a' + (no % 26) as u8; bytes as usize];
            let put = client.put(format!("{prefix}{no:04}"), value).await;
            put.unwrap_or_else(|why| panic!("{prefix}{no}: {why}"));
        }
    });
}

/// How many members the first chain has, as far as anybody knows.
fn members(cluster: &Cluster) -> usize {
    let status = cluster.status().unwrap_or_default();
    let members = status["chains"][0]["members"].as_array();
    members.map_or(0, Vec::len)
}

/// What a node's replica has copied since its start: records that it missed, and state.
fn copied(cluster: &Cluster, id: u64) -> (u64, u64) {
    let status = cluster.node_status(id).unwrap_or_default();
    let replica = status.replicas.first();
    replica.map_or((0, 0), |r| (r.copied_log_bytes, r.copied_state_bytes))
}

#[test]
fn a_member_that_was_away_costs_only_what_it_missed() {
    let mut cluster = Cluster::start_with_masters(&[]);
    write(&cluster, "before/", 200, 20 * KIB);
    let tail = cluster.with_role(1, "tail");
    cluster.kill(tail);
    wait_until("it is taken out", || members(&cluster) == 2);
    write(&cluster, "meanwhile/", 50, 20 * KIB);
    cluster.restart(tail);
    wait_until("it is a member again", || members(&cluster) == 3);
    cluster.wait_healthy();
    let (log, state) = copied(&cluster, tail);
    let missed = 50 * 20 * KIB;
    assert!(
        log >= missed && log < missed + missed / 4 && state == 0,
        "{log} bytes of log and {state} of state for {missed} that were missed"
    );
}

#[test]
fn a_copy_of_a_state_is_paced_and_goes_on_after_a_crash_of_either_side() {
    const VALUES: u64 = 36;
    const ALL: u64 = VALUES * 4 * MIB;
    let scratch = tempfile::tempdir().expect("a folder");
    let settings = "log_retained_bytes = 67108864\nrepair_bytes_per_s = 16777216\n";
    let settings = harness::write(scratch.path(), "settings.toml", settings);
    let mut cluster = Cluster::start_with_masters(&["--settings", &settings]);
    let away = cluster.with_role(1, "tail");
    cluster.kill(away);
    wait_until("it is taken out", || members(&cluster) == 2);
    write(&cluster, "big/", VALUES, 4 * MIB);
    let source = cluster.with_role(1, "tail");

    cluster.restart(away);
    let mut seen = Value::Null;
    wait_until("status shows how the copy gets on", || {
        let status = cluster.status().unwrap_or_default();
        seen = status["chains"][0]["learners"][0]["catching_up"].clone();
        seen["bytes"].as_u64() >= Some(24 * MIB)
    });
    let pace = seen["bytes_per_s"].as_u64().expect("a pace");
    assert!(pace <= 24 * MIB, "{seen}");
    // More than is counted for one page, and known all the same.
    assert!(seen["all_bytes"].as_u64() >= Some(ALL), "{seen}");
    assert!(seen["left_ms"].is_u64(), "{seen}");
    let before = copied(&cluster, away).1;
    cluster.kill(away);
    cluster.restart(away);
    wait_until("it goes on", || copied(&cluster, away).1 >= 16 * MIB);
    cluster.kill(source);
    cluster.restart(source);
    wait_until("all are members again", || members(&cluster) == 3);
    cluster.wait_healthy();
    let after = copied(&cluster, away).1;
    // What the crash took from memory, and a page or two, are copied again.
    assert!(
        before + after < ALL + 32 * MIB,
        "{before} and {after} bytes for {ALL}"
    );
    let value = cluster.run(&["get", "big/0003"]).ended(0);
    assert_eq!(value.stdout.len() as u64, 4 * MIB + 1);
}
