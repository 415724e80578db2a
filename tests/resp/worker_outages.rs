//! The commands of workers that outlast the usual time limit, because an error would drop a job.

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// Takes a due job from a sorted set, in the way of Sidekiq's scheduler.
const POLL: &str = "local jobs = redis.call('ZRANGEBYSCORE', KEYS[1], 0, ARGV[1])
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
fn queues_on_node_2() -> Cluster {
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
fn a_long_pipeline_of_records_waits_only_once() {
    if skips_long_check() {
        return;
    }
    let mut cluster = queues_on_node_2();
    let mut client = Connection::open_when_serving(cluster.resp_addr(1));
    cluster.kill(2);
    client.run("SET probe 1").expect_error("UN");
    // Each of these would otherwise wait for 15 s, for as long as the outage lasts.
    let (push, count) = (format!("RPUSH queue:a {}", sidekiq_job("a")), 1500);
    pipeline(
        &mut client,
        &[vec![&push[..]; count], vec!["PING"]].concat(),
    );
    (0..count).for_each(|_| _ = client.read().expect_error("UN"));
}
