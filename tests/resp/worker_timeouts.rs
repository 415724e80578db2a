//! The writes of Celery's workers that time out, over a quota and in an outage.

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use super::workers::{fill_both_margins, full_database, full_database_on};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// Returns a retry as Celery sends it. Only the `tag` differs when it is sent again.
fn retry_of(body: &str, tag: usize) -> String {
    format!(r#"{{"body": "{body}", "retries": 1, "delivery_tag": {tag}}}"#)
}

/// Sends commands one by one, and closes the connection before the reply to the last.
fn give_up(cluster: &Cluster, node: u64, commands: &[&[&str]]) {
    let mut worker = Connection::open(cluster.resp_addr(node));
    let (last, earlier) = commands.split_last().expect("a command");
    earlier.iter().for_each(|args| drop(worker.call(args)));
    let received = || cluster.gauge(node, "catena_resp_commands_total");
    let before = received();
    worker.send(last);
    wait_until("the command has arrived", || received() > before);
}

/// Waits until the first node has `count` connections, and no write that has outlived its own.
pub(super) fn wait_for_abandoned_writes(cluster: &Cluster, count: u8) {
    wait_until("no abandoned write is left", || {
        cluster.gauge(1, "catena_resp_connections") == f64::from(count)
            && cluster.gauge(1, "catena_resp_buffered_bytes") == 0.0
    });
}

/// Fills the first margin with registrations, until not even a small one fits.
fn fill_first_margin(cluster: &Cluster) {
    let mut fields = 0..;
    for bytes in [60_000, 3_000, 100, 0] {
        let fill = |no| {
            let registration = ["HSET", "unacked", &format!("{no}"), &"j".repeat(bytes)];
            Connection::open(cluster.resp_addr(1))
                .call(&registration)
                .is_error("OOM")
        };
        wait_until("the first margin is full", || {
            fields.by_ref().take(100).any(fill)
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_worker_can_reconnect_although_the_first_margin_is_full() {
    let cluster = full_database("job", 1);
    fill_first_margin(&cluster);
    let mut worker = Connection::open(cluster.resp_addr(1));
    let name = "worker".repeat(20);
    worker
        .call(&["SADD", "celery-other", &name])
        .expect_error("OOM");
    assert_eq!(
        worker
            .call(&["SADD", "_kombu.binding.celery.pidbox", &name])
            .integer(),
        1
    );
    for key in [
        "rq:worker:w",
        "app:rq:clean_registries:a",
        "rq:queue:a:intermediate:first_seen:a",
    ] {
        assert_eq!(worker.call(&["SET", key, &name, "NX"]), Value::ok());
    }
    worker
        .call(&["HSET", "rq:job:a", "data", &name])
        .expect_error("OOM");
    let script = "return redis.call('ZADD', KEYS[1], 1, ARGV[1])";
    let deadline = ["EVAL", script, "1", "_kombu.binding_deadlines", &name];
    assert_eq!(worker.call(&deadline).integer(), 1);
    assert_eq!(
        worker.run(&format!("SET unacked_mutex {name} NX PX 9000")),
        Value::ok()
    );
}

#[test]
#[ignore = "slow"]
fn a_retry_takes_the_second_margin_when_it_is_sent_again_or_abandoned() {
    let (cluster, job) = (full_database("job", 1), "j".repeat(100_000));
    let open = || Connection::open(cluster.resp_addr(1));
    fill_first_margin(&cluster);
    let (mut child, resent) = (open(), retry_of(&job, 1));
    give_up(&cluster, 1, &[&["LPUSH", "resent", &retry_of(&job, 0)]]);
    assert_eq!(child.call(&["LPUSH", "resent", &resent]).integer(), 1);
    give_up(&cluster, 1, &[&["LPUSH", "left", &retry_of(&job, 0)]]);
    assert_eq!(child.run("BRPOP left 60").items().len(), 2);
    wait_for_abandoned_writes(&cluster, 1);
    assert_eq!(child.run("LRANGE resent 0 -1"), Value::bulks(&[&resent]));
}

#[test]
#[ignore = "slow"]
fn an_abandoned_record_stops_later_workers_and_a_resent_retry_is_stored_once() {
    let (cluster, job) = (full_database("job", 2_000), "j".repeat(500_000));
    fill_both_margins(&cluster);
    for tag in 0..3 {
        give_up(&cluster, 1, &[&["LPUSH", "retries", &retry_of(&job, tag)]]);
    }
    let mut other = Connection::open(cluster.resp_addr(1));
    assert_eq!(other.run("BRPOP jobs 60").items().len(), 2);
    let index = ["ZADD", "unacked_index", "1", "a"];
    let record = ["HSET", "unacked", "a", &job];
    give_up(&cluster, 1, &[&["MULTI"], &index, &record, &["EXEC"]]);
    let mut worker = Connection::open(cluster.resp_addr(1));
    wait_until("pops wait", || worker.run("BRPOP jobs 0.5").is_nil());
    assert_eq!(worker.run("BLMOVE jobs jobs LEFT LEFT 60").text(), "job");
    assert_eq!(other.run("BRPOP jobs 60").items().len(), 2);
    assert_eq!(worker.run("CONFIG SET maxmemory 1gb"), Value::ok());
    assert_eq!(worker.run("BRPOP jobs 60").items().len(), 2);
    assert_eq!(worker.run("HEXISTS unacked a").integer(), 1);
    wait_for_abandoned_writes(&cluster, 2);
    let last = retry_of(&job, 2);
    assert_eq!(worker.run("LRANGE retries 0 -1"), Value::bulks(&[&last]));
}

#[test]
#[ignore = "slow"]
fn a_pickled_retry_of_any_size_is_accepted_in_a_full_database() {
    let body = "j".repeat(1_500_000);
    let job = |id| format!(r#"{{"body": "{body}", "properties": {{"correlation_id": "{id}"}}}}"#);
    let cluster = full_database(&job("a"), 1);
    let [mut popper, mut child] = [(); 2].map(|()| Connection::open(cluster.resp_addr(1)));
    popper.run("BRPOP jobs 0");
    assert_eq!(child.call(&["LPUSH", "more", &job("a")]).integer(), 1);
    // Together they exceed the first margin, and what the pop has freed.
    for no in 1..=6 {
        give_up(&cluster, 1, &[&["LPUSH", &format!("q{no}"), &job("a")]]);
    }
    assert_eq!(popper.run("BRPOP q1 0").items()[1].text(), job("a"));
    assert_eq!(popper.run("CONFIG SET maxmemory 1gb"), Value::ok());
    wait_until("all retries are stored", || {
        popper.run("EXISTS q2 q3 q4 q5 q6").integer() == 5
    });
}

#[test]
#[ignore = "slow"]
fn other_pushes_of_protocol_1_replace_popped_jobs_or_wait_even_without_their_clients() {
    let job = |id| format!(r#"{{"body": "gASV", "properties": {{"correlation_id": "{id}"}}}}"#);
    let cluster = full_database_on(&["--nodes", "2"], &job(0).repeat(10), 2);
    let [mut popper, mut near] = [(); 2].map(|()| Connection::open(cluster.resp_addr(1)));
    let mut far = Connection::open_when_serving(cluster.resp_addr(2));
    wait_until("the other node refuses producers", || {
        far.run("LPUSH probe job").is_error("OOM")
    });
    popper.run("BRPOP jobs 0");
    assert_eq!(near.call(&["LPUSH", "next", &job(1)]).integer(), 1);
    far.send(&["LPUSH", "waiting", &job(2)]);
    // More than would stop pops, if they were known to be a worker's.
    for id in 10..30 {
        give_up(&cluster, 2, &[&["LPUSH", "abandoned", &job(id)]]);
    }
    // They may as well be a producer's, so they take no margin.
    assert_eq!(popper.run("BRPOP waiting abandoned 9"), Value::NullArray);
    let popped = Connection::open(cluster.resp_addr(2)).run("BRPOP jobs 60");
    assert_eq!(popped.items().len(), 2);
    assert_eq!(popper.run("CONFIG SET maxmemory 1gb"), Value::ok());
    assert_eq!(far.read().integer(), 1);
    wait_until("all pushes are stored", || {
        popper.run("LLEN abandoned").integer() == 20
    });
}

#[test]
#[ignore = "slow"]
fn abandoned_pushes_of_protocol_1_have_a_bound() {
    if skips_long_check() {
        return;
    }
    let (cluster, body) = (full_database("job", 1), "j".repeat(1_000_000));
    for id in 0..20 {
        let job = format!(r#"{{"body": "{body}", "properties": {{"correlation_id": "{id}"}}}}"#);
        give_up(&cluster, 1, &[&["LPUSH", "abandoned", &job]]);
    }
    let mut reader = Connection::open(cluster.resp_addr(1));
    wait_until("the listener has noticed the closed connections", || {
        reader.run("CLIENT LIST").text().lines().count() == 1
    });
    assert_eq!(reader.run("CONFIG SET maxmemory 1gb"), Value::ok());
    for _ in 0..15 {
        assert_eq!(reader.run("BRPOP abandoned 60").items().len(), 2);
    }
    assert_eq!(reader.run("BRPOP abandoned 5"), Value::NullArray);
}

#[test]
#[ignore = "slow"]
fn pops_wait_while_abandoned_jobs_find_no_room() {
    if skips_long_check() {
        return;
    }
    let (cluster, body) = (full_database("job", 1_000), "j".repeat(500_000));
    let count = 40;
    for no in 0..count {
        let retry = retry_of(&format!("{no}{body}"), 0);
        give_up(&cluster, 1, &[&["LPUSH", "retries", &retry]]);
    }
    let mut worker = Connection::open(cluster.resp_addr(1));
    wait_until("pops wait", || worker.run("BRPOP jobs 0.5").is_nil());
    assert_eq!(worker.run("CONFIG SET maxmemory 1gb"), Value::ok());
    wait_until("all jobs are stored", || {
        worker.run("LLEN retries").integer() == count
    });
    assert_eq!(worker.run("BRPOP jobs 0"), Value::bulks(&["jobs", "job"]));
}

#[test]
#[ignore = "slow"]
fn an_abandoned_retry_is_stored_once_after_an_outage() {
    if skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "3", "--masters", "1"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let mut other = Connection::open_when_serving(cluster.resp_addr(tail));
    other.run("LPUSH jobs a").integer();
    cluster.kill_master(1);
    // The head never reads the push, whose outcome is unknown when its connection closes.
    signal(cluster.pid(head), Signal::STOP);
    give_up(&cluster, tail, &[&["LPUSH", "retries", &retry_of("", 0)]]);
    // Together these take longer than the listener needs to notice that.
    for _ in 0..2 {
        other.run("SET probe 1").expect_error("UN");
    }
    cluster.kill(head);
    cluster.restart_master(1);
    wait_until("the retry is stored, and no write is waiting", || {
        other.run("EXISTS retries") == Value::Integer(1)
            && cluster.gauge(tail, "catena_resp_connections") == 1.0
            && cluster.gauge(tail, "catena_resp_buffered_bytes") == 0.0
    });
    assert_eq!(other.run("LLEN retries").integer(), 1);
}

#[test]
#[ignore = "slow"]
fn the_pop_of_a_closed_connection_is_put_back_once_there_is_room() {
    if skips_long_check() {
        return;
    }
    let job = "j".repeat(500_000);
    let mut cluster = full_database_on(&["--nodes", "3", "--replicas", "2"], &job, 2);
    let (tail, spare) = (cluster.with_role(1, "tail"), 3);
    assert_eq!([cluster.with_role(1, "head"), tail], [1, 2]);
    let mut reader = Connection::open(cluster.resp_addr(1));
    let [mut closed, mut other] =
        [(); 2].map(|()| Connection::open_when_serving(cluster.resp_addr(spare)));
    cluster.kill_master(1);
    other.run("SELECT 1");
    assert_eq!(other.run("SET probe 1"), Value::ok());
    signal(cluster.pid(tail), Signal::STOP);
    closed.send_raw(b"BRPOP jobs 0\n");
    // By the first reply, the head has logged the pop. By the second, its client is known to be gone.
    other.run("SET probe 1").expect_error("UN");
    drop(closed);
    other.run("SET probe 1").expect_error("UN");
    signal(cluster.pid(spare), Signal::STOP);
    signal(cluster.pid(tail), Signal::CONT);
    wait_until("the pop has committed", || {
        reader.run("LLEN jobs") == Value::Integer(1)
    });
    fill_both_margins(&cluster);
    signal(cluster.pid(spare), Signal::CONT);
    wait_until("the closed connection has ended", || {
        cluster.gauge(spare, "catena_resp_connections") == 1.0
    });
    assert_eq!(reader.run("LLEN jobs").integer(), 1);
    let mut worker = Connection::open(cluster.resp_addr(spare));
    assert_eq!(
        reader
            .run("HDEL unacked filler0 filler1 filler2 filler3")
            .integer(),
        4
    );
    for _ in 0..2 {
        assert_eq!(worker.run("BRPOP jobs 60"), Value::bulks(&["jobs", &job]));
    }
}
