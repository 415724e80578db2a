//! The commands of workers that outlast the usual time limit, because an error would drop a job.

use std::net::Shutdown;

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use super::requeues::{begin_restore, end_restore};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// Takes a due job from a sorted set, in the way of Sidekiq's scheduler.
pub(super) const POLL: &str = "local jobs = redis.call('ZRANGEBYSCORE', KEYS[1], 0, ARGV[1])
    if jobs[1] then redis.call('ZREM', KEYS[1], jobs[1]) return jobs[1] end";

fn sidekiq_job(id: &str) -> String {
    format!(r#"{{"jid":"{id}","created_at":1}}"#)
}

/// Sends `commands` in one write.
fn pipeline(connection: &mut Connection, commands: &[&str]) {
    let quoted = |line: &&str| line.replace('{', "'{").replace('}', "}'") + "\n";
    connection.send_raw(String::from_iter(commands.iter().map(quoted)).as_bytes());
}

#[test]
#[ignore = "slow"]
fn the_commands_that_move_a_job_wait_through_an_outage() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--masters", "1"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let open = || Connection::open_when_serving(cluster.resp_addr(head));
    let [mut poller, mut pusher, mut stopping, mut closed, mut other] = [(); 5].map(|()| open());
    let [mut burst, mut horse, mut fetcher, mut chord] = [(); 4].map(|()| open());
    let [polled, due, retried] = ["polled", "due", "retried"].map(sidekiq_job);
    other.call(&["ZADD", "schedule", "1", &polled, "2", &due]);
    other.call(&["ZADD", "retry", "1", &retried]);
    assert_eq!(
        pusher.call(&["EVAL", POLL, "1", "schedule", "9"]).text(),
        polled
    );
    other.run("RPUSH rq:queue:a first");
    other.run("HSET rq:job:first status queued");
    cluster.kill_master(1);
    assert_eq!(other.run("SET probe 1"), Value::ok());

    // The head still has its lease, so it logs these batches, which cannot commit.
    signal(cluster.pid(tail), Signal::STOP);
    poller.send(&["EVAL", POLL, "1", "schedule", "9"]);
    closed.send(&["EVAL", POLL, "1", "retry", "9"]);
    pipeline(
        &mut pusher,
        &["SADD queues a", &format!("LPUSH queue:a {polled}")],
    );
    let requeues = ["b", "c"].map(|name| format!("RPUSH queue:{name} {}", sidekiq_job(name)));
    pipeline(&mut stopping, &[&requeues[0], &requeues[1]]);
    burst.send_raw(b"LPOP rq:queue:a\n");
    pipeline(
        &mut horse,
        &[
            "MULTI",
            "HSET rq:worker:w a 1",
            "LREM rq:queue:b:intermediate 1 a",
            "EXEC",
        ],
    );
    other.run("SET probe 1").expect_error("UN");
    drop(closed);
    fetcher.send_raw(b"HGET rq:job:first status\n");
    pipeline(
        &mut chord,
        &["MULTI", "ZRANGE celery-taskset-meta-a.j 0 -1", "EXEC"],
    );
    // Together these outlast the time limit of the reads.
    for _ in 0..2 {
        other.run("SET probe 1").expect_error("UN");
    }
    signal(cluster.pid(tail), Signal::CONT);

    assert_eq!(poller.read().text(), due);
    assert_eq!([(); 2].map(|()| pusher.read())[1], Value::Integer(1));
    assert_eq!([(); 2].map(|()| stopping.read().integer()), [1, 1]);
    assert_eq!(burst.read().text(), "first");
    assert_eq!([(); 4].map(|()| horse.read())[3].items().len(), 2);
    assert_eq!(fetcher.read().text(), "queued");
    assert_eq!([(); 3].map(|()| chord.read())[2].items().len(), 1);
    wait_until("the closed connection has ended", || {
        cluster.gauge(head, "catena_resp_connections") == 8.0
            && cluster.gauge(head, "catena_resp_buffered_bytes") == 0.0
    });
    assert_eq!(other.run("ZRANGE retry 0 -1"), Value::bulks(&[&retried]));
}

/// Returns a cluster with Sidekiq's queues on node 2, and its schedule on node 1.
pub(super) fn queues_on_node_2() -> Cluster {
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--masters", "1"]);
    for change in ["chain split 1 --at resp/0/r", "chain move 1 1 2"] {
        let words = Vec::from_iter(change.split(' '));
        wait_until(change, || cluster.run(&words).status == 0);
    }
    cluster
}

#[test]
#[ignore = "slow"]
fn the_push_of_a_scheduler_that_gives_up_is_stored_before_it_polls_again() {
    let mut cluster = queues_on_node_2();
    let [mut first, mut second, mut other] =
        [(); 3].map(|()| Connection::open_when_serving(cluster.resp_addr(1)));
    let [polled, due] = ["polled", "due"].map(sidekiq_job);
    other.call(&["ZADD", "schedule", "1", &polled, "2", &due]);
    first.run("RPUSH jobs a");
    first.run("BRPOP jobs 0");
    assert_eq!(
        first.call(&["EVAL", POLL, "1", "schedule", "9"]).text(),
        polled
    );
    cluster.kill(2);
    let received = || cluster.gauge(1, "catena_resp_commands_total");
    let before = received();
    pipeline(&mut first, &["SADD queues a"]);
    wait_until("that command has arrived alone", || received() > before);
    pipeline(&mut first, &[&format!("LPUSH queue:a {polled}")]);
    drop(first);
    wait_until("its connection has ended", || {
        cluster.gauge(1, "catena_resp_connections") == 2.0
    });
    second.send(&["EVAL", POLL, "1", "schedule", "9"]);
    other.run("SET probe 1").expect_error("UN");
    assert_eq!(other.run("ZCARD schedule").integer(), 1);
    cluster.restart(2);
    assert_eq!(second.read().text(), due);
    assert_eq!(other.run("LRANGE queue:a 0 -1"), Value::bulks(&[&polled]));
}

#[test]
#[ignore = "slow"]
fn a_long_pipeline_of_records_outlasts_the_time_limit_of_a_pop() {
    if skips_long_check() {
        return;
    }
    let mut cluster = queues_on_node_2();
    let [mut stopping, mut other] =
        [(); 2].map(|()| Connection::open_when_serving(cluster.resp_addr(1)));
    cluster.kill(2);
    other.run("SET probe 1").expect_error("UN");
    let (push, count) = (format!("RPUSH queue:a {}", sidekiq_job("a")), 1500);
    pipeline(&mut stopping, &vec![&push[..]; count]);
    for _ in 0..7 {
        other.run("SET probe 1").expect_error("UN");
    }
    cluster.restart(2);
    for length in 1..=count {
        assert_eq!(stopping.read(), Value::Integer(length as i64));
    }
}

#[test]
#[ignore = "slow"]
fn after_a_short_outage_a_closed_fetch_has_taken_nothing_and_a_half_closed_read_has_its_reply() {
    let cluster = queues_on_node_2();
    let [mut closed, mut half_closed, mut other] =
        [(); 3].map(|()| Connection::open_when_serving(cluster.resp_addr(1)));
    let key = "app:rq:queue:a";
    assert_eq!(other.call(&["RPUSH", key, "job"]).integer(), 1);
    signal(cluster.pid(2), Signal::STOP);
    let received = || cluster.gauge(1, "catena_resp_commands_total");
    let before = received();
    closed.send(&["LPOP", key]);
    wait_until("the fetch has arrived", || received() > before);
    drop(closed);
    half_closed.send_raw(b"GET celery-task-meta-a\n");
    let ended = half_closed.stream().shutdown(Shutdown::Write);
    ended.expect("the socket is open");
    // This is shorter than the usual time limit, and uses the same clock as the fetch.
    assert_eq!(other.run("BRPOP within-reach 1.5"), Value::NullArray);
    signal(cluster.pid(2), Signal::CONT);
    assert!(half_closed.read().is_nil());
    wait_until("the closed connections have ended", || {
        cluster.gauge(1, "catena_resp_connections") == 1.0
    });
    assert_eq!(other.call(&["LLEN", key]).integer(), 1);
}

#[test]
#[ignore = "slow"]
fn the_record_of_a_closed_connection_is_repeated_if_a_merge_leaves_its_outcome_unknown() {
    if skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "3", "--replicas", "2", "--masters", "1"]);
    let change = |cluster: &Cluster, line: &str| {
        let words = Vec::from_iter(line.split(' '));
        wait_until(line, || cluster.run(&words).status == 0);
    };
    change(&cluster, "chain split 1 --at resp/0/r");
    let [head, tail] = ["head", "tail"].map(|role| cluster.with_role(2, role));
    let spare = 3;
    let [mut worker, mut other] =
        [(); 2].map(|()| Connection::open_when_serving(cluster.resp_addr(spare)));
    // This opens the session that the merge ends.
    assert_eq!(worker.call(&["ZADD", "retry", "1", "old"]).integer(), 1);
    cluster.kill_master(1);
    signal(cluster.pid(tail), Signal::STOP);
    worker.send(&["ZADD", "retry", "2", &sidekiq_job("a")]);
    drop(worker);
    other.run("SET probe 1").expect_error("UN");
    let unknown = |cluster: &Cluster| cluster.gauge(spare, "catena_resp_unknown_total");
    let before = unknown(&cluster);
    signal(cluster.pid(spare), Signal::STOP);
    cluster.kill(head);
    signal(cluster.pid(tail), Signal::CONT);
    cluster.restart(head);
    cluster.restart_master(1);
    change(&cluster, "chain merge 1 2");
    // Whether the first write took effect or not, only a second one can store the record now.
    Connection::open_when_serving(cluster.resp_addr(head))
        .run("DEL retry")
        .integer();
    signal(cluster.pid(spare), Signal::CONT);
    wait_until("the record is stored", || {
        other.run("ZCARD retry") == Value::Integer(1)
    });
    assert_eq!(unknown(&cluster), before + 1.0);
}

/// Returns a connection that has sent the heartbeat of an RQ worker, and has popped `job` with `pop`.
fn rq_worker_with_job(cluster: &Cluster, node: u64, pop: &str, job: &str) -> Connection {
    let mut worker = Connection::open_when_serving(cluster.resp_addr(node));
    worker.call(&["LPUSH", "app:rq:queue:a", job]).integer();
    worker
        .run("HSET app:rq:worker:w last_heartbeat 1")
        .integer();
    assert!(!worker.run(pop).is_nil());
    worker
}

#[test]
#[ignore = "slow"]
fn the_job_of_an_rq_worker_is_put_back_only_if_its_connection_ends_before_it_starts() {
    let cluster = Cluster::start_with_resp(1);
    let (blocking, burst) = ("BLPOP app:rq:queue:a other 0", "LPOP app:rq:queue:a");
    let sign_off = "HSET app:rq:worker:w death 1";
    let block = |connection: &mut Connection, line| {
        pipeline(connection, &["MULTI", line, "EXEC"]);
        assert_eq!([(); 3].map(|()| connection.read())[2].items().len(), 1);
    };
    block(
        &mut rq_worker_with_job(&cluster, 1, blocking, "unreadable"),
        sign_off,
    );
    let mut second = Connection::open(cluster.resp_addr(1));
    second.run("HSET app:rq:worker:w last_heartbeat 1");
    assert_eq!(second.run(blocking).items()[1].text(), "unreadable");
    block(&mut second, sign_off);
    let mut workers = ["a", "b", "c", "started", "skipped", "none", "other"].map(|job| {
        let pop = if matches!(job, "b" | "none") {
            burst
        } else {
            blocking
        };
        rq_worker_with_job(&cluster, 1, pop, job)
    });
    let [a, _, c, _, skipped, none, other] = &mut workers;
    a.run("HGETALL app:rq:job:a");
    let mut pooled = Connection::open(cluster.resp_addr(1));
    block(&mut pooled, "ZADD app:rq:wip:a 1 started:first");
    block(c, sign_off);
    assert!(skipped.run("BLPOP app:rq:queue:a 0.01").is_nil());
    assert!(none.run(burst).is_nil());
    other.run("GET other");
    let mut consumer = Connection::open(cluster.resp_addr(1));
    consumer.run("LPUSH app:rq:queue:a consumed");
    consumer.run(blocking);
    begin_restore(&cluster);
    assert!(workers.iter_mut().all(Connection::is_closed));
    let mut other = end_restore(&cluster);
    assert_eq!(
        other.run("SORT app:rq:queue:a ALPHA"),
        Value::bulks(&["a", "b", "c"])
    );
}

#[test]
#[ignore = "slow"]
fn in_a_long_outage_rq_gets_its_job_back_and_sidekiq_waits_to_store_a_dead_one() {
    if skips_long_check() {
        return;
    }
    let mut cluster = queues_on_node_2();
    let mut rq = rq_worker_with_job(&cluster, 1, "BLPOP app:rq:queue:a 0", "a");
    let [mut sidekiq, mut scheduler] = [(); 2].map(|()| Connection::open(cluster.resp_addr(1)));
    cluster.kill(2);
    sidekiq.send(&["ZCARD", "dead"]);
    pipeline(&mut scheduler, &["SET process_cleanup 1 NX EX 60"]);
    rq.run("HGETALL app:rq:job:a").expect_error("UNAVAILABLE");
    assert!(rq.is_closed());
    cluster.restart(2);
    assert_eq!(sidekiq.read().integer(), 0);
    assert_eq!(scheduler.read(), Value::ok());
    assert_eq!(
        sidekiq.run("BLPOP app:rq:queue:a 60").items()[1].text(),
        "a"
    );
}

#[test]
#[ignore = "slow"]
fn a_node_that_is_cut_off_closes_connections_whose_outcome_is_unknown() {
    let mut cluster = Cluster::start(&["--nodes", "2", "--masters", "1"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let open = |cluster: &Cluster| Connection::open_when_serving(cluster.resp_addr(head));
    let [mut popper, mut worker] = [(); 2].map(|()| open(&cluster));
    cluster.kill_master(1);
    popper.run("RPUSH jobs a").integer();
    worker.run("HSET rq:worker:w a 1").integer();
    // The head still has its lease, so it logs these batches, which cannot commit.
    signal(cluster.pid(tail), Signal::STOP);
    popper.send(&["BLPOP", "jobs", "0"]);
    worker.send(&["HSET", "rq:worker:w", "a", "2"]);
    let are_closed = popper.is_closed() && worker.is_closed();
    signal(cluster.pid(tail), Signal::CONT);
    assert!(are_closed);
    wait_until("their outcomes are known", || {
        cluster.gauge(head, "catena_resp_connections") == 0.0
    });
    let popped = open(&cluster).run("BLPOP jobs 60");
    assert_eq!(popped, Value::bulks(&["jobs", "a"]));
}

#[test]
#[ignore = "slow"]
fn a_pop_that_a_restore_interrupts_is_put_back_only_after_it() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--replicas", "2", "--masters", "1"]);
    // The queue is on nodes 1 and 2, and the key of the restore on nodes 1 and 3.
    for change in ["chain split 1 --at resp/0/r", "chain move 2 2 3"] {
        let words = Vec::from_iter(change.split(' '));
        wait_until(change, || cluster.run(&words).status == 0);
    }
    assert_eq!(cluster.with_role(1, "tail"), 2);
    let mut popper = Connection::open_when_serving(cluster.resp_addr(1));
    wait_until("both shards commit", || {
        popper.run("SET z 1") == Value::ok()
    });
    cluster.kill_master(1);
    popper.run("RPUSH jobs a").integer();
    signal(cluster.pid(2), Signal::STOP);
    popper.send(&["BLPOP", "jobs", "0"]);
    begin_restore(&cluster);
    let is_closed = popper.is_closed();
    signal(cluster.pid(2), Signal::CONT);
    assert!(is_closed);
    wait_until("the connection has ended", || {
        cluster.gauge(1, "catena_resp_connections") == 0.0
    });
    cluster.run(&["get", "resp/0/jobs"]).ended(3);
    assert_eq!(end_restore(&cluster).run("LPOP jobs").text(), "a");
}
