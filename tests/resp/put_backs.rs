//! The jobs that a worker of Celery has popped, but could not record.

use std::time::Duration;

use catena_testkit::wait_until;
use rustix::process::Signal;
use socket2::SockRef;

use super::handshakes::run_all;
use super::requeues::{assert_queue, begin_restore, end_restore};
use super::worker_timeouts::wait_for_abandoned_writes;
use crate::harness::wire::Connection;
use crate::harness::{Cluster, signal};

const WORKERS_POP: &[&str] = &["BRPOP", "celery", "celery\x06\x163", "0"];

fn message_of_size(tag: &str, bytes: usize) -> String {
    let properties = format!(r#""properties": {{"reply_to": "", "delivery_tag": "{tag}"}}"#);
    let body = "j".repeat(bytes);
    format!(r#"{{"body": "{body}", "headers": {{"task": "t"}}, {properties}}}"#)
}

/// Returns a pickled task of protocol 1. The request of another program looks the same.
fn pickled(tag: &str) -> String {
    message(tag).replace(r#""task": "t""#, "")
}

/// Returns a task that is large enough to count toward the memory budget.
fn message(tag: &str) -> String {
    message_of_size(tag, 100_000)
}

/// Returns a new connection to the first node, on which `pop` has taken a job.
fn take(cluster: &Cluster, pop: &[&str]) -> Connection {
    let mut worker = Connection::open(cluster.resp_addr(1));
    assert_eq!(worker.call(pop).items().len(), 2);
    worker
}

#[test]
#[ignore = "slow"]
fn the_job_of_a_celery_worker_is_put_back_if_its_connection_ends_before_its_record() {
    let cluster = Cluster::start_with_resp(1);
    let mut other = Connection::open_when_serving(cluster.resp_addr(1));
    let mut push_and_take = |message: String, pop| {
        other.call(&["LPUSH", "celery", &message]);
        take(&cluster, pop)
    };
    let recorded = push_and_take(message("recorded"), WORKERS_POP);
    let mut pooled = Connection::open(cluster.resp_addr(1));
    run_all(
        &mut pooled,
        "MULTI;ZADD unacked_index 1 recorded;HSET unacked recorded a;EXEC",
    );
    // The record frees the put-back, although the connection of the pop stays open.
    wait_for_abandoned_writes(&cluster, 3);
    // These workers send their records to another node.
    let mut busy = push_and_take(message("first"), WORKERS_POP);
    pooled.call(&["LPUSH", "celery", &message("second")]);
    assert_eq!(busy.call(WORKERS_POP).items().len(), 2);
    let mut idle = push_and_take(message("finished"), WORKERS_POP);
    idle.send(&["BRPOP", "empty", "0"]);
    wait_until("it blocks", || {
        let clients = pooled.run("INFO clients");
        clients.text().contains("blocked_clients:1")
    });
    let reset_at_close = SockRef::from(&*idle.stream()).set_linger(Some(Duration::ZERO));
    reset_at_close.expect("set");
    let script = push_and_take(message("consumed"), &["BRPOP", "celery", "other1", "0"]);
    let server = push_and_take(pickled("request"), WORKERS_POP);
    let worker = push_and_take(message("unrecorded"), WORKERS_POP);
    assert!(cluster.gauge(1, "catena_resp_buffered_bytes") > 50_000.0);
    drop([recorded, pooled, busy, idle, script, server, worker]);
    wait_until("a job is put back", || {
        other.run("LLEN celery").integer() > 0
    });
    wait_for_abandoned_writes(&cluster, 1);
    assert_queue(&mut other, "celery", &[message("unrecorded")]);

    for _ in 0..10 {
        drop(take(&cluster, &["BRPOP", "celery", "celery:9", "0"]));
    }
    cluster.wait_logged(1, "too many workers have ended");
    assert_eq!(other.run("LLEN celery").integer(), 0);
}

#[test]
#[ignore = "slow"]
fn after_a_node_has_failed_a_job_is_put_back_even_if_its_pop_may_not_be_a_workers() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--masters", "1"]);
    // As the youngest listener, it logs the master once it has probed the others.
    cluster.kill(1);
    cluster.restart(1);
    let mut other = Connection::open_when_serving(cluster.resp_addr(1));
    other.run("BRPOP celery 1");
    cluster.wait_logged(1, "Sentinel clients are sent to another node");
    let mut wait_for_peers = |count: usize| {
        wait_until("the node has probed its peers", || {
            let peers = other.run("SENTINEL SENTINELS catena");
            !peers.is_error("") && peers.items().len() == count
        });
    };
    wait_for_peers(2);
    signal(cluster.pid(2), Signal::STOP);
    wait_for_peers(1);
    signal(cluster.pid(2), Signal::CONT);
    wait_for_peers(2);

    let result = pickled("result").replace("reply_to", "other");
    let connections = [result, message("a"), pickled("b")].map(|message| {
        other.call(&["LPUSH", "celery", &message]).integer();
        take(&cluster, &["BRPOP", "celery", "0"])
    });
    drop(connections);
    wait_until("the jobs are put back", || {
        other.run("LLEN celery").integer() >= 2
    });
    wait_for_abandoned_writes(&cluster, 1);
    assert_eq!(other.run("LLEN celery").integer(), 2);
}

#[test]
#[ignore = "slow"]
fn large_jobs_that_exceed_the_memory_budget_are_put_back_and_make_room() {
    let cluster = Cluster::start_with_resp(1);
    let mut other = Connection::open_when_serving(cluster.resp_addr(1));
    let budget = catena_chainnode::internal::scale_to_memory(256 << 20).max(80 << 20);
    let bytes = 4_000_000;
    let count = budget / bytes + 8;
    for no in 0..count {
        let message = message_of_size(&no.to_string(), bytes);
        other.call(&["LPUSH", "celery", &message]).integer();
    }
    let start_workers = |count| Vec::from_iter((0..count).map(|_| take(&cluster, WORKERS_POP)));
    // The last workers need the memory of the first ones.
    drop(start_workers(count));
    wait_for_abandoned_writes(&cluster, 1);
    assert_eq!(other.run("LLEN celery").integer(), count as i64);

    // These jobs exceed the budget for input, and none can be stored during the restore.
    let workers = start_workers(budget / bytes * 3 / 4);
    begin_restore(&cluster);
    drop((workers, other));
    wait_until("their connections have ended", || {
        cluster.gauge(1, "catena_resp_connections") == 0.0
    });
    let stored = end_restore(&cluster).run("LLEN celery");
    assert_eq!(stored.integer(), count as i64);
}
