//! Damage on one member's disk. Logs, while their node was down: a torn end is cut, a flipped byte makes a replica
//! unsynced, and a fellow repairs it, if it has one above it. Rows of the state, while it runs: they are never served,
//! found by reads and by a search that goes on all the time, and repaired from a fellow.

use crate::harness::contents::Contents;
use crate::harness::segments::Segment;
use crate::harness::{Cluster, post, wait_until};

/// Keys in the tests' data, each in a frame of its own.
const KEYS: usize = 200;
const TORN: &str = "truncated a torn write at the end of the log";
const DAMAGED: &str = "corrupt data: the replica is unsynced until it is repaired from a peer";

/// A cluster with data, and the same one's node of a role, killed.
fn with_killed(role: &str) -> (Cluster, Contents, u64) {
    let mut cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    let id = cluster.with_role(1, role);
    cluster.kill(id);
    (cluster, contents, id)
}

/// Starts the node again, waits until all is well, and until all members hold the same.
#[track_caller]
fn comes_back_whole(cluster: &mut Cluster, id: u64, contents: &Contents) {
    cluster.restart(id);
    cluster.wait_healthy();
    contents.check(cluster);
    // A write passes every member, so what it is repaired to is also what it goes on from.
    Contents::write(cluster, "after/", 10).check(cluster);
    let ends = cluster.node_ids().into_iter().map(|id| {
        let status = cluster.node_status(id).expect("it answers");
        status.replicas[0].durable_seq
    });
    let ends: Vec<u64> = ends.collect();
    assert!(ends.iter().all(|end| *end == ends[0]), "{ends:?}");
}

#[test]
fn rubbish_behind_the_last_frame_is_cut_on_every_member() {
    let mut cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    for id in cluster.node_ids() {
        cluster.kill(id);
        let mut segment = Segment::newest(&cluster.node(id).dir);
        let end = segment.last().end();
        segment.bytes[end..end + 777].fill(0xa5);
        segment.write();
        comes_back_whole(&mut cluster, id, &contents);
        assert!(!cluster.log(id).contains(DAMAGED), "{}", cluster.log(id));
    }
}

#[test]
fn a_half_written_last_frame_is_cut_and_written_again_by_the_predecessor() {
    for role in ["middle", "tail"] {
        let (mut cluster, contents, id) = with_killed(role);
        let mut segment = Segment::newest(&cluster.node(id).dir);
        let last = segment.last();
        segment.bytes[last.payload_at() + last.payload / 2..last.end()].fill(0);
        segment.write();
        comes_back_whole(&mut cluster, id, &contents);
        let log = cluster.log(id);
        assert!(log.contains(TORN) && !log.contains(DAMAGED), "{log}");
    }
}

#[test]
fn a_flipped_byte_in_the_middle_of_a_log_is_told_and_repaired_by_the_predecessor() {
    for role in ["middle", "tail"] {
        let (mut cluster, contents, id) = with_killed(role);
        flip(&cluster, id);
        comes_back_whole(&mut cluster, id, &contents);
        let log = cluster.log(id);
        assert!(log.contains(DAMAGED), "{log}");
        // It is whole again on its own disk too.
        cluster.kill(id);
        comes_back_whole(&mut cluster, id, &contents);
        assert_eq!(cluster.log(id).matches(DAMAGED).count(), 1, "{role}");
    }
}

#[test]
fn a_head_with_a_flipped_byte_serves_nothing_and_status_says_why() {
    let (mut cluster, _, head) = with_killed("head");
    flip(&cluster, head);
    cluster.restart(head);
    cluster.wait_logged(head, DAMAGED);
    cluster.wait_why("rule M3");
    let status = cluster.node_status(head).expect("it answers");
    let replica = &status.replicas[0];
    assert!(
        !replica.synced && !replica.in_sync && !replica.serving_reads,
        "{replica:?}"
    );
    let write = cluster.run(&["put", "d/000000", "x", "--timeout", "2s"]);
    assert!([5, 6].contains(&write.status), "{write:?}");
    // A key that exists is never said to be missing.
    let read = cluster.run(&["get", "d/000150", "--timeout", "2s"]);
    assert!([0, 5].contains(&read.status), "{read:?}");
}

#[track_caller]
fn flip(cluster: &Cluster, id: u64) {
    let mut segment = Segment::newest(&cluster.node(id).dir);
    let at = segment.middle_group().payload_at() + 1;
    segment.bytes[at] ^= 0x10;
    segment.write();
}

/// What a node has counted under this name.
#[track_caller]
fn counted(cluster: &Cluster, id: u64, name: &str) -> u64 {
    let page = cluster.page(id, "/metrics");
    let line = page
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let count = line.and_then(|count| count.trim().parse().ok());
    count.unwrap_or_else(|| panic!("no {name} in {page}"))
}

/// Harms a row in a node's state: a bit of it flips, or it becomes another one that is whole.
fn harm(cluster: &Cluster, id: u64, key: &str, value: Option<&str>) {
    let value = value.map_or_else(String::new, |value| format!("&value={value}"));
    let page = format!("/debug/testing/harm-row?key={key}{value}");
    post(&cluster.node(id).http, &page);
}

/// Waits until each node's state has everything, and not only its log.
#[track_caller]
fn wait_applied(cluster: &Cluster) {
    wait_until("everything is in the state", || {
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
fn a_row_that_is_damaged_on_one_member_is_never_served_and_is_repaired_from_a_fellow() {
    const REPAIRED: &str = "catena_rows_repaired_total";
    let cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    wait_applied(&cluster);
    for role in ["head", "middle", "tail"] {
        let id = cluster.with_role(1, role);
        // Some are read before the search comes by.
        for no in 0..20 {
            harm(&cluster, id, &format!("d/{no:06}"), None);
        }
        contents.check(&cluster);
        wait_until("all of them are repaired", || {
            counted(&cluster, id, REPAIRED) == 20
        });
        // Nobody reads this one.
        harm(&cluster, id, "d/000150", None);
        wait_until("the search has found it", || {
            counted(&cluster, id, REPAIRED) == 21
        });
        assert_eq!(counted(&cluster, id, "catena_rows_damaged"), 0);
        // The head decides on its own row.
        let appended = cluster.run(&["append", "d/000150", "!"]).ended(0);
        assert!(appended.stderr.is_empty(), "{appended:?}");
        let put = ["put", "d/000150", "d/ value 150"];
        cluster.run(&put).ended(0);
        wait_applied(&cluster);
    }
    contents.check(&cluster);
}

#[test]
fn a_copy_that_differs_from_two_fellows_gives_way() {
    let cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    wait_applied(&cluster);
    for (times, role) in ["head", "middle", "tail"].into_iter().enumerate() {
        let id = cluster.with_role(1, role);
        harm(&cluster, id, "d/000007", Some("another"));
        wait_until("it is repaired", || {
            counted(&cluster, id, "catena_rows_repaired_total") == 1
        });
        contents.check(&cluster);
        let all = cluster.node_ids().into_iter();
        let all: u64 = all
            .map(|id| counted(&cluster, id, "catena_rows_repaired_total"))
            .sum();
        assert_eq!(all, times as u64 + 1, "the others kept theirs");
    }
}

#[test]
fn two_whole_copies_that_differ_raise_an_alarm_and_nothing_is_copied() {
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "2"]);
    Contents::write(&cluster, "d/", 20);
    wait_applied(&cluster);
    let tail = cluster.with_role(1, "tail");
    harm(&cluster, tail, "d/000007", Some("another"));
    wait_until("status has the alarm", || {
        let status = cluster.status().unwrap_or_default();
        let alarms = status["alarms"].as_array().cloned().unwrap_or_default();
        alarms.iter().any(|alarm| {
            let detail = alarm["detail"].as_str().unwrap_or_default();
            alarm["name"] == "COPIES_DIFFER" && detail.contains("d/000007")
        })
    });
    for id in cluster.node_ids() {
        assert_eq!(counted(&cluster, id, "catena_rows_repaired_total"), 0);
    }
    // A write settles it: it is one and the same on both.
    cluster.run(&["put", "d/000007", "new"]).ended(0);
    wait_until("the alarm is over", || {
        let status = cluster.status().unwrap_or_default();
        status["alarms"].as_array().is_some_and(Vec::is_empty)
    });
}

#[test]
fn a_node_with_a_corrupt_table_rebuilds_its_state_without_a_supervisor() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let contents = Contents::write(&cluster, "d/", 5 * KEYS);
    let id = cluster.with_role(1, "tail");
    wait_until("the tail has applied the rows", || {
        let status = cluster.node_status(id);
        status.is_some_and(|status| status.replicas[0].applied_seq > 5 * KEYS as u64)
    });
    cluster.leave(id);
    let tables = std::fs::read_dir(cluster.node(id).dir.join("state/lsm")).expect("a state");
    let mut corrupted = 0;
    for table in tables {
        let file = table.expect("an entry").path().join("tables/0");
        let mut bytes = std::fs::read(&file).unwrap_or_default();
        // A block among the rows, which a start does not read.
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
