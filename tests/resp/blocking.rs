//! Blocking commands across nodes, failovers and splits.

use std::net::Shutdown;

use catena_testkit::wait_until;

use super::introspection::info;
use crate::harness::Cluster;
use crate::harness::wire::{Connection, Value};

/// Sends a command on a new connection, and waits until it is blocked. Also returns the ID.
fn blocked(cluster: &Cluster, node: u64, line: &str) -> (Connection, i64) {
    let [mut client, mut observer] = [(); 2].map(|()| Connection::open(cluster.resp_addr(node)));
    let id = client.run("CLIENT ID").integer();
    client.send(&Vec::from_iter(line.split(' ')));
    wait_until("the client is blocked", || {
        observer
            .run(&format!("CLIENT LIST ID {id}"))
            .text()
            .contains("flags=b")
    });
    (client, id)
}

#[test]
fn a_push_on_another_node_serves_the_open_connection_that_has_waited_longest() {
    let cluster = Cluster::start_with_resp(2);
    let [mut producer, mut observer] = [1, 2].map(|node| Connection::open(cluster.resp_addr(node)));
    let block = |line| blocked(&cluster, 2, line);
    let (mut closed, _) = block("BLPOP jobs 0");
    let workers = ["a", "b", "c"].map(|job| (block("BLPOP urgent jobs 0").0, job));
    let (mut last, id) = block("BLMOVE jobs active LEFT LEFT 0");
    closed.stream().shutdown(Shutdown::Write).expect("open");
    assert!(closed.is_closed());
    assert_eq!(info(&mut observer, "blocked_clients"), "4");
    assert!(observer.run("BLPOP jobs 0.01").is_nil());
    for (mut worker, job) in workers {
        producer.call(&["RPUSH", "jobs", job]);
        assert_eq!(worker.read(), Value::bulks(&["jobs", job]));
    }
    last.send(&["PING"]);
    assert_eq!(
        observer
            .run(&format!("CLIENT UNBLOCK {id} ERROR"))
            .integer(),
        1
    );
    last.read().expect_error("UNBLOCKED");
    assert_eq!(last.read(), Value::simple("PONG"));

    // One entry serves every plain reader, and one reader of each group.
    producer.run("XGROUP CREATE log g $ MKSTREAM");
    producer.run("XGROUP CREATE log h $");
    let readers = [
        "XREAD BLOCK 0 STREAMS log $",
        "XREAD BLOCK 0 STREAMS log $",
        "XREADGROUP GROUP g one BLOCK 0 STREAMS log >",
        "XREADGROUP GROUP g two BLOCK 0 STREAMS log >",
        "XREADGROUP GROUP h one BLOCK 0 STREAMS log >",
    ];
    let mut readers = Vec::from(readers.map(|line| block(line).0));
    let mut unserved = readers.remove(3);
    producer.run("XADD log 1-1 f v");
    for mut reader in readers {
        assert_eq!(reader.read().items()[0].items()[0], Value::bulk("log"));
    }
    producer.run("DEL log");
    unserved.read().expect_error("UNBLOCKED");
}

#[test]
fn idle_workers_commit_nothing() {
    let cluster = Cluster::start_with_resp(1);
    let mut worker = Connection::open(cluster.resp_addr(1));
    let _waiting = blocked(&cluster, 1, "BRPOP a b 0");
    let position = || {
        cluster.json(&["put", "other", "v"])["version"]
            .as_u64()
            .expect("a version")
    };
    let before = position();
    for line in ["BRPOP a b c 0.001", "BZPOPMIN x y 0.001"].repeat(50) {
        assert!(worker.run(line).is_nil());
    }
    // The puts open and close sessions.
    assert!(position() < before + 25);
}

#[test]
#[ignore = "slow"]
fn clients_keep_waiting_through_a_split_a_failover_and_the_loss_of_all_masters() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start_with_masters(&[]);
    let [head, tail] = ["head", "tail"].map(|role| cluster.with_role(1, role));
    // These are more keys than get watches of their own.
    let queues = Vec::from_iter(('a'..='l').map(String::from));
    let workers = queues
        .iter()
        .map(|queue| blocked(&cluster, tail, &format!("BLPOP {queue} 0")).0);
    let workers = Vec::from_iter(workers);
    let (mut idle, _) = blocked(&cluster, tail, "BLPOP idle 0");
    let [mut subscriber, mut producer] =
        [(); 2].map(|()| Connection::open(cluster.resp_addr(tail)));
    subscriber.run("SUBSCRIBE news");
    cluster
        .run(&["chain", "split", "1", "--at", "resp/0/e"])
        .ended(0);
    cluster.kill(head);
    for key in ["a1", "z1"] {
        wait_until("the shard commits", || {
            producer.call(&["SET", key, "v"]) == Value::ok()
        });
    }
    (1..=3).for_each(|master| cluster.kill_master(master));
    for (queue, mut worker) in queues.iter().zip(workers) {
        producer.call(&["LPUSH", queue, "job"]);
        assert_eq!(worker.read(), Value::bulks(&[queue, "job"]));
        assert_eq!(producer.call(&["PUBLISH", "news", queue]).integer(), 1);
        assert_eq!(subscriber.read(), Value::bulks(&["message", "news", queue]));
    }
    cluster.stop_node(tail);
    assert!(idle.is_closed());
}
