//! Sentinel's lists and events, with the calls of clients that the tests cannot install.

use std::collections::BTreeSet;
use std::io::Write;
use std::thread::sleep;
use std::time::Duration;

use catena_proto::listener_rows::RESTORE_KEY;
use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

const NODES: [u64; 3] = [1, 2, 3];

fn open(cluster: &Cluster, node: u64) -> Connection {
    Connection::open_when_serving(cluster.resp_addr(node))
}

fn node_at(cluster: &Cluster, port: &str) -> u64 {
    let mut nodes = cluster.node_ids().into_iter();
    let node = nodes.find(|node| cluster.resp_addr(*node).port().to_string() == port);
    node.expect("the port of a node")
}

/// Returns the master that `sentinel` names, once it can read.
fn master(cluster: &Cluster, sentinel: &mut Connection) -> u64 {
    let mut reply = Value::Null;
    wait_until("the sentinel names a master", || {
        reply = sentinel.run("SENTINEL get-master-addr-by-name catena");
        !reply.is_nil()
    });
    node_at(cluster, &reply.items()[1].text())
}

/// Returns the `replicas` or the `sentinels`.
fn listed(cluster: &Cluster, sentinel: &mut Connection, list: &str) -> Option<BTreeSet<u64>> {
    sentinel.send(&["SENTINEL", list, "catena"]);
    let reply = sentinel.try_read().ok()?;
    if reply.is_error("UNAVAILABLE") {
        return None;
    }
    let flags = if list == "sentinels" {
        "sentinel"
    } else {
        "slave"
    };
    let nodes = reply.items().iter().map(|node| {
        let field = [Value::bulk("flags"), Value::bulk(flags)];
        assert!(node.items().chunks(2).any(|found| found == field));
        // Predis finds the fields by position. It fails on a replica whose `ROLE` is `master`,
        // unless it takes that one for down.
        let seen_by_predis = flags.replace("slave", "disconnected");
        assert_eq!(node.items()[9].text(), seen_by_predis);
        node_at(cluster, &node.items()[5].text())
    });
    Some(nodes.collect())
}

/// Waits until `nodes` name one master and list each other. Returns the master.
fn wait_for_agreement(cluster: &Cluster, nodes: &[u64]) -> u64 {
    let without = |left: u64| nodes.iter().copied().filter(|node| *node != left).collect();
    let mut chosen = 0;
    wait_until("the sentinels agree", || {
        chosen = master(cluster, &mut open(cluster, nodes[0]));
        nodes.iter().all(|node| {
            let sentinel = &mut open(cluster, *node);
            master(cluster, sentinel) == chosen
                && listed(cluster, sentinel, "replicas") == Some(without(chosen))
                && listed(cluster, sentinel, "sentinels") == Some(without(*node))
        })
    });
    chosen
}

/// Reads messages until a `+switch-master` names another node than `failed`, and returns that node.
fn follow(cluster: &Cluster, subscriber: &mut Connection, failed: u64) -> u64 {
    loop {
        let message = subscriber.read();
        let [.., channel, text] = message.items() else {
            panic!("{message:?}");
        };
        if channel.text() == "+switch-master" {
            let text = text.text();
            let ["catena", _, _, _, port] = Vec::from_iter(text.split(' '))[..] else {
                panic!("{text}");
            };
            if node_at(cluster, port) != failed {
                return node_at(cluster, port);
            }
        }
    }
}

#[test]
fn sentinels_agree_on_a_master_and_every_replica_accepts_writes() {
    let cluster = Cluster::start_with_resp(3);
    let replica = wait_for_agreement(&cluster, &NODES) % 3 + 1;
    let mut client = open(&cluster, replica);
    assert_eq!(client.run("SET k 1"), Value::ok());
    let master = client.run("SENTINEL MASTER catena");
    let others = [Value::bulk("num-other-sentinels"), Value::bulk("2")];
    assert!(master.items().chunks(2).any(|field| field == others));
    let unknown = client.run("SENTINEL MASTER mymaster").expect_error("ERR");
    assert!(unknown.contains("use 'catena'"), "{unknown}");
    for line in ["SENTINEL FAILOVER catena", "SENTINEL REPLICAS", "SENTINEL"] {
        client.run(line).expect_error("ERR");
    }
}

#[test]
fn every_node_is_a_master_to_a_direct_client_while_others_use_sentinel() {
    let cluster = Cluster::start_with_resp(3);
    wait_for_agreement(&cluster, &NODES);
    let has_role_line = |info: &str| info.split("\r\n").any(|line| line == "role:master");
    for node in NODES {
        for library in [None, Some("redis-py"), Some("ioredis")] {
            let mut client = open(&cluster, node);
            if let Some(library) = library {
                client.run(&format!("CLIENT SETINFO LIB-NAME {library}"));
            }
            let role = [Value::bulk("master"), Value::Integer(0), Value::bulks(&[])];
            assert_eq!(client.run("ROLE").items(), role);
            assert!(has_role_line(&client.run("INFO").text()));
            assert!(has_role_line(&client.run("INFO replication").text()));
        }
    }
}

#[test]
fn sentinels_events_can_be_subscribed_to_but_not_published() {
    let cluster = Cluster::start_with_resp(1);
    let mut client = open(&cluster, 1);
    client
        .run("PUBLISH +switch-master x")
        .expect_error("NOPERM");
    let confirmation = |command, name, count| {
        vec![
            Value::bulk(command),
            Value::bulk(name),
            Value::Integer(count),
        ]
    };
    let subscribed = client.run("SUBSCRIBE +switch-master");
    let expected = confirmation("subscribe", "+switch-master", 1);
    assert_eq!(subscribed, Value::Array(expected));
    assert_eq!(client.run("PING"), Value::bulks(&["pong", ""]));
    client.run("GET k").expect_error("ERR Can't execute 'get'");
    let expected = confirmation("unsubscribe", "+switch-master", 0);
    assert_eq!(client.run("UNSUBSCRIBE"), Value::Array(expected));
    client.run("HELLO 3");
    let expected = confirmation("psubscribe", "[-+]sdown", 1);
    assert_eq!(client.run("PSUBSCRIBE [-+]sdown"), Value::Push(expected));
    assert_eq!(client.run("GET k"), Value::Null);

    // Newer releases of Lettuce name these channels instead of a pattern.
    let channels = "+elected-leader +reset-master +switch-master +slave +sdown -sdown \
                    fix-slave-config +convert-to-slave +role-change failover-end \
                    failover-end-for-timeout +sentinel -odown";
    let mut count = 1;
    for channel in channels.split(' ') {
        count += 1;
        let expected = Value::Push(confirmation("subscribe", channel, count));
        assert_eq!(client.run(&format!("SUBSCRIBE {channel}")), expected);
    }
}

#[test]
fn a_lone_node_has_no_replica_whichever_library_asks() {
    let cluster = Cluster::start_with_resp(1);
    let mut client = open(&cluster, 1);
    client.run("CLIENT SETINFO LIB-NAME ioredis");
    assert_eq!(listed(&cluster, &mut client, "slaves"), Some([].into()));
}

#[test]
#[ignore = "slow"]
fn subscribers_follow_a_killed_a_frozen_and_a_stopped_master() {
    let mut cluster = Cluster::start_with_masters(&[]);
    let mut failures = vec![Signal::TERM, Signal::STOP, Signal::KILL];
    while let Some(failure) = failures.pop() {
        cluster.wait_healthy();
        let failed = wait_for_agreement(&cluster, &NODES);
        let others = [failed % 3 + 1, (failed + 1) % 3 + 1];
        let [mut jedis, mut late] = others.map(|node| open(&cluster, node));
        let [mut prompt, mut lettuce] = others.map(|node| open(&cluster, node));
        if master(&cluster, &mut jedis) != failed || master(&cluster, &mut late) != failed {
            // A busy machine has paused the master, so its failure would cause no event.
            failures.push(failure);
            continue;
        }
        jedis.run("SUBSCRIBE +switch-master");
        lettuce.run("HELLO 3");
        lettuce.run("PSUBSCRIBE *");
        let mut writer = open(&cluster, failed);
        match failure {
            Signal::KILL => cluster.kill(failed),
            Signal::TERM => cluster.stop_node(failed),
            _ => signal(cluster.pid(failed), failure),
        }

        // Even the first reply leaves the node out, once its last response is no longer recent.
        sleep(Duration::from_millis(200));
        assert_ne!(master(&cluster, &mut prompt), failed);
        // This client's query came before the change, and its subscription comes after it.
        wait_for_agreement(&cluster, &others);
        late.run("SUBSCRIBE +switch-master");
        for subscriber in [&mut jedis, &mut lettuce, &mut late] {
            let mut client = open(&cluster, follow(&cluster, subscriber, failed));
            wait_until("a write", || client.run("SET k 1") == Value::ok());
        }

        if failure == Signal::STOP {
            signal(cluster.pid(failed), Signal::CONT);
            // A client that has missed the events loses nothing by staying.
            wait_until("a write", || writer.run("SET k 2") == Value::ok());
            assert_eq!(open(&cluster, others[0]).run("GET k"), Value::bulk("2"));
        } else {
            cluster.restart(failed);
        }
        let returned = format!(" {} @ catena ", cluster.resp_addr(failed).port());
        let is_return = |message: &[Value]| {
            message[2].text() == "+sentinel" && message[3].text().contains(&returned)
        };
        while !is_return(lettuce.read().items()) {}
    }
}

#[test]
#[ignore = "slow"]
fn a_pattern_gets_events_while_the_shard_of_messages_is_down() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let flags = ["--nodes", "3", "--replicas", "1", "--split-keys", "resp/a"];
    let mut cluster = Cluster::start(&flags);
    let [up, down] = [1, 2].map(|shard| cluster.with_role(shard, "solo"));
    let spare = 6 - up - down;
    wait_for_agreement(&cluster, &NODES);
    let mut lettuce = open(&cluster, up);
    cluster.kill(down);
    assert_eq!(lettuce.run("PSUBSCRIBE *").items()[2], Value::Integer(1));
    let port = format!(" {}", cluster.resp_addr(spare).port());
    cluster.kill(spare);
    let is_failure =
        |message: &[Value]| message[2].text() == "+sdown" && message[3].text().contains(&port);
    while !is_failure(lettuce.read().items()) {}

    cluster.restart(down);
    while !lettuce.is_closed() {
        lettuce.read();
    }
}

#[test]
#[ignore = "slow"]
fn a_node_that_cannot_commit_does_not_call_clients_to_itself() {
    let cluster = Cluster::start_with_resp(2);
    let frozen = wait_for_agreement(&cluster, &[1, 2]);
    let [mut client, mut subscriber] = [(); 2].map(|()| open(&cluster, 3 - frozen));
    subscriber.run("SUBSCRIBE +switch-master");
    signal(cluster.pid(frozen), Signal::STOP);
    wait_until("the node finds that it is alone", || {
        let reply = client.run("SENTINEL MASTER catena");
        reply.is_error("UNAVAILABLE this node cannot read")
    });
    let pong = subscriber.run("PING");
    signal(cluster.pid(frozen), Signal::CONT);
    assert_eq!(pong, Value::bulks(&["pong", ""]));
}

/// Returns the reply of a new connection, or `None` if node 1 only closes it.
fn first_reply(cluster: &Cluster, line: &str) -> Option<Value> {
    let mut client = Connection::open(cluster.resp_addr(1));
    let sent = client.stream().write_all(format!("{line}\n").as_bytes());
    sent.and_then(|()| client.try_read()).ok()
}

/// Makes node 1 turn its clients away, as it does when it is cut off.
pub(super) fn begin_restore(cluster: &Cluster) {
    cluster.run(&["put", RESTORE_KEY, "1"]).ended(0);
    wait_until("the node is held", || {
        first_reply(cluster, "PING").is_some_and(|reply| reply.is_error("UNAVAILABLE"))
    });
}

pub(super) fn end_restore(cluster: &Cluster) {
    cluster.run(&["del", RESTORE_KEY]).ended(0);
}

#[test]
fn a_node_that_cannot_serve_turns_every_client_away_without_ending_its_retries() {
    let cluster = Cluster::start_with_resp(1);
    let mut earlier = open(&cluster, 1);
    let record = "MULTI\nZADD unacked_index 1 a\nHSET unacked a job\nEXEC";
    earlier.send_raw(format!("{record}\nDEL unacked\n").as_bytes());
    assert_eq!([(); 5].map(|()| earlier.read())[4], Value::Integer(1));
    begin_restore(&cluster);
    assert!(earlier.is_closed());

    for line in ["GET k", "SENTINEL", "SENTINEL MASTER catena", record] {
        let reply = first_reply(&cluster, line).expect(line);
        reply.expect_error("UNAVAILABLE this node is cut off");
    }
    let no_address = first_reply(&cluster, "SENTINEL GET-MASTER-ADDR-BY-NAME catena");
    assert_eq!(no_address, Some(Value::NullArray));
    let no_masters = first_reply(&cluster, "SENTINEL MASTERS");
    assert_eq!(no_masters, Some(Value::Array(Vec::new())));
    for line in [
        "HELLO 3",
        "AUTH default any",
        "SELECT 1",
        "CLIENT SETINFO LIB-NAME any",
        "ROLE",
        "SENTINEL SENTINELS catena",
    ] {
        assert_eq!(first_reply(&cluster, line), None, "{line}");
    }
    end_restore(&cluster);
    assert_eq!(open(&cluster, 1).run("EXISTS unacked").integer(), 0);
}
