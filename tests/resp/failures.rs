//! Expiry, failover and outages, as a Redis client sees them.

use std::thread;
use std::time::{Duration, Instant};

use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

#[test]
fn a_key_is_gone_on_every_node_as_soon_as_its_ttl_has_passed() {
    let cluster = Cluster::start_with_resp(3);
    let mut nodes = [1, 2, 3].map(|node| Connection::open(cluster.resp_addr(node)));
    let ttl = Duration::from_millis(30);
    let gone = [
        ("GET k", Value::NullBulk),
        ("KEYS *", Value::Array(Vec::new())),
        ("PTTL k", Value::Integer(-2)),
        ("DEL k", Value::Integer(0)),
        ("EXPIRE k 100", Value::Integer(0)),
        ("INCR k", Value::Integer(1)),
    ];
    for (line, expected) in &gone {
        for reader in 0..2 {
            nodes[0].run(&format!("SET k 5 PX {}", ttl.as_millis()));
            // The passing of this time is the condition under test.
            thread::sleep(ttl);
            assert_eq!(nodes[reader].run(line), *expected, "{line}");
        }
    }
    assert_eq!(nodes[2].run("TTL k"), Value::Integer(-1));

    nodes[0].run("SET long 1 PX 600000");
    let written = Instant::now();
    for line in ["INCR long", "APPEND long 0", "SET long x KEEPTTL"] {
        nodes[1].run(line);
        // A replica's own value would not have moved in this time.
        thread::sleep(Duration::from_millis(300));
        let passed = written.elapsed().as_millis() as i64;
        let left = nodes[2].run("PTTL long").integer();
        assert!(
            left > 0 && left < 600_000 - passed + 250,
            "{line}: {left} after {passed}"
        );
    }
}

#[test]
fn increments_count_once_over_a_failover_and_the_connection_stays_open() {
    let mut cluster = Cluster::start_with_masters(&["--nodes", "3"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let mut connection = Connection::open(cluster.resp_addr(tail));
    let (mut done, mut unknown) = (0, 0);
    for round in 0..40 {
        connection.send_raw("INCR n\n".repeat(10).as_bytes());
        if round == 20 {
            cluster.kill(head);
        }
        for _ in 0..10 {
            match connection.read() {
                Value::Integer(_) => done += 1,
                reply if reply.is_error("UNKNOWN") => unknown += 1,
                reply => drop(reply.expect_error("UNAVAILABLE")),
            }
        }
    }
    let count: u64 = connection.run("GET n").text().parse().expect("a count");
    assert!(
        done > 200 && (done..=done + unknown).contains(&count),
        "{count} {done} {unknown}"
    );
}

#[test]
#[ignore = "slow"]
fn an_outage_gives_errors_that_say_whether_a_write_may_happen() {
    let cluster = Cluster::start_with_resp(3);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let [mut writer, mut reader] = [(); 2].map(|()| Connection::open(cluster.resp_addr(head)));
    writer.run("SET k old");
    signal(cluster.pid(tail), Signal::STOP);
    writer.send_raw(b"SET k new\nPING\n");
    // The lease outlives the tail by a moment.
    wait_until("reads fail", || reader.run("GET k").is_error("UNAVAILABLE"));
    let replies = [writer.read(), writer.read()];
    signal(cluster.pid(tail), Signal::CONT);
    assert_eq!(replies[1], Value::simple("PONG"));
    // A write that the head has logged commits once the tail is back.
    let expected = if replies[0].is_error("UNKNOWN") {
        "new"
    } else {
        "old"
    };
    assert!(replies[0].is_error("UN"), "{replies:?}");
    wait_until("the chain recovers", || {
        writer.run("GET k") == Value::bulk(expected)
    });
}

#[test]
#[ignore = "slow"]
fn a_node_that_reaches_no_member_sends_its_clients_away_and_is_not_ready() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "1"]);
    let member = cluster.with_role(1, "solo");
    let (spare, addr) = (3 - member, cluster.resp_addr(3 - member));
    let mut held = Connection::open_when_serving(addr);
    signal(cluster.pid(member), Signal::STOP);
    wait_until("the spare is not ready", || {
        cluster
            .http_get(spare, "/readyz")
            .body
            .contains("reaches no member")
    });
    assert!(held.is_closed());
    Connection::open(addr)
        .run("PING")
        .expect_error("UNAVAILABLE");
    signal(cluster.pid(member), Signal::CONT);
    wait_until("the spare serves again", || {
        Connection::open(addr).run("SET k 1") == Value::ok()
    });
}
