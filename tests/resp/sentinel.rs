//! Sentinel's lists and events, with the calls of clients that the tests cannot install.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use catena_testkit::wait_until;
use rustix::process::Signal;

use super::handshakes::{HEARTBEAT, run_all};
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
fn a_lone_node_is_a_replica_only_for_ioredis() {
    let cluster = Cluster::start_with_resp(1);
    let mut client = open(&cluster, 1);
    assert_eq!(listed(&cluster, &mut client, "slaves"), Some([].into()));
    client.run("CLIENT SETINFO LIB-NAME ioredis");
    assert_eq!(listed(&cluster, &mut client, "slaves"), Some([1].into()));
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
        let reply = client.run("SENTINEL MASTERS");
        reply.is_error("UNAVAILABLE this node cannot read")
    });
    let pong = subscriber.run("PING");
    signal(cluster.pid(frozen), Signal::CONT);
    assert_eq!(pong, Value::bulks(&["pong", ""]));
}

#[test]
#[ignore = "slow"]
fn a_node_that_is_cut_off_refuses_handshakes_as_soon_as_queries() {
    let cluster = Cluster::start_with_resp(2);
    let frozen = wait_for_agreement(&cluster, &[1, 2]);
    let connect = || Connection::open(cluster.resp_addr(3 - frozen));
    let mut client = connect();
    let [mut hello, mut auth, mut list, mut ping] = [(); 4].map(|()| connect());
    let connect_from = |host| Connection::open_from(host, cluster.resp_addr(3 - frozen));
    let [new_host, workers_host] = [2, 3].map(|host| [127, 0, 0, host].into());
    let mut worker = connect_from(workers_host);
    run_all(&mut worker, HEARTBEAT);
    master(&cluster, &mut worker);
    signal(cluster.pid(frozen), Signal::STOP);
    wait_until("the node finds that it is alone", || {
        client.run("SENTINEL MASTERS").is_error("UNAVAILABLE")
    });
    // A worker may have no other node for its jobs, and a health probe uses no sentinel.
    let [mut worker, mut lettuce] = [workers_host; 2].map(connect_from);
    run_all(&mut worker, "HELLO 2");
    run_all(&mut lettuce, "HELLO 2");
    lettuce.send(&["CLIENT", "SETINFO", "lib-name", "Lettuce"]);
    assert_eq!(connect_from(new_host).run("PING"), Value::simple("PONG"));
    hello.send(&["HELLO"]);
    auth.send(&["AUTH", "default", "any"]);
    list.send(&["SENTINEL", "SENTINELS", "catena"]);
    run_all(&mut client, "CLIENT SETINFO lib-name redis-py");
    assert_eq!(client.run("SENTINEL MASTERS"), Value::Array(Vec::new()));
    ping.send(&["PING"]);
    let are_closed = [hello, auth, list, lettuce].map(|mut client| client.is_closed());
    let pong = ping.try_read();
    signal(cluster.pid(frozen), Signal::CONT);
    assert_eq!(are_closed, [true; 4]);
    // A connection that the node has closed is refused too.
    if let Ok(reply) = pong {
        reply.expect_error("UNAVAILABLE");
    }
    wait_for_agreement(&cluster, &[1, 2]);
    assert_eq!(connect().run("PING"), Value::simple("PONG"));
}
