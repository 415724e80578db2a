//! Finding and stopping the clients that cause load: the rates of shards, `catena top`,
//! `catena disconnect`, and Redis's commands for the same.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::wire;
use catena_testkit::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::etcd::port::Port;
use crate::etcd::requests::{get, watch};
use crate::harness::wire::{Connection, Value as Reply, encode};
use crate::harness::{Cluster, previous_release, signal};

fn top(cluster: &Cluster) -> Value {
    cluster.json(&["top", "--limit", "100"])
}

/// Returns the entries of a list that have all fields of `wanted`.
fn matching(top: &Value, list: &str, wanted: &Value) -> Vec<Value> {
    let fields = wanted.as_object().expect("an object");
    let entries = top[list].as_array().expect("a list").iter();
    let matches = |entry: &&Value| fields.iter().all(|(name, value)| entry[name] == *value);
    entries.filter(matches).cloned().collect()
}

fn pipeline(client: &mut Connection, words: &[&str], count: usize) {
    client.send_raw(&encode(words).repeat(count));
    for _ in 0..count {
        assert!(!client.read().is_error(""));
    }
}

#[test]
fn a_shard_counts_the_commands_that_share_a_get_or_a_commit_at_any_listener() {
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "1"]);
    let head = cluster.json(&["status"])["chains"][0]["members"][0]["node"].clone();
    let head = head.as_u64().expect("a node");
    let total = |name| cluster.gauge(head, &format!("catena_replica_{name}_total{{shard=\"1\"}}"));
    for node in [1, 2] {
        let mut client = Connection::open_when_serving(cluster.resp_addr(node));
        for (name, words) in [
            ("writes", &["SET", "hot", "1"][..]),
            ("writes", &["INCR", "hot"]),
            ("reads", &["GET", "hot"]),
            ("reads", &["MGET", "hot", "hot"]),
        ] {
            let before = total(name);
            pipeline(&mut client, words, 1000);
            wait_until(&format!("{words:?} at node {node} is counted"), || {
                total(name) >= before + 1000.0
            });
            assert!(total(name) < before + 1500.0, "{words:?} counts twice");
        }
    }
}

#[test]
fn top_names_the_keys_and_connections_of_every_api_and_they_can_be_closed_without_masters() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "2"]);
    let (runtime, sdk) = cluster.patient_client();
    let etcd = runtime.block_on(Port::of(&cluster, 1));
    let mut watching = runtime.block_on(etcd.watch(watch("unused", 0)));
    let mut grpc = runtime.block_on(cluster.kv(2));
    let mut redis = Connection::open_when_serving(cluster.resp_addr(2));
    for line in [
        "SELECT 3",
        "CLIENT SETNAME worker",
        "SET job:\x1b[2J secret",
    ] {
        assert_eq!(redis.run(line), Reply::ok());
    }
    let large = Bytes::from(vec![b'x'; 20_000]);
    runtime
        .block_on(sdk.put("sdk/large", large))
        .expect("a put");
    cluster.kill_master(1);

    let wanted = [
        json!({"api": "redis", "space": "3", "key": "job:\x1b[2J"}),
        json!({"api": "etcd", "space": "default", "key": "/pods/a"}),
        json!({"api": "native", "space": null, "key": "sdk/large"}),
        json!({"api": "native", "key": "grpc/put"}),
    ];
    let mut load = || {
        pipeline(&mut redis, &["GET", "job:\x1b[2J"], 200);
        runtime.block_on(async {
            etcd.ok(get("/pods/a")).await;
            sdk.get("sdk/large").await.expect("a get");
            let put = wire::PutRequest {
                key: "grpc/put".into(),
                ..wire::PutRequest::default()
            };
            grpc.put(put).await.expect("a put");
        });
    };
    let mut seen = Value::Null;
    // The requests that listeners and nodes send for their clients would be further keys.
    wait_until("exactly these keys are listed", || {
        load();
        seen = top(&cluster);
        let count = |key| matching(&seen, "keys", key).len();
        wanted.iter().all(|key| count(key) == 1) && seen["keys"][wanted.len()].is_null()
    });
    assert_eq!(seen["keys"][0]["api"], "redis");
    assert_eq!(
        matching(&seen, "prefixes", &json!({"key": "/pods/"})).len(),
        1
    );
    load();
    let by_bytes = cluster.json(&["top", "--by", "bytes", "--limit", "1"]);
    assert_eq!(by_bytes["keys"][0]["key"], "sdk/large", "{by_bytes}");
    load();
    let text = cluster.run(&["top"]).ended(0).text();
    assert!(
        text.contains(r"job:\u{1b}[2J") && !text.contains('\x1b'),
        "{text}"
    );
    assert!(!seen.to_string().contains("secret"));

    let busiest = &seen["connections"][0];
    let address = redis.stream().local_addr().expect("an address");
    assert_eq!(busiest["address"], address.to_string());
    assert_eq!(busiest["name"], "worker");
    let id = format!("2/{}", redis.run("CLIENT ID").integer());
    assert_eq!(busiest["connection"], id);
    assert_eq!(cluster.json(&["disconnect", &id]), json!({"closed": 1}));
    assert!(redis.is_closed());
    cluster.run(&["disconnect", &id]).ended(3);
    cluster.run(&["disconnect", "alice"]).ended(2);
    for (target, hint) in [("9/1", "no such node"), ("--user=anonymous", "NODE/NUMBER")] {
        let refused = cluster.run(&["disconnect", target]).ended(3);
        assert!(refused.stderr.contains(hint), "{}", refused.stderr);
    }
    for entry in matching(&seen, "connections", &json!({"api": "etcd"})) {
        let id = entry["connection"].as_str().expect("an ID");
        cluster.run(&["disconnect", id]).ended(0);
    }
    assert!(runtime.block_on(watching.try_next()).is_err());

    cluster.kill(2);
    let nodes = &top(&cluster)["nodes"];
    assert!(nodes[0]["requests_per_s"].is_number(), "{nodes}");
    assert!(nodes[1]["requests_per_s"].is_null() && nodes[1]["unknown"].is_string());
    let text = cluster.run(&["top"]).ended(0).text();
    assert!(text.contains("the load of node 2 is unknown"), "{text}");
}

#[test]
fn slow_requests_show_their_keys_and_stages_and_redis_clients_can_kill_each_other() {
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "2"]);
    let [head, tail] = ["head", "tail"].map(|role| cluster.with_role(1, role));
    let (runtime, sdk) = cluster.patient_client();
    let [mut client, mut other] =
        [(); 2].map(|()| Connection::open_when_serving(cluster.resp_addr(head)));
    runtime.block_on(sdk.put("stalled", "1")).expect("a put");
    assert_eq!(client.run("SET a 1"), Reply::ok());
    assert_eq!(client.run("SLOWLOG RESET"), Reply::ok());
    assert!(client.run("BLPOP empty 0.05").is_nil());

    signal(cluster.pid(tail), Signal::STOP);
    client.send(&["MSET", "a", "secret", "b", "secret"]);
    runtime.block_on(async {
        let resume = async {
            // This is the time that the writes must take, and no wait for an event.
            tokio::time::sleep(Duration::from_millis(400)).await;
            signal(cluster.pid(tail), Signal::CONT);
        };
        tokio::join!(sdk.put("stalled", "2"), resume)
            .0
            .expect("a put");
    });
    assert_eq!(client.read(), Reply::ok());
    let log = client.run("SLOWLOG GET -1");
    let named = |name: &str| {
        let mut entries = log.items().iter().map(Reply::items);
        entries.find(|entry| entry[3].items()[0] == Reply::bulk(name))
    };
    let entry = named("mset").expect("the write is logged");
    assert_eq!(entry[3], Reply::bulks(&["mset", "a", "b"]));
    assert!(
        entry[2].integer() > 100_000 && named("blpop").is_none(),
        "{log:?}"
    );
    assert!(client.run("SLOWLOG LEN").integer() >= 1);
    client.run("SLOWLOG GET -2").expect_error("ERR count");
    let seen = top(&cluster);
    for (operation, key) in [("mset", "a"), ("put", "stalled")] {
        let slow = &matching(&seen, "slowest", &json!({"operation": operation}))[0];
        assert_eq!(slow["keys"][0]["key"], key);
        let commit = &matching(slow, "stages", &json!({"stage": "commit"}))[0];
        assert!(commit["duration_us"].as_u64() > Some(100_000), "{slow}");
    }

    let mut victim = Connection::open(cluster.resp_addr(head));
    let id = victim.run("CLIENT ID").integer();
    let line = client.run(&format!("CLIENT LIST ID {id}")).text();
    let sent = encode(&["CLIENT", "ID"]).len();
    assert!(
        line.contains(&format!(" tot-net-in={sent} tot-net-out=")),
        "{line}"
    );
    assert!(line.ends_with(" tot-cmds=1\n"), "{line}");
    victim.send(&["BLPOP", "empty", "0"]);
    for (filters, error) in [
        ("ID 0", "ERR client-id"),
        ("ID 1 ADDR", "ERR syntax"),
        ("SKIPME maybe", "ERR syntax"),
        ("192.0.2.1:1", "ERR No such client"),
    ] {
        client
            .run(&format!("CLIENT KILL {filters}"))
            .expect_error(error);
    }
    let mut kill = |filters: &str| client.run(&format!("CLIENT KILL {filters}")).integer();
    assert_eq!(kill(&format!("ID {id} TYPE pubsub")), 0);
    assert_eq!([0; 2].map(|_| kill(&format!("ID {id}"))), [1, 0]);
    assert!(victim.is_closed());
    assert_eq!(other.run("PING"), Reply::simple("PONG"));
    assert_eq!(kill("USER default"), 1);
    assert_eq!(kill("TYPE normal SKIPME no"), 1);
    assert!(other.is_closed() && client.is_closed());
}

#[test]
#[ignore = "slow"]
fn the_load_of_a_node_of_the_previous_release_is_unknown() {
    let Some(old) = previous_release::binary() else {
        return;
    };
    let program = std::process::Command::new(old);
    let mut cluster = Cluster::start_with_program(program, &["--nodes", "2", "--replicas", "2"]);
    cluster.run(&["top"]).ended(5);
    cluster.kill(1);
    cluster.upgrade(1);
    cluster.wait_healthy();
    let nodes = &top(&cluster)["nodes"];
    assert!(nodes[0]["requests_per_s"].is_number(), "{nodes}");
    assert!(nodes[1]["unknown"].to_string().contains("0.6"), "{nodes}");
}
