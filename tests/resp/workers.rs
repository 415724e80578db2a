//! The writes that follow a pop, over a quota and in an outage, and the pops of closed connections.

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::small_disk::{fill, on_a_small_disk_with_masters};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// Returns a cluster whose database 0 is full, and has `count` copies of `job` in the list `jobs`.
fn full_database(job: &str, count: usize) -> Cluster {
    full_database_on("1", job, count)
}

fn full_database_on(nodes: &str, job: &str, count: usize) -> Cluster {
    let cluster = Cluster::start(&["--nodes", nodes, "--masters", "1"]);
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
fn celerys_record_waits_for_room_if_no_pop_has_paid_for_it() {
    let job = "j".repeat(100_000);
    let cluster = full_database(&job, 1);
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

/// The listener reads only so far ahead, and would not see the end of such a connection.
#[test]
#[ignore = "slow"]
fn a_record_stops_waiting_once_its_client_sends_more() {
    let job = "j".repeat(100_000);
    let cluster = full_database(&job, 1);
    let mut recorder = Connection::open(cluster.resp_addr(1));
    for line in [
        "MULTI",
        "ZADD unacked_index 1 a",
        &format!("HSET unacked a {job}"),
    ] {
        recorder.run(line);
    }
    let commands = || cluster.gauge(1, "catena_resp_commands_total");
    let before = commands();
    recorder.send_raw(b"EXEC\n");
    wait_until("the block has arrived", || commands() > before);
    recorder.run("PING").expect_error("OOM");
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
    let cluster = full_database_on("2", &job(0).repeat(10), 2);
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

#[test]
#[ignore = "slow"]
fn the_jobs_of_a_worker_that_gives_up_are_stored_once_in_the_second_margin() {
    let (cluster, job) = (full_database("job", 1), "j".repeat(100_000));
    let open = || Connection::open(cluster.resp_addr(1));
    let mut fields = 0..;
    wait_until("the first margin is full", || {
        let fill = |no| {
            let registration = ["HSET", "unacked", &format!("{no}"), &job[..60_000]];
            open().call(&registration).is_error("OOM")
        };
        fields.by_ref().take(10).any(fill)
    });
    for tag in 0..3 {
        give_up(&cluster, 1, &[&["LPUSH", "retries", &retry_of(&job, tag)]]);
    }
    let index = ["ZADD", "unacked_index", "1", "a"];
    let record = ["HSET", "unacked", "a", &job];
    give_up(&cluster, 1, &[&["MULTI"], &index, &record, &["EXEC"]]);
    let mut reader = open();
    wait_until("both jobs are stored", || {
        reader.run("HEXISTS unacked a").integer() == 1 && reader.run("LLEN retries").integer() > 0
    });
    let last = retry_of(&job, 2);
    assert_eq!(reader.run("LRANGE retries 0 -1"), Value::bulks(&[&last]));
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
fn a_failover_in_a_full_database_loses_neither_a_record_nor_a_retry() {
    let cluster = full_database_on("3", "job", 1);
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
