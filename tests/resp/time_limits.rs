//! Commands in an outage: how long each is retried, and what becomes of it if its connection closes.

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use super::lookalikes::{message, wait_for_connections};
use super::sentinel::{begin_restore, end_restore};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

fn open(cluster: &Cluster, node: u64) -> Connection {
    Connection::open_when_serving(cluster.resp_addr(node))
}

#[test]
#[ignore = "slow"]
fn pops_and_repeatable_writes_outlast_the_limit_of_other_commands() {
    let cluster = Cluster::start_with_resp(3);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let [mut live, mut closed, mut recorder, mut single, mut other] =
        [(); 5].map(|()| open(&cluster, head));
    let [mut mixed, mut counter, mut pusher] = [(); 3].map(|()| open(&cluster, head));
    other.run("RPUSH jobs a b");
    signal(cluster.pid(tail), Signal::STOP);
    // The end of this connection is behind more input than one read returns.
    closed.send_raw(b"BLPOP jobs 0\nSET behind 1\n");
    closed.send(&["ECHO", &"e".repeat(100_000)]);
    recorder.send_raw(b"MULTI\nZADD index 1 a\nHSET running a job\nEXEC\n");
    single.send_raw(b"ZADD scores 1 incr\n");
    mixed.send_raw(b"MULTI\nHSET unacked a job\nINCR count\nEXEC\n");
    counter.send_raw(b"ZADD counts INCR 1 a\n");
    pusher.send(&["RPUSH", "queue:a", &message(0, 10)]);
    // By this reply, the head has logged the pop.
    [(); 4].map(|()| mixed.read())[3].expect_error("UN");
    counter.read().expect_error("UN");
    pusher.read().expect_error("UN");
    drop(closed);
    live.send_raw(b"BLPOP jobs 0\n");
    // A push keeps its time limit, even behind the pops.
    other.run("RPUSH jobs c").expect_error("UN");
    signal(cluster.pid(tail), Signal::CONT);

    let replies = [(); 4].map(|()| recorder.read());
    assert_eq!(replies[3], Value::Array(vec![Value::Integer(1); 2]));
    assert_eq!(single.read(), Value::Integer(1));
    let mut jobs = vec![live.read().items()[1].text()];
    wait_for_connections(&cluster, head, 7);
    jobs.extend(
        other
            .run("LRANGE jobs 0 -1")
            .items()
            .iter()
            .map(Value::text),
    );
    jobs.retain(|job| job != "c");
    jobs.sort();
    assert_eq!(jobs, ["a", "b"]);
    assert_eq!(other.run("EXISTS behind").integer(), 0);
}

#[test]
#[ignore = "slow"]
fn a_write_of_a_closed_connection_gets_one_attempt() {
    let mut cluster = Cluster::start_with_resp(3);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let mut other = open(&cluster, head);
    let send_and_close = |cluster: &Cluster, key: &str| {
        let received = || cluster.gauge(head, "catena_resp_commands_total");
        let before = received();
        Connection::open(cluster.resp_addr(head)).send(&["ZADD", key, "1", &message(0, 10)]);
        wait_until("the write has arrived", || received() > before);
        wait_for_connections(cluster, head, 1);
    };
    send_and_close(&cluster, "scores");
    assert_eq!(other.run("ZCARD scores").integer(), 1);

    cluster.kill(tail);
    wait_until("reads fail", || other.run("GET k").is_error("UNAVAILABLE"));
    send_and_close(&cluster, "retry");
    cluster.restart(tail);
    wait_until("writes work", || other.run("SET k 1") == Value::ok());
    wait_until("no write is held back", || {
        cluster.gauge(head, "catena_resp_buffered_bytes") == 0.0
    });
    assert_eq!(other.run("ZCARD retry").integer(), 0);
}

#[test]
#[ignore = "slow"]
fn only_a_pop_waits_for_its_outcome_beyond_the_long_limit() {
    if skips_long_check() {
        return;
    }
    let cluster = Cluster::start_with_resp(3);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let [mut popper, mut recorder, mut other] = [(); 3].map(|()| open(&cluster, head));
    other.run("RPUSH jobs a b").integer();
    // The head still has its lease, so it logs these batches, which cannot commit.
    signal(cluster.pid(tail), Signal::STOP);
    popper.send_raw(b"BLPOP jobs 0\n");
    recorder.run("HSET unacked a job").expect_error("UN");
    signal(cluster.pid(tail), Signal::CONT);
    assert_eq!(popper.read(), Value::bulks(&["jobs", "a"]));
    assert_eq!(other.run("LLEN jobs").integer(), 1);
}

#[test]
#[ignore = "slow"]
fn a_node_that_is_cut_off_closes_a_pop_whose_outcome_is_unknown_and_puts_its_element_back() {
    let cluster = Cluster::start_with_resp(2);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let mut popper = open(&cluster, head);
    popper.run("RPUSH jobs a").integer();
    // The head still has its lease, so it logs this batch, which cannot commit.
    signal(cluster.pid(tail), Signal::STOP);
    popper.send(&["BLPOP", "jobs", "0"]);
    let is_closed = popper.is_closed();
    signal(cluster.pid(tail), Signal::CONT);
    assert!(is_closed);
    wait_for_connections(&cluster, head, 0);
    let jobs = open(&cluster, head).run("LRANGE jobs 0 -1");
    assert_eq!(jobs, Value::bulks(&["a"]));
}

#[test]
#[ignore = "slow"]
fn a_pop_that_a_restore_interrupts_is_put_back_only_after_it_and_even_over_a_quota() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--replicas", "2", "--masters", "1"]);
    // The queue is on nodes 1 and 2, and the key of the restore on nodes 1 and 3.
    for change in ["chain split 1 --at resp/0/r", "chain move 2 2 3"] {
        let words = Vec::from_iter(change.split(' '));
        wait_until(change, || cluster.run(&words).status == 0);
    }
    assert_eq!(cluster.with_role(1, "tail"), 2);
    let mut popper = open(&cluster, 1);
    wait_until("both shards commit", || {
        popper.run("SET z 1") == Value::ok()
    });
    popper.run("RPUSH jobs a").integer();
    popper.run("SETRANGE ballast 2000000 x").integer();
    wait_until("producers are refused", || {
        popper.run("CONFIG SET maxmemory 1mb");
        popper.run("LPUSH probe job").is_error("OOM")
    });
    cluster.kill_master(1);
    popper.run("HSET lease renewed 1").integer();
    signal(cluster.pid(2), Signal::STOP);
    popper.send(&["BLPOP", "jobs", "0"]);
    begin_restore(&cluster);
    let is_closed = popper.is_closed();
    signal(cluster.pid(2), Signal::CONT);
    assert!(is_closed);
    wait_until("the pop has committed", || {
        cluster.run(&["get", "resp/0/jobs"]).status == 3
    });
    end_restore(&cluster);
    wait_for_connections(&cluster, 1, 0);
    assert_eq!(open(&cluster, 1).run("LPOP jobs").text(), "a");
}
