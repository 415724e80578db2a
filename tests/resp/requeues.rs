//! The pushes with which Sidekiq returns its running jobs at a shutdown: large ones, those that wait for
//! room, and those that reach a node which cannot serve.

use std::fmt::Display;
use std::io::Write;

use catena_proto::internal::RESTORE_KEY;
use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;

use super::handshakes::{HEARTBEAT, run_all};
use super::worker_outages::queues_on_node_2;
use super::worker_timeouts::wait_for_abandoned_writes;
use super::workers::{fill_both_margins, full_database};
use crate::harness::Cluster;
use crate::harness::wire::{Connection, Value, encode};

pub(super) fn job(id: impl Display, bytes: usize) -> String {
    let args = "j".repeat(bytes);
    format!(r#"{{"jid":"{id}","created_at":1,"args":"{args}"}}"#)
}

/// Returns jobs that total 20 MB, which exceeds the limit of a command.
fn large_jobs() -> Vec<String> {
    Vec::from_iter((0..50).map(|no| job(no, 400_000)))
}

pub(super) fn push(queue: &str, jobs: &[String]) -> Vec<u8> {
    encode(&[&["RPUSH".into(), queue.into()], jobs].concat())
}

#[track_caller]
pub(super) fn assert_queue(client: &mut Connection, queue: &str, jobs: &[String]) {
    let stored = client.call(&["LRANGE", queue, "0", "-1"]);
    let stored = Vec::from_iter(stored.items().iter().map(Value::text));
    assert!(stored == jobs, "{queue} has {} jobs", stored.len());
}

#[test]
#[ignore = "slow"]
fn only_a_requeue_may_exceed_the_limit_of_a_command() {
    let (cluster, jobs) = (Cluster::start_with_resp(1), large_jobs());
    let mut client = Connection::open_when_serving(cluster.resp_addr(1));
    let earlier = b"RPUSH queue:a first\nSET queue:string 1\n";
    let pushes = ["queue:a", "queue:string", "other"].map(|key| push(key, &jobs));
    client.send_raw(&[&earlier[..], &pushes.concat()].concat());
    assert_eq!(
        [client.read(), client.read()],
        [Value::Integer(1), Value::ok()]
    );
    assert_eq!(client.read().integer(), 51);
    client.read().expect_error("WRONGTYPE");
    client.read().expect_error("ERR the command exceeds");
    assert_eq!(client.run("LPOP queue:a").text(), "first");
    assert_queue(&mut client, "queue:a", &jobs);

    client.send_raw(&push("queue:b", &vec!["j".repeat(400_000); 50]));
    client.read().expect_error("ERR the command exceeds");
    assert_eq!(client.run("MULTI"), Value::ok());
    client.send_raw(&push("queue:b", &jobs));
    client.read().expect_error("ERR the command exceeds");
    client.run("EXEC").expect_error("EXECABORT");
    assert_eq!(client.run("EXISTS queue:b").integer(), 0);
}

#[test]
#[ignore = "slow"]
fn the_failure_of_an_early_part_is_the_reply_to_a_requeue() {
    let (cluster, jobs) = (Cluster::start_with_resp(1), large_jobs());
    let [mut client, mut other] =
        [(); 2].map(|()| Connection::open_when_serving(cluster.resp_addr(1)));
    assert_eq!(other.run("SET queue:a 1"), Value::ok());
    let request = push("queue:a", &jobs);
    // The buffers of the sockets hold less, so the first part has run when this returns.
    let (start, end) = request.split_at(request.len() - 10);
    client.send_raw(start);
    assert_eq!(other.run("DEL queue:a").integer(), 1);
    client.send_raw(end);
    client.read().expect_error("WRONGTYPE");
    assert!(client.run("RPOP queue:a").text() == jobs[49]);
}

#[test]
#[ignore = "slow"]
fn a_requeue_beyond_the_limit_of_a_command_is_kept_whole_and_once_in_a_full_database() {
    let cluster = full_database("job", 1);
    fill_both_margins(&cluster);
    let mut jobs = large_jobs();
    // A job may run twice at once, and so end two parts.
    jobs[5] = jobs[2].clone();
    for _ in 0..2 {
        let mut stopping = Connection::open(cluster.resp_addr(1));
        stopping.send_raw(&[push("queue:a", &jobs), push("queue:b", &jobs[..10])].concat());
        drop(stopping);
        wait_until("only the latest copy is kept", || {
            let bytes = cluster.gauge(1, "catena_resp_buffered_bytes");
            cluster.gauge(1, "catena_resp_connections") == 0.0 && (24e6..25e6).contains(&bytes)
        });
    }
    let mut other = Connection::open(cluster.resp_addr(1));
    assert_eq!(other.run("CONFIG SET maxmemory 1gb"), Value::ok());
    wait_for_abandoned_writes(&cluster, 1);
    assert_queue(&mut other, "queue:a", &jobs);
    assert_queue(&mut other, "queue:b", &jobs[..10]);
    assert!(!cluster.log(1).contains("cannot store the job"));
}

/// Sends `request`, and closes the connection without reading.
fn give_up(cluster: &Cluster, request: &[u8]) {
    let open = cluster.gauge(1, "catena_resp_connections");
    let mut stopping = Connection::open(cluster.resp_addr(1));
    assert_eq!(stopping.run("SELECT 0"), Value::ok());
    stopping.send_raw(request);
    drop(stopping);
    wait_until("the connection has ended", || {
        cluster.gauge(1, "catena_resp_connections") == open
    });
}

#[test]
#[ignore = "slow"]
fn the_later_pushes_of_a_requeue_wait_while_its_worker_sends_it_again() {
    let mut cluster = queues_on_node_2();
    let mut other = Connection::open_when_serving(cluster.resp_addr(1));
    cluster.kill(2);
    other.run("SET probe 1").expect_error("UN");
    let jobs = [job("a", 0)];
    let request = [push("queue:a", &jobs), push("within-reach:queue:a", &jobs)].concat();
    give_up(&cluster, &request);
    let mut again = Connection::open(cluster.resp_addr(1));
    again.send_raw(&request);
    assert_eq!(other.run("BRPOP within-reach:queue:a 5"), Value::NullArray);
    cluster.restart(2);
    assert_eq!([(); 2].map(|()| again.read().integer()), [1, 1]);
    wait_for_abandoned_writes(&cluster, 2);
    assert_queue(&mut other, "within-reach:queue:a", &jobs);
}

#[test]
#[ignore = "slow"]
fn the_stored_parts_of_a_requeue_are_skipped_only_if_its_own_worker_sends_them_again() {
    let (cluster, jobs) = (full_database("job", 1), large_jobs());
    let mut other = Connection::open(cluster.resp_addr(1));
    // The first parts fit into the margins.
    for _ in 0..2 {
        give_up(&cluster, &push("queue:a", &jobs));
    }
    let popped = other.run("LPOP queue:a 7");
    assert!(
        popped
            .items()
            .iter()
            .map(Value::text)
            .eq(jobs[..7].to_vec())
    );
    let mut second = Connection::open(cluster.resp_addr(1));
    second.send_raw(&push("queue:a", &[&jobs[..6], &[job("own", 0)]].concat()));
    assert_eq!(other.run("CONFIG SET maxmemory 1gb"), Value::ok());
    second.read().integer();
    wait_for_abandoned_writes(&cluster, 2);
    assert_eq!(other.run("LLEN queue:a").integer(), 50);
}

#[test]
#[ignore = "slow"]
fn equal_parts_are_all_stored_while_their_clients_wait() {
    let (cluster, jobs) = (full_database("job", 1), large_jobs());
    let [mut first, mut second, mut other] =
        [(); 3].map(|()| Connection::open(cluster.resp_addr(1)));
    for client in [&mut first, &mut second] {
        client.send_raw(&push("queue:a", &jobs));
    }
    assert_eq!(other.run("CONFIG SET maxmemory 1gb"), Value::ok());
    assert_eq!(first.read().integer().max(second.read().integer()), 100);
    // These exceed the memory budget.
    first.send_raw(&push("queue:b", &vec![job("same", 1_500_000); 100]));
    assert_eq!(first.read().integer(), 100);
}

#[test]
#[ignore = "slow"]
fn sidekiqs_abandoned_requeues_stop_no_pop_and_are_each_stored_once() {
    let cluster = full_database("job", 1);
    fill_both_margins(&cluster);
    let received = || cluster.gauge(1, "catena_resp_commands_total");
    for _ in 0..2 {
        let (mut stopping, before) = (Connection::open(cluster.resp_addr(1)), received());
        stopping.send(&["RPUSH", "queue:a", &job("a", 250_000)]);
        // They are more than are kept, and than would stop pops if each counted.
        (0..300).for_each(|_| stopping.send(&["RPUSH", "queue:b", &job("b", 0)]));
        wait_until("a push has arrived", || received() > before);
    }
    wait_until("their connections have ended", || {
        cluster.gauge(1, "catena_resp_connections") == 0.0
    });
    let mut worker = Connection::open(cluster.resp_addr(1));
    assert_eq!(worker.run("BRPOP jobs 60").items().len(), 2);
    assert_eq!(worker.run("CONFIG SET maxmemory 1gb"), Value::ok());
    wait_for_abandoned_writes(&cluster, 1);
    assert_eq!(
        ["LLEN queue:a", "LLEN queue:b"].map(|line| worker.run(line).integer()),
        [1, 256]
    );
    cluster.wait_logged(1, "only a part of its pipeline");
}

/// Sends what Sidekiq does at its shutdown: a push of about `bytes` to each of `count` queues.
fn requeue(cluster: &Cluster, name: &str, count: usize, bytes: usize) -> Connection {
    let mut stopping = Connection::open(cluster.resp_addr(1));
    let job = job(name, bytes);
    (0..count).for_each(|no| stopping.send(&["RPUSH", &format!("queue:{name}{no}"), &job]));
    stopping
}

#[test]
#[ignore = "slow"]
fn a_large_requeue_waits_for_room_with_or_without_its_worker() {
    let cluster = full_database("job", 1);
    fill_both_margins(&cluster);
    let mut patient = requeue(&cluster, "patient", 3, 300_000);
    // This is more than the buffers of the sockets hold.
    drop(requeue(&cluster, "gone", 4, 3_000_000));
    wait_until("the second connection has ended", || {
        cluster.gauge(1, "catena_resp_connections") == 1.0
    });
    let mut other = Connection::open(cluster.resp_addr(1));
    assert_eq!(other.run("CONFIG SET maxmemory 1gb"), Value::ok());
    assert_eq!([(); 3].map(|()| patient.read().integer()), [1; 3]);
    wait_for_abandoned_writes(&cluster, 2);
    for no in 0..4 {
        assert_eq!(other.run(&format!("LLEN queue:gone{no}")).integer(), 1);
    }
    assert!(!cluster.log(1).contains("cannot store the job"));
}

#[test]
#[ignore = "slow"]
fn a_requeue_that_ends_within_a_push_keeps_the_earlier_ones_and_is_reported() {
    let cluster = full_database("job", 1);
    fill_both_margins(&cluster);
    let mut stopping = requeue(&cluster, "cut", 2, 300_000);
    stopping.send_raw(b"*3\r\n$5\r\nRPUSH\r\n$7\r\nqueue:a\r\n$300000\r\n{");
    drop(stopping);
    cluster.wait_logged(1, "only a part of its pipeline");
    let mut other = Connection::open(cluster.resp_addr(1));
    assert_eq!(other.run("CONFIG SET maxmemory 1gb"), Value::ok());
    wait_for_abandoned_writes(&cluster, 1);
    assert_eq!(other.run("KEYS queue:*").items().len(), 2);
}

#[test]
#[ignore = "slow"]
fn requeues_that_fill_the_memory_budget_are_kept_when_their_connections_close() {
    if skips_long_check() {
        return;
    }
    let cluster = full_database("job", 1);
    fill_both_margins(&cluster);
    // Together they take 90% of the budget for input.
    let input_budget = catena_chainnode::internal::scale_to_memory(128 << 20).max(40 << 20);
    let (workers, queues, bytes) = (8, 10, input_budget / 89);
    let stopping =
        Vec::from_iter((0..workers).map(|no| requeue(&cluster, &format!("w{no}-"), queues, bytes)));
    wait_until("the listener has read nearly all of them", || {
        cluster.gauge(1, "catena_resp_buffered_bytes") > ((workers * queues - 1) * bytes) as f64
    });
    drop(stopping);
    wait_until("their connections have ended", || {
        cluster.gauge(1, "catena_resp_connections") == 0.0
    });
    let mut other = Connection::open(cluster.resp_addr(1));
    assert_eq!(other.run("CONFIG SET maxmemory 1gb"), Value::ok());
    wait_for_abandoned_writes(&cluster, 1);
    assert_eq!(other.run("KEYS queue:*").items().len(), workers * queues);
}

/// Returns true if the node refuses new connections.
fn is_held(cluster: &Cluster, node: u64) -> bool {
    let mut client = Connection::open(cluster.resp_addr(node));
    let sent = client.stream().write_all(b"PING\r\n");
    let reply = sent.and_then(|()| client.try_read());
    reply.is_ok_and(|reply| reply.is_error("UNAVAILABLE this node is cut off"))
}

pub(super) fn begin_restore(cluster: &Cluster) {
    cluster.run(&["put", RESTORE_KEY, "1"]).ended(0);
    wait_until("the node is held", || is_held(cluster, 1));
}

pub(super) fn end_restore(cluster: &Cluster) -> Connection {
    cluster.run(&["del", RESTORE_KEY]).ended(0);
    let client = Connection::open_when_serving(cluster.resp_addr(1));
    wait_until("no abandoned write is left", || {
        cluster.gauge(1, "catena_resp_buffered_bytes") == 0.0
    });
    client
}

#[test]
#[ignore = "slow"]
fn a_held_node_keeps_records_for_later_and_refuses_other_commands() {
    let (cluster, jobs) = (Cluster::start_with_resp(1), large_jobs());
    let open = || Connection::open(cluster.resp_addr(1));
    let mut worker = Connection::open_when_serving(cluster.resp_addr(1));
    run_all(&mut worker, HEARTBEAT);
    drop(worker);
    begin_restore(&cluster);
    for line in ["RPUSH queue:a 1", "BRPOP queue:a 0", "CLIENT ID", "NONE"] {
        let mut client = open();
        client.run(line).expect_error("UNAVAILABLE");
        assert!(client.is_closed(), "{line}");
    }
    let [
        mut stopping,
        mut failing,
        mut giving_up,
        mut producer,
        mut idle,
    ] = [(); 5].map(|()| {
        let mut client = open();
        assert_eq!(client.run("HELLO 2").items().len(), 14);
        for line in ["AUTH default any", "SELECT 3", "CLIENT SETNAME worker"] {
            assert_eq!(client.run(line), Value::ok());
        }
        client
    });
    stopping.send_raw(&[push("queue:a", &jobs), push("queue:b", &jobs[..1])].concat());
    failing.send(&["ZADD", "retry", "1", &job("failed", 0)]);
    for (client, key) in [(&mut giving_up, "dead"), (&mut producer, "schedule")] {
        assert_eq!(client.run("MULTI"), Value::ok());
        let queued = client.call(&["ZADD", key, "1", &job(key, 0)]);
        assert_eq!(queued, Value::simple("QUEUED"));
        client.send(&["EXEC"]);
    }
    giving_up.send_raw(&push("queue:c", &jobs[..1]));
    producer.read().expect_error("UNAVAILABLE");
    for mut client in [stopping, failing, giving_up, producer] {
        assert!(client.is_closed());
    }
    wait_until("their connections have ended", || {
        cluster.gauge(1, "catena_resp_connections") == 1.0
    });
    cluster.run(&["get", "resp/3/retry"]).ended(3);

    drop(end_restore(&cluster));
    assert_queue(&mut idle, "queue:a", &jobs);
    assert_eq!(idle.run("EXISTS queue:b queue:c retry dead").integer(), 4);
    assert_eq!(idle.run("DBSIZE").integer(), 5);
    begin_restore(&cluster);
    assert!(idle.is_closed());
    assert!(!cluster.log(1).contains("cannot store the job"));
}

#[test]
#[ignore = "slow"]
fn the_rest_of_a_requeue_is_kept_if_a_hold_interrupts_it_and_a_stop_reports_its_loss() {
    let mut cluster = Cluster::start_with_resp(1);
    let mut stopping = Connection::open_when_serving(cluster.resp_addr(1));
    let jobs = [job("a", 100_000)];
    let request = [push("queue:a", &jobs), push("queue:b", &jobs)].concat();
    let (start, end) = request.split_at(request.len() - 10);
    stopping.send_raw(start);
    assert_eq!(stopping.read().integer(), 1);
    begin_restore(&cluster);
    assert!(stopping.is_closed());
    stopping.send_raw(end);
    drop(stopping);
    assert_queue(&mut end_restore(&cluster), "queue:b", &jobs);

    begin_restore(&cluster);
    assert!(requeue(&cluster, "late", 1, 0).is_closed());
    cluster.stop_node(1);
    cluster.wait_logged(1, "stops before it can serve again");
}

#[test]
#[ignore = "slow"]
fn a_requeue_that_finds_no_memory_gets_a_closed_connection_and_no_error() {
    if skips_long_check() {
        return;
    }
    let cluster = Cluster::start_with_resp(1);
    begin_restore(&cluster);
    let flood = |name| {
        let jobs = Vec::from_iter((0..60).map(|no| job(format!("{name}{no}"), 3_000_000)));
        let mut stopping = Connection::open(cluster.resp_addr(1));
        drop(stopping.stream().write_all(&push("queue:a", &jobs)));
        assert!(stopping.is_closed());
    };
    ["a", "b", "c"].into_iter().for_each(flood);
    cluster.wait_logged(1, "no memory for it");
    assert!(cluster.gauge(1, "catena_resp_buffered_bytes") < f64::from(160 << 20));
}
