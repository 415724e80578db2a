//! The writes that follow a pop, over a quota and in an outage, and the pops of closed connections.

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::small_disk::{fill, on_a_small_disk_with_masters};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// Returns a cluster whose database 0 is full, and has `count` copies of `job` in the list `jobs`.
pub(super) fn full_database(job: &str, count: usize) -> Cluster {
    full_database_on(&["--nodes", "1"], job, count)
}

pub(super) fn full_database_on(layout: &[&str], job: &str, count: usize) -> Cluster {
    let cluster = Cluster::start(&[layout, &["--masters", "1"]].concat());
    let mut producer = Connection::open_when_serving(cluster.resp_addr(1));
    for _ in 0..count {
        producer.call(&["LPUSH", "jobs", job]).integer();
    }
    producer.run("SETRANGE ballast 2000000 x").integer();
    wait_until("the quota is set", || {
        producer.run("CONFIG SET maxmemory 1mb") == Value::ok()
    });
    wait_until("producers are refused", || {
        producer.run("LPUSH probe job").is_error("OOM")
    });
    cluster
}

/// Fills a full database with Celery's records, until not even one of 200 kB fits.
pub(super) fn fill_both_margins(cluster: &Cluster) {
    let (mut recorder, job) = (Connection::open(cluster.resp_addr(1)), "j".repeat(200_000));
    // The commands of a caching client are never follow-ups, so they do not wait for room.
    assert_eq!(recorder.run("CLIENT TRACKING on"), Value::ok());
    let mut is_refused = |no| {
        for line in ["MULTI", "ZADD unacked_index 1 filler"] {
            recorder.run(line);
        }
        recorder.call(&["HSET", "unacked", &format!("filler{no}"), &job]);
        recorder.run("EXEC").is_error("OOM")
    };
    let count = (0..100).position(&mut is_refused).expect("a refusal");
    assert!(count > 30, "only {count} records fit into margins of 8 MiB");
}

/// Runs a `MULTI` block, and returns the reply of `EXEC`.
fn exec(connection: &mut Connection, lines: &[&str]) -> Value {
    connection.run("MULTI");
    for line in lines {
        assert_eq!(connection.run(line), Value::simple("QUEUED"));
    }
    connection.run("EXEC")
}

#[test]
#[ignore = "slow"]
fn workers_record_their_jobs_in_a_full_database_beside_producers() {
    let (job, count) = ("j".repeat(100_000), 60);
    let cluster = full_database(&job, count);
    let [mut popper, mut recorder, mut producer] =
        [(); 3].map(|()| Connection::open(cluster.resp_addr(1)));
    for line in ["SET lock me NX EX 900", "HSET hash a 1", "SADD set a"] {
        Connection::open(cluster.resp_addr(1))
            .run(line)
            .expect_error("OOM");
    }
    assert_eq!(recorder.run("SET unacked_mutex me NX EX 900"), Value::ok());
    let schedule = "ZADD scheduled 1 job";
    producer.run(schedule).expect_error("OOM");
    // No job is acknowledged, and together they exceed a margin.
    for no in 0..count {
        assert_eq!(popper.run("BRPOP jobs 0"), Value::bulks(&["jobs", &job]));
        for line in ["SET new 1", "LPUSH jobs new", schedule] {
            producer.run(line).expect_error("OOM");
        }
        let (index, record) = (
            format!("ZADD unacked_index 1 {no}"),
            format!("HSET unacked {no} {job}"),
        );
        assert_eq!(exec(&mut recorder, &[&index, &record]).items().len(), 2);
    }
    // A scheduler moves a job with two commands.
    assert_eq!(recorder.run("HDEL unacked 0").integer(), 1);
    assert_eq!(recorder.call(&["LPUSH", "jobs", &job]).integer(), 1);
    recorder.call(&["LPUSH", "jobs", &job]).expect_error("OOM");
}

#[test]
#[ignore = "slow"]
fn the_retry_of_a_job_waits_for_room_in_a_full_database() {
    let body = "j".repeat(100_000);
    let job =
        |retries| format!(r#"{{"body": "{body}", "headers": {{"a": 1, "retries": {retries}}}}}"#);
    let cluster = full_database(&job(0), 60);
    let open = || Connection::open(cluster.resp_addr(1));
    let (mut popper, mut child, retry) = (open(), open(), job(10));
    child.call(&["LPUSH", "more", &job(0)]).expect_error("OOM");
    // Together they exceed the first margin.
    let retries = std::thread::spawn(move || {
        for length in 1..=70 {
            assert_eq!(child.call(&["LPUSH", "more", &retry]).integer(), length);
        }
    });
    let mut fields = 0..;
    wait_until("the first margin is full", || {
        let field = format!("{:?}", fields.next());
        let registration = ["HSET", "unacked", &field, &body[..20_000]];
        retries.is_finished() || open().call(&registration).is_error("OOM")
    });
    for _ in 0..60 {
        assert_eq!(popper.run("BRPOP jobs 0").items()[1].text(), job(0));
    }
    retries.join().expect("no retry is refused");
}

#[test]
#[ignore = "slow"]
fn celerys_record_needs_no_pop_and_waits_once_both_margins_are_full() {
    let job = "j".repeat(500_000);
    let cluster = full_database(&job, 1);
    fill_both_margins(&cluster);
    let [mut recorder, mut other] = [(); 2].map(|()| Connection::open(cluster.resp_addr(1)));
    let record = format!("HSET unacked a {job}");
    for line in ["MULTI", "ZADD unacked_index 1 a", &record] {
        recorder.run(line);
    }
    let commands = || cluster.gauge(1, "catena_resp_commands_total");
    let before = commands();
    recorder.send_raw(b"EXEC\n");
    wait_until("the block has arrived", || commands() > before);
    other.run(&record).expect_error("OOM");
    assert_eq!(other.run("CONFIG SET maxmemory 1gb"), Value::ok());
    assert_eq!(recorder.read().items().len(), 2);
}

#[test]
#[ignore = "slow"]
fn rq_can_requeue_the_job_of_a_dead_worker_in_a_full_database() {
    let cluster = full_database("job", 1);
    let mut worker = Connection::open(cluster.resp_addr(1));
    let enqueue = ["HSET rq:job:a status queued", "RPUSH rq:queue:a a"];
    exec(&mut worker, &enqueue).expect_error("OOM");
    for own in [
        "HINCRBY rq:worker:w failed_job_count 1",
        "ZREMRANGEBYSCORE rq:wip:a 0 1",
    ] {
        assert_eq!(
            exec(&mut worker, &[&enqueue[..], &[own]].concat())
                .items()
                .len(),
            3
        );
    }
}

#[test]
#[ignore = "slow"]
fn sidekiq_stores_the_jobs_that_it_has_popped_in_a_full_database() {
    let args = "j".repeat(300_000);
    let job = format!(r#"{{"args":["{args}"],"jid":"a","created_at":1}}"#);
    let cluster = full_database(&job, 1);
    let open = || Connection::open(cluster.resp_addr(1));
    open().call(&["LPUSH", "queue:a", &job]).expect_error("OOM");
    open()
        .call(&["ZADD", "schedule", "1", &job])
        .expect_error("OOM");
    open().run("SET other 1 NX EX 60").expect_error("OOM");
    assert_eq!(open().run("SET process_cleanup 1 NX EX 60"), Value::ok());
    assert_eq!(open().call(&["ZADD", "retry", "1", &job]).integer(), 1);
    let mut stopping = open();
    stopping.run("MULTI");
    stopping.call(&["ZADD", "dead", "1", &job]);
    stopping.run("ZREMRANGEBYRANK dead 0 -9");
    assert_eq!(stopping.run("EXEC").items()[0], Value::Integer(1));
    // Together they exceed the first margin.
    for queue in ["queue:a", "queue:b"] {
        stopping.send(&[&["RPUSH", queue], &[&job[..]; 7][..]].concat());
    }
    assert_eq!([(); 2].map(|()| stopping.read().integer()), [7, 7]);
}

#[test]
#[ignore = "slow"]
fn a_failover_in_a_full_database_loses_neither_a_record_nor_a_retry() {
    let cluster = full_database_on(&["--nodes", "3"], "job", 1);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let [mut recorder, mut child] = [(); 2].map(|()| Connection::open(cluster.resp_addr(tail)));
    let retry = r#"{"body": "", "headers": {"a": 1, "retries": 1}}"#;
    assert_eq!(child.call(&["LPUSH", "jobs", retry]).integer(), 2);
    for line in ["MULTI", "ZADD unacked_index 1 a", "HSET unacked a job"] {
        recorder.run(line);
    }
    let mut sidekiq = Connection::open(cluster.resp_addr(tail));
    assert_eq!(sidekiq.run("BRPOP jobs 0").items()[1].text(), "job");
    signal(cluster.pid(head), Signal::STOP);
    recorder.send_raw(b"EXEC\n");
    sidekiq.send_raw(b"ZADD retry 1 job\n");
    assert_eq!(child.call(&["LPUSH", "jobs", retry]).integer(), 2);
    assert_eq!(sidekiq.read(), Value::Integer(1));
    assert_eq!(recorder.read(), Value::Array(vec![Value::Integer(1); 2]));
    signal(cluster.pid(head), Signal::CONT);
}

#[test]
#[ignore = "slow"]
fn a_pop_and_a_retry_get_their_outcomes_after_a_long_outage() {
    if skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "3", "--masters", "1"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let [mut popper, mut child, mut chord, mut other] =
        [(); 4].map(|()| Connection::open_when_serving(cluster.resp_addr(head)));
    other.run("LPUSH jobs a").integer();
    cluster.kill_master(1);
    other.run("LPUSH jobs b").integer();
    // The head still has its lease, so it logs these batches, which cannot commit.
    signal(cluster.pid(tail), Signal::STOP);
    popper.send_raw(b"BRPOP jobs 0\n");
    child.send_raw(b"LPUSH retries '{\"body\": \"\", \"retries\": 1}'\n");
    chord.send_raw(b"EVAL \"return redis.call('INCR', KEYS[1])\" 1 celery-taskset-meta-a\n");
    assert!(matches!(other.run("SET probe 1"), Value::Error(_)));
    let mut reader = Connection::open(cluster.resp_addr(head));
    reader.send_raw(b"GET celery-task-meta-a\n");
    // This takes as long as the batches are retried, and does not wait for their outcomes.
    other.run("BRPOP jobs 1").expect_error("UNAVAILABLE");
    signal(cluster.pid(tail), Signal::CONT);
    assert_eq!(popper.read(), Value::bulks(&["jobs", "a"]));
    assert_eq!(child.read(), Value::Integer(1));
    assert_eq!(chord.read(), Value::Integer(1));
    assert!(reader.read().is_nil());
    assert_eq!(other.run("LLEN jobs").integer(), 1);
    assert_eq!(other.run("LLEN retries").integer(), 1);
}

/// Returns a cluster with the queues on node 2, and Celery's records on node 1.
fn records_on_another_node() -> Cluster {
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--masters", "1"]);
    for change in ["chain split 1 --at resp/0/u", "chain move 1 1 2"] {
        let words = Vec::from_iter(change.split(' '));
        wait_until(change, || cluster.run(&words).status == 0);
    }
    let mut worker = Connection::open_when_serving(cluster.resp_addr(2));
    worker.run("SADD _kombu.binding.jobs jobs").integer();
    cluster
}

#[test]
#[ignore = "slow"]
fn a_pop_that_arrives_with_pushes_still_checks_the_shard_of_its_record() {
    let cluster = records_on_another_node();
    let open = || Connection::open(cluster.resp_addr(2));
    let mut popper = open();
    popper.run("LPUSH jobs first").integer();
    popper.run("BRPOP jobs 0");
    let (before, pops) = (cluster.gauge(1, "catena_reads_total"), 40);
    std::thread::scope(|scope| {
        for mut producer in [(); 8].map(|()| open()) {
            scope.spawn(move || (0..pops).for_each(|_| _ = producer.run("LPUSH jobs a").integer()));
        }
        for _ in 0..pops {
            assert_eq!(popper.run("BRPOP jobs 0"), Value::bulks(&["jobs", "a"]));
        }
    });
    assert_eq!(popper.run("LLEN jobs").integer(), 7 * pops);
    assert!(cluster.gauge(1, "catena_reads_total") - before >= pops as f64);
}

#[test]
#[ignore = "slow"]
fn a_pop_takes_no_job_while_the_shard_of_its_record_is_down() {
    if skips_long_check() {
        return;
    }
    let cluster = records_on_another_node();
    let [mut popper, mut other] = [(); 2].map(|()| Connection::open(cluster.resp_addr(2)));
    other.run("LPUSH jobs first a").integer();
    assert_eq!(popper.run("BRPOP jobs 0").items()[1].text(), "first");
    signal(cluster.pid(1), Signal::STOP);
    let mut poppers = [(); 16].map(|()| Connection::open(cluster.resp_addr(2)));
    for popper in &mut poppers {
        popper.send_raw(b"BRPOP jobs 2\n");
    }
    assert_eq!(other.run("LPUSH jobs b").integer(), 2);
    for popper in &mut poppers {
        assert!(popper.read().is_nil());
    }
    popper.send_raw(b"BRPOP jobs 0\n");
    assert_eq!(other.run("LPUSH jobs c").integer(), 3);
    signal(cluster.pid(1), Signal::CONT);
    assert_eq!(popper.read(), Value::bulks(&["jobs", "a"]));
}

#[test]
#[ignore = "slow"]
fn pops_wait_while_the_results_of_their_jobs_would_not_fit() {
    let (result, count) = ("r".repeat(200_000), 60);
    let cluster = full_database("id", count);
    let mut worker = Connection::open(cluster.resp_addr(1));
    let (mut results, mut waits) = (Vec::new(), 0);
    for no in 0..count {
        if worker.run("BLMOVE jobs active LEFT LEFT 0.001").is_nil() {
            waits += 1;
            for key in results.drain(..) {
                worker.run(&format!("HDEL {key} value"));
            }
            assert_eq!(worker.run("BLMOVE jobs active LEFT LEFT 0").text(), "id");
        }
        let finish = [
            "LREM active 1 id",
            &format!("HSET result{no} value {result}"),
        ];
        assert_eq!(exec(&mut worker, &finish).items().len(), 2);
        results.push(format!("result{no}"));
    }
    assert!(waits > 0);
}

#[test]
#[ignore = "slow"]
fn a_burst_worker_takes_no_job_while_pops_wait() {
    let cluster = full_database("id", 60);
    let open = || Connection::open(cluster.resp_addr(1));
    let (mut worker, result) = (open(), "r".repeat(200_000));
    assert_eq!(worker.run("RENAME jobs rq:queue:a"), Value::ok());
    let mut count = 0;
    while !worker
        .run("BLMOVE rq:queue:a active LEFT LEFT 0.001")
        .is_nil()
    {
        count += 1;
        exec(
            &mut worker,
            &[
                "LREM active 1 id",
                &format!("HSET results {count} {result}"),
            ],
        );
    }
    let mut bursts = ["LPOP rq:queue:a\n", "LMOVE rq:queue:a active LEFT LEFT\n"].map(|line| {
        let mut burst = open();
        burst.send_raw(line.as_bytes());
        burst
    });
    assert!(worker.run("BLMOVE rq:queue:a active LEFT LEFT 1").is_nil());
    assert_eq!(worker.run("LLEN rq:queue:a").integer(), 60 - count);
    assert_eq!(worker.run("CONFIG SET maxmemory 1gb"), Value::ok());
    assert_eq!(
        bursts.each_mut().map(|burst| burst.read().text()),
        ["id"; 2]
    );
}

#[test]
#[ignore = "slow"]
fn a_pop_on_a_full_disk_waits_until_its_job_can_be_recorded() {
    pop_until_the_reserve_is_spent(&[]);
}

#[test]
#[ignore = "slow"]
fn a_pop_on_another_node_waits_until_its_job_can_be_recorded() {
    pop_until_the_reserve_is_spent(&["chain split 1 --at resp/0/u", "chain move 1 1 2"]);
}

fn pop_until_the_reserve_is_spent(changes: &[&str]) {
    if skips_long_check() {
        return;
    }
    let Some((cluster, _disk)) =
        on_a_small_disk_with_masters(if changes.is_empty() { "0" } else { "1" })
    else {
        return;
    };
    for change in changes {
        let words = Vec::from_iter(change.split(' '));
        wait_until(change, || cluster.run(&words).status == 0);
    }
    let [mut popper, mut recorder] =
        [(); 2].map(|()| Connection::open_when_serving(cluster.resp_addr(1)));
    let (job, count) = ("j".repeat(100_000), 300);
    for _ in 0..count {
        popper.call(&["LPUSH", "jobs", &job]).integer();
    }
    recorder.run("SADD _kombu.binding.jobs jobs").integer();
    let foreign = fill(&cluster);
    let mut waits = 0;
    // No job is acknowledged, and together they exceed the reserve.
    for no in 0..count {
        if popper.run("BRPOP jobs 0.001").is_nil() {
            waits += 1;
            foreign.set_len(0).expect("truncated");
            assert_eq!(popper.run("BRPOP jobs 0"), Value::bulks(&["jobs", &job]));
        }
        // Unlike a block, this command does not wait for room.
        let reply = recorder.run(&format!("HSETNX unacked {no} {job}"));
        assert_eq!(reply, Value::Integer(1), "job {no}");
    }
    assert!(waits > 0, "the reserve was never spent");
}

#[test]
#[ignore = "slow"]
fn a_long_outage_loses_neither_the_record_of_a_job_nor_the_pop_of_a_closed_connection() {
    if skips_long_check() {
        return;
    }
    let cluster = Cluster::start_with_resp(3);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let [mut live, mut closed, mut recorder, mut other] =
        [(); 4].map(|()| Connection::open(cluster.resp_addr(head)));
    other.run("RPUSH jobs a b c");
    assert_eq!(live.run("BLPOP jobs 0"), Value::bulks(&["jobs", "a"]));
    signal(cluster.pid(tail), Signal::STOP);
    closed.send_raw(b"BLPOP jobs 0\n");
    recorder.send_raw(b"MULTI\nZADD index 1 a\nHSET unacked a job\nEXEC\n");
    // By this reply, the head has logged the pop.
    other.run("INCR count").expect_error("UN");
    drop(closed);
    live.send_raw(b"BLPOP jobs 0\n");
    // A push keeps its time limit, even behind the pops.
    other.run("RPUSH jobs d").expect_error("UN");
    signal(cluster.pid(tail), Signal::CONT);

    let mut jobs = vec![live.read().items()[1].text()];
    while jobs.len() < 2 {
        let job = live.run("BLPOP jobs 30").items()[1].text();
        jobs.extend((job != "d").then_some(job));
    }
    jobs.sort();
    assert_eq!(jobs, ["b", "c"]);
    let replies = [(); 4].map(|()| recorder.read());
    assert_eq!(replies[3], Value::Array(vec![Value::Integer(1); 2]));
}
