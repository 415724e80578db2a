//! The jobs that a worker of Celery has popped, but could not record.

use std::time::Duration;

use catena_testkit::wait_until;
use socket2::SockRef;

use super::handshakes::run_all;
use super::requeues::{assert_queue, begin_restore, end_restore};
use super::worker_timeouts::wait_for_abandoned_writes;
use crate::harness::Cluster;
use crate::harness::wire::Connection;

const POP: &[&str] = &["BRPOP", "celery", "0"];

fn message_of_size(tag: &str, bytes: usize) -> String {
    let properties = format!(r#""properties": {{"reply_to": "", "delivery_tag": "{tag}"}}"#);
    let body = "j".repeat(bytes);
    format!(r#"{{"body": "{body}", "headers": {{"task": "t"}}, {properties}}}"#)
}

/// Returns a task that is large enough to count toward the memory budget.
fn message(tag: &str) -> String {
    message_of_size(tag, 100_000)
}

/// Returns a new connection to the first node, which has popped a job.
fn take(cluster: &Cluster) -> Connection {
    let mut worker = Connection::open(cluster.resp_addr(1));
    assert_eq!(worker.call(POP).items().len(), 2);
    worker
}

/// Returns a cluster whose first node has seen another one fail, and a client of the first.
fn cluster_after_failure() -> (Cluster, Connection) {
    let mut cluster = Cluster::start(&["--nodes", "3", "--masters", "1"]);
    let mut client = Connection::open_when_serving(cluster.resp_addr(1));
    client.wait_for_other_sentinels(2);
    cluster.kill(3);
    client.wait_for_other_sentinels(1);
    (cluster, client)
}

#[test]
#[ignore = "slow"]
fn a_pop_starts_the_probes_that_notice_a_failure() {
    let mut cluster = Cluster::start_with_resp(2);
    // As the younger listener, it logs the master once it has probed the other.
    cluster.kill(1);
    cluster.restart(1);
    Connection::open_when_serving(cluster.resp_addr(1)).run("BRPOP celery 1");
    cluster.wait_logged(1, "Sentinel clients are sent to another node");
}

#[test]
#[ignore = "slow"]
fn a_consumer_without_records_keeps_its_task_while_all_nodes_serve() {
    let cluster = Cluster::start_with_resp(1);
    let mut other = Connection::open_when_serving(cluster.resp_addr(1));
    other.call(&["LPUSH", "celery", &message("a")]).integer();
    let _consumer = take(&cluster);
    // The listener would hold the put-back in its memory.
    wait_for_abandoned_writes(&cluster, 2);
}

#[test]
#[ignore = "slow"]
fn the_job_of_a_celery_worker_is_put_back_if_its_connection_ends_before_its_record() {
    let (cluster, mut other) = cluster_after_failure();
    let mut push_and_take = |message: String| {
        other.call(&["LPUSH", "celery", &message]).integer();
        take(&cluster)
    };
    let recorded = push_and_take(message("recorded"));
    let mut pooled = Connection::open(cluster.resp_addr(1));
    run_all(
        &mut pooled,
        "MULTI;ZADD unacked_index 1 recorded;HSET unacked recorded a;EXEC",
    );
    // The record frees the put-back, although the connection of the pop stays open.
    wait_for_abandoned_writes(&cluster, 3);
    // These workers send their records to another node.
    let mut busy = push_and_take(message("first"));
    pooled.call(&["LPUSH", "celery", &message("second")]);
    assert_eq!(busy.call(POP).items().len(), 2);
    let mut idle = push_and_take(message("finished"));
    idle.send(&["BRPOP", "empty", "0"]);
    wait_until("it blocks", || {
        let clients = pooled.run("INFO clients");
        clients.text().contains("blocked_clients:1")
    });
    let reset_at_close = SockRef::from(&*idle.stream()).set_linger(Some(Duration::ZERO));
    reset_at_close.expect("set");
    let result = message("result")
        .replace(r#""task""#, r#""a""#)
        .replace("reply_to", "b");
    let caller = push_and_take(result);
    let worker = push_and_take(message("unrecorded"));
    assert!(cluster.gauge(1, "catena_resp_buffered_bytes") > 50_000.0);
    drop([recorded, pooled, busy, idle, caller, worker]);
    wait_until("a job is put back", || {
        other.run("LLEN celery").integer() > 0
    });
    wait_for_abandoned_writes(&cluster, 1);
    assert_queue(&mut other, "celery", &[message("unrecorded")]);

    for _ in 0..10 {
        drop(take(&cluster));
    }
    cluster.wait_logged(1, "too many workers have ended");
    assert_eq!(other.run("LLEN celery").integer(), 0);
}

#[test]
#[ignore = "slow"]
fn large_jobs_that_exceed_the_memory_budget_are_put_back_and_make_room() {
    let (cluster, mut other) = cluster_after_failure();
    let budget = catena_chainnode::internal::scale_to_memory(256 << 20).max(80 << 20);
    let bytes = 4_000_000;
    let count = budget / bytes + 8;
    for no in 0..count {
        let message = message_of_size(&no.to_string(), bytes);
        other.call(&["LPUSH", "celery", &message]).integer();
    }
    let start_workers = |count| Vec::from_iter((0..count).map(|_| take(&cluster)));
    // The last workers need the memory of the first ones.
    drop(start_workers(count));
    wait_for_abandoned_writes(&cluster, 1);
    assert_eq!(other.run("LLEN celery").integer(), count as i64);

    // These jobs exceed the budget for input, and none can be stored during the restore.
    let mut workers = start_workers(budget / bytes * 3 / 4);
    let small = 50;
    for no in 0..small {
        let message = message_of_size(&format!("small {no}"), 1);
        other.call(&["RPUSH", "celery", &message]).integer();
        workers.push(take(&cluster));
    }
    begin_restore(&cluster);
    drop((workers, other));
    wait_until("their connections have ended", || {
        cluster.gauge(1, "catena_resp_connections") == 0.0
    });
    let stored = end_restore(&cluster).run("LLEN celery");
    assert_eq!(stored.integer(), count as i64 + small);
}
