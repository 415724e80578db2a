//! The cost of a read through the listener, counted rather than timed.

use std::collections::BTreeSet;

use catena_testkit::wait_until;

use crate::harness::wire::{Connection, Value, encode};
use crate::harness::{Cluster, Process, sockets_to};

/// Returns the inodes of the sockets that a node has connected to its own gRPC port.
fn sockets_to_itself(node: &Process) -> BTreeSet<String> {
    sockets_to(node.pid, &node.addr)
}

#[test]
fn a_member_serves_the_reads_of_its_listener_once_and_without_a_socket() {
    // A pipe on a socket would show in every cluster. A lapsed lease, as on a busy machine, makes
    // the node's clients connect for new routes.
    assert!((0..3).any(|_| !reads_open_a_socket()));
}

/// Reads through a new cluster's listener. Returns true if its node connected to itself meanwhile.
fn reads_open_a_socket() -> bool {
    const KEYS: usize = 16;
    const ROUNDS: usize = 40;
    let cluster = Cluster::start(&["--masters", "0"]);
    let (node, others) = (3, [1, 2]);
    let mut connection = Connection::open(cluster.resp_addr(node));
    let keys = Vec::from_iter((0..KEYS).map(|index| format!("key{index}")));
    for key in &keys {
        assert_eq!(connection.call(&["SET", key, key]), Value::ok());
    }
    let sockets = sockets_to_itself(cluster.node(node));
    assert!(!sockets.is_empty(), "the routes come over gRPC");
    let pipeline = Vec::from_iter(keys.iter().flat_map(|key| encode(&["GET", key])));
    let mut read_all = || {
        connection.send_raw(&pipeline);
        for key in &keys {
            assert_eq!(connection.read(), Value::bulk(key));
        }
    };
    let reads = |node| cluster.gauge(node, "catena_reads_total");
    // Reads avoid a member for a while after it had no lease.
    wait_until("a run of reads stays at the listener's node", || {
        let before = (reads(node), others.map(reads));
        (0..ROUNDS).for_each(|_| read_all());
        (reads(node) - (KEYS * ROUNDS) as f64, others.map(reads)) == before
    });
    !sockets_to_itself(cluster.node(node)).is_subset(&sockets)
}

#[test]
fn pipelined_reads_of_missing_keys_are_repeated_only_after_a_commit() {
    const KEYS: usize = 4;
    let cluster = Cluster::start_with_resp(1);
    let mut connection = Connection::open(cluster.resp_addr(1));
    let mut count_reads = || {
        let before = cluster.gauge(1, "catena_reads_total");
        connection.send_raw(b"GET a\nGET b\nGET c\nGET d\n");
        (0..KEYS).for_each(|_| assert!(connection.read().is_nil()));
        (cluster.gauge(1, "catena_reads_total") - before) as usize
    };
    cluster.json(&["put", "other", "v"]);
    wait_until("each key is read once", || count_reads() == KEYS);
    // The listener cannot tell whether this happens before its next reads, or among them.
    cluster.json(&["put", "resp/0/a", "v"]);
    cluster.json(&["del", "resp/0/a"]);
    assert!(count_reads() > KEYS);
}

#[test]
fn a_script_reads_many_undeclared_keys_without_a_commit_once_it_has_seen_them() {
    const READ: &str = "for i = 1, 300 do redis.call('get', i) end return 1";
    let cluster = Cluster::start_with_resp(1);
    let mut connection = Connection::open(cluster.resp_addr(1));
    connection.run("MSET a 1 b 1");
    // The listener must learn the versions of these rows by reading them.
    let rows = String::from_iter((1..=300).map(|key| format!("resp/0/{key},v\n")));
    let file = tempfile::Builder::new()
        .suffix(".csv")
        .tempfile()
        .expect("a file");
    std::fs::write(&file, format!("key,value\n{rows}")).expect("written");
    cluster.json(&["import", &file.path().display().to_string()]);
    let batches = || cluster.gauge(1, r#"catena_request_duration_seconds_count{op="batch"}"#);
    wait_until("a call needs no batch", || {
        let before = batches();
        assert_eq!(
            connection.call(&["EVAL", READ, "2", "a", "b"]),
            Value::Integer(1)
        );
        batches() == before
    });
}
