//! Corruption on one member's disk.
//!
//! Logs are corrupted while the node is down: a torn write is truncated, and a flipped byte makes
//! the replica unsynced until its predecessor, if it has one, repairs it. Rows are corrupted while
//! the node runs: they are never served, are detected by reads and by the continuous scrub, and are
//! repaired from a peer.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use catena_testkit::{http, wait_until};

use crate::harness::Cluster;
use crate::harness::contents::{Contents, connect};
use crate::harness::segments::Segment;

/// The number of test keys. Each is written in its own log frame.
const KEYS: usize = 200;
const TORN_MESSAGE: &str = "truncated a torn write at the end of the log";
const CORRUPT_MESSAGE: &str =
    "corrupt data: the replica is unsynced until it is repaired from a peer";

/// Starts a cluster, writes data, and kills the node that has `role`.
fn with_killed(role: &str) -> (Cluster, Contents, u64) {
    let mut cluster = Cluster::start(&[]);
    let id = cluster.with_role(1, role);
    // The kill follows at once. A log that lacks a flushed record is corrupt, and not torn.
    let contents = Contents::write(&cluster, "d/", KEYS);
    cluster.kill(id);
    (cluster, contents, id)
}

/// Restarts the node, waits until the chain is healthy, and checks that all members agree.
#[track_caller]
fn restart_and_verify(cluster: &mut Cluster, id: u64, contents: &Contents) {
    cluster.restart(id);
    cluster.wait_healthy();
    contents.check(cluster);
    // New writes pass through every member, so they show that the repaired log can be continued.
    Contents::write(cluster, "after/", 10).check(cluster);
    let ends = cluster.node_ids().into_iter().map(|id| {
        let status = cluster
            .node_status(id)
            .expect("the status request succeeds");
        status.replicas[0].durable_seq
    });
    let ends: Vec<u64> = ends.collect();
    assert!(ends.iter().all(|end| *end == ends[0]), "{ends:?}");
}

#[test]
#[ignore = "slow"]
fn garbage_after_the_last_frame_is_truncated_on_every_member() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    for id in cluster.node_ids() {
        cluster.kill(id);
        let mut segment = Segment::newest(&cluster.node(id).dir);
        let end = segment.last().end();
        segment.bytes[end..end + 777].fill(0xa5);
        segment.write();
        restart_and_verify(&mut cluster, id, &contents);
        assert!(
            !cluster.log(id).contains(CORRUPT_MESSAGE),
            "{}",
            cluster.log(id)
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_torn_last_frame_is_truncated_and_resent_by_the_predecessor() {
    for role in ["middle", "tail"] {
        let (mut cluster, contents, id) = with_killed(role);
        let mut segment = Segment::newest(&cluster.node(id).dir);
        let last = segment.last_with_payload();
        segment.bytes[last.payload_at() + last.payload / 2..].fill(0);
        segment.write();
        restart_and_verify(&mut cluster, id, &contents);
        let log = cluster.log(id);
        assert!(
            log.contains(TORN_MESSAGE) && !log.contains(CORRUPT_MESSAGE),
            "{log}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_flipped_byte_in_a_log_is_reported_and_repaired_by_the_predecessor() {
    for role in ["middle", "tail"] {
        let (mut cluster, contents, id) = with_killed(role);
        flip_log_byte(&cluster, id);
        restart_and_verify(&mut cluster, id, &contents);
        let log = cluster.log(id);
        assert!(log.contains(CORRUPT_MESSAGE), "{log}");
        // The repair is durable: a second restart finds no corruption.
        cluster.kill(id);
        restart_and_verify(&mut cluster, id, &contents);
        assert_eq!(
            cluster.log(id).matches(CORRUPT_MESSAGE).count(),
            1,
            "{role}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_head_with_a_corrupt_log_serves_nothing_and_status_gives_the_reason() {
    let (mut cluster, _, head) = with_killed("head");
    flip_log_byte(&cluster, head);
    cluster.restart(head);
    cluster.wait_logged(head, CORRUPT_MESSAGE);
    cluster.wait_chain_reason("rule M3");
    let status = cluster
        .node_status(head)
        .expect("the status request succeeds");
    let replica = &status.replicas[0];
    assert!(
        !replica.synced && !replica.in_sync && !replica.serving_reads,
        "{replica:?}"
    );
    let write = cluster.run(&["put", "d/000000", "x", "--timeout", "2s"]);
    assert!([5, 6].contains(&write.status), "{write:?}");
    // An existing key is never reported as missing.
    let read = cluster.run(&["get", "d/000150", "--timeout", "2s"]);
    assert!([0, 5].contains(&read.status), "{read:?}");
}

#[track_caller]
fn flip_log_byte(cluster: &Cluster, id: u64) {
    let mut segment = Segment::newest(&cluster.node(id).dir);
    let at = segment.middle_group().payload_at() + 1;
    segment.bytes[at] ^= 0x10;
    segment.write();
}

/// Returns the value of a node's metric.
#[track_caller]
fn metric(cluster: &Cluster, id: u64, name: &str) -> u64 {
    let metrics = cluster.http_get(id, "/metrics").body;
    let line = metrics
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let count = line.and_then(|count| count.trim().parse().ok());
    count.unwrap_or_else(|| panic!("no {name} in {metrics}"))
}

/// Corrupts a row in a node's state: flips a bit, or replaces the row with `value` under a valid
/// checksum.
pub(super) fn corrupt_row(cluster: &Cluster, id: u64, key: &str, value: Option<&str>) {
    let value = value.map_or_else(String::new, |value| format!("&value={value}"));
    let path = format!("/debug/testing/harm-row?key={key}{value}");
    http::post(&cluster.node(id).http, &path);
}

/// Waits until every node has applied its entire log to its engine.
#[track_caller]
pub(super) fn wait_applied(cluster: &Cluster) {
    wait_until("every node has applied its log", || {
        let statuses = cluster
            .node_ids()
            .into_iter()
            .map(|id| cluster.node_status(id));
        statuses.flatten().all(|status| {
            let replica = &status.replicas[0];
            replica.applied_seq == replica.last_seq
        })
    });
}

#[test]
#[ignore = "slow"]
fn a_corrupt_row_is_never_served_and_is_repaired_from_a_peer() {
    // Each role waits for two passes of the scrub, 5 s apart, so they run side by side.
    std::thread::scope(|scope| {
        for role in ["head", "middle", "tail"] {
            scope.spawn(move || corrupt_rows_are_repaired(role));
        }
    });
}

fn corrupt_rows_are_repaired(role: &str) {
    const REPAIRED: &str = "catena_rows_repaired_total";
    let cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    wait_applied(&cluster);
    let id = cluster.with_role(1, role);
    // Reads may reach these rows before the scrub does.
    for no in 0..20 {
        corrupt_row(&cluster, id, &format!("d/{no:06}"), None);
    }
    contents.check(&cluster);
    wait_until(&format!("the {role} has repaired all corrupt rows"), || {
        metric(&cluster, id, REPAIRED) == 20
    });
    // No client reads this row, so only the scrub can find it.
    corrupt_row(&cluster, id, "d/000150", None);
    wait_until(&format!("the {role}'s scrub has repaired the row"), || {
        metric(&cluster, id, REPAIRED) == 21
    });
    assert_eq!(metric(&cluster, id, "catena_rows_damaged"), 0);
    // The head evaluates an append against its own copy of the row.
    let appended = cluster.run(&["append", "d/000150", "!"]).ended(0);
    assert!(appended.stderr.is_empty(), "{appended:?}");
    let put = ["put", "d/000150", "d/ value 150"];
    cluster.run(&put).ended(0);
    wait_applied(&cluster);
    contents.check(&cluster);
}

#[test]
#[ignore = "slow"]
fn constant_appends_do_not_delay_the_repair_of_a_row() {
    let cluster = Cluster::start(&["--masters", "1"]);
    let (runtime, client) = connect(&cluster);
    // The log has only the suffixes of a value of this size.
    let mut value = "v".repeat(100_000);
    runtime
        .block_on(client.put("k", value.clone()))
        .expect("written");
    wait_applied(&cluster);
    let (tail, is_repaired) = (
        cluster.with_role(1, "tail"),
        Arc::new(AtomicBool::new(false)),
    );
    let (writer, must_stop) = (client.clone(), Arc::clone(&is_repaired));
    let appends = runtime.spawn(async move {
        while !must_stop.load(Ordering::Relaxed) {
            let suffix = value.len().to_string();
            value += &suffix;
            writer.append("k", suffix).await.expect("appended");
        }
        value
    });
    // A repair can happen to fit between two appends, so the fault is repeated until one does not.
    wait_until("a repair that appends have overtaken succeeds", || {
        let is_done = cluster.log(tail).contains("from a peer and later appends");
        if !is_done {
            corrupt_row(&cluster, tail, "k", None);
        }
        is_done
    });
    is_repaired.store(true, Ordering::Relaxed);
    let value = runtime.block_on(appends).expect("no append has failed");
    wait_applied(&cluster);
    for _ in 0..30 {
        let read = runtime.block_on(client.get("k")).expect("a response");
        assert!(read.is_some_and(|read| read.value == value));
    }
}

#[test]
#[ignore = "slow"]
fn a_row_that_differs_from_two_peers_is_overwritten() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    wait_applied(&cluster);
    for (times, role) in ["head", "middle", "tail"].into_iter().enumerate() {
        let id = cluster.with_role(1, role);
        corrupt_row(&cluster, id, "d/000007", Some("another"));
        wait_until("the row is repaired", || {
            metric(&cluster, id, "catena_rows_repaired_total") == 1
        });
        contents.check(&cluster);
        let all = cluster.node_ids().into_iter();
        let all: u64 = all
            .map(|id| metric(&cluster, id, "catena_rows_repaired_total"))
            .sum();
        assert_eq!(
            all,
            times as u64 + 1,
            "only the divergent replica is repaired"
        );
    }
}

#[test]
#[ignore = "slow"]
fn two_valid_rows_that_differ_raise_an_alarm_and_are_not_repaired() {
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "2"]);
    Contents::write(&cluster, "d/", 20);
    wait_applied(&cluster);
    let tail = cluster.with_role(1, "tail");
    corrupt_row(&cluster, tail, "d/000007", Some("another"));
    wait_until("status has the alarm", || {
        let status = cluster.status().unwrap_or_default();
        let alarms = status["alarms"].as_array().cloned().unwrap_or_default();
        alarms.iter().any(|alarm| {
            let detail = alarm["detail"].as_str().unwrap_or_default();
            alarm["name"] == "COPIES_DIFFER" && detail.contains("d/000007")
        })
    });
    for id in cluster.node_ids() {
        assert_eq!(metric(&cluster, id, "catena_rows_repaired_total"), 0);
    }
    // A write resolves the conflict, because both members store the same row.
    cluster.run(&["put", "d/000007", "new"]).ended(0);
    wait_until("the alarm clears", || {
        let status = cluster.status().unwrap_or_default();
        status["alarms"].as_array().is_some_and(Vec::is_empty)
    });
}

#[test]
#[ignore = "slow"]
fn a_node_with_a_corrupt_table_rebuilds_its_state_without_a_supervisor() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let contents = Contents::write(&cluster, "d/", 5 * KEYS);
    let id = cluster.with_role(1, "tail");
    wait_until("the tail has applied the rows", || {
        let status = cluster.node_status(id);
        status.is_some_and(|status| status.replicas[0].applied_seq > 5 * KEYS as u64)
    });
    // A flush during the writes could end a table near the row, and its last block is read at startup.
    cluster.run(&["node", "compact", &id.to_string()]).ended(0);
    cluster.stop_node(id);
    let tables = std::fs::read_dir(cluster.node(id).dir.join("state/lsm")).expect("a state");
    let mut corrupted = 0;
    for table in tables {
        let file = table.expect("an entry").path();
        let mut bytes = std::fs::read(&file).unwrap_or_default();
        // Corrupt a data block, which is not read at startup.
        let value = b"d/ value 500";
        if let Some(at) = bytes.windows(value.len()).position(|part| part == value) {
            bytes[at] ^= 1;
            std::fs::write(&file, bytes).expect("written");
            corrupted += 1;
        }
    }
    assert!(corrupted > 0);
    cluster.restart(id);
    cluster.wait_logged(id, "so that the next start rebuilds it");
    cluster.wait_logged(id, "quarantined it; rebuilding");
    cluster.wait_healthy();
    contents.check(&cluster);
}

/// Returns a node's largest table.
fn largest_table(cluster: &Cluster, id: u64) -> PathBuf {
    let tables = std::fs::read_dir(cluster.node(id).dir.join("state/lsm")).expect("a state");
    let bytes = |table: &PathBuf| table.metadata().map_or(0, |file| file.len());
    let tables = tables.map(|table| table.expect("an entry").path());
    tables.max_by_key(bytes).expect("a table")
}

#[test]
#[ignore = "slow"]
fn a_head_that_loses_a_table_rebuilds_its_state_and_replicates_no_wrong_value() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let contents = Contents::write(&cluster, "d/", KEYS);
    cluster.run(&["put", "counter", "100"]).ended(0);
    wait_applied(&cluster);
    let id = cluster.with_role(1, "head");
    cluster.run(&["node", "compact", &id.to_string()]).ended(0);
    std::fs::remove_file(largest_table(&cluster, id)).expect("removed");
    cluster.wait_logged(id, "quarantined it; rebuilding");
    cluster.wait_healthy();
    assert_eq!(cluster.json(&["incr", "counter"])["value"], "101");
    contents.check(&cluster);
    // The loss of the whole state while the node is down.
    cluster.stop_node(id);
    std::fs::remove_dir_all(cluster.node(id).dir.join("state")).expect("removed");
    cluster.restart(id);
    cluster.wait_healthy();
    contents.check(&cluster);
}

#[test]
fn a_sole_member_that_loses_a_table_raises_an_alarm_and_still_serves_its_rows() {
    let cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    wait_applied(&cluster);
    cluster.run(&["node", "compact", "1"]).ended(0);
    std::fs::remove_file(largest_table(&cluster, 1)).expect("removed");
    let compacted = cluster.run(&["node", "compact", "1"]);
    assert_ne!(compacted.status, 0, "{compacted:?}");
    wait_until("status has the alarm", || {
        let status = cluster.status().unwrap_or_default();
        let alarms = status["alarms"].as_array().cloned().unwrap_or_default();
        alarms
            .iter()
            .any(|alarm| alarm["name"] == "STATE_UNREADABLE")
    });
    contents.check(&cluster);
}
