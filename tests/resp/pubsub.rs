//! Pub/sub, keyspace notifications and tracking across nodes.

use catena_testkit::wait_until;

use crate::harness::Cluster;
use crate::harness::wire::{Connection, Value};

#[track_caller]
fn assert_message(subscriber: &mut Connection, channel: &str, payload: &str) {
    let message = subscriber.read();
    let expected = [Value::bulk(channel), Value::bulk(payload)];
    assert!(
        message.items().ends_with(&expected),
        "{message:?} is not {channel} {payload}"
    );
}

#[test]
fn messages_and_notifications_reach_other_nodes_in_order() {
    let cluster = Cluster::start_with_resp_split(2, &["resp/channels/m"]);
    let open = |node| Connection::open(cluster.resp_addr(node));
    let [mut client, mut subscriber, mut observer] = [1, 2, 2].map(open);
    // A node uses its old counts while the cluster is too slow, so one exact round is enough.
    wait_until("a confirmed change counts at once", || {
        ["UNSUBSCRIBE a", "SUBSCRIBE a"].map(|line| {
            subscriber.run(line);
            client.run("PUBSUB NUMSUB a").items()[1].integer()
        }) == [0, 1]
    });
    subscriber.run("PSUBSCRIBE z*");
    subscriber.run("SSUBSCRIBE zs");
    assert_eq!(
        observer.run("CONFIG SET notify-keyspace-events KA"),
        Value::ok()
    );
    observer.run("PSUBSCRIBE __keyspace@0__:*");

    cluster.json(&["put", "resp/channels/a", "no message"]);
    let script = "return redis.call('publish', 'z', 3) + redis.call('publish', 'a', 4) \
                  + redis.call('publish', 'z', 5)";
    let mut rounds = 0;
    wait_until("five rounds have exact counts", || {
        client.send_raw(b"PUBLISH z 1\nPUBLISH a 2\n");
        client.send(&["EVAL", script, "0"]);
        client.send_raw(b"SPUBLISH zs 6\nSPUBLISH a none\n");
        rounds += usize::from([(); 5].map(|()| client.read().integer()) == [1, 1, 3, 1, 0]);
        for (payload, channel) in (1..).zip(["z", "a", "z", "a", "z", "zs"]) {
            assert_message(&mut subscriber, channel, &format!("{payload}"));
        }
        rounds == 5
    });
    drop(subscriber);
    wait_until("a closed connection does not count", || {
        client.run("PUBLISH z 8").integer() == 0
    });

    wait_until("the node has the setting", || {
        client.run("CONFIG GET notify-keyspace-events").items()[1] == Value::bulk("AK")
    });
    for line in ["MULTI", "RPUSH y 1", "SET x 1 PX 1", "LPOP y", "EXEC"] {
        client.run(line);
    }
    wait_until("the key expires", || client.run("GET x").is_nil());
    for event in [
        "y rpush",
        "x set",
        "x expire",
        "y lpop",
        "y del",
        "x expired",
    ] {
        assert_message(
            &mut observer,
            &format!("__keyspace@0__:{}", &event[..1]),
            &event[2..],
        );
    }
    client
        .run("PUBLISH __keyspace@0__:x del")
        .expect_error("NOPERM");
    let patterns = ["PSUBSCRIBE".into()]
        .into_iter()
        .chain((0..5000).map(|index| format!("{index}*")));
    client
        .call(&Vec::from_iter(patterns))
        .expect_error("ERR this connection or node has reached");
}

#[test]
fn a_change_on_another_node_invalidates_a_cached_key() {
    let cluster = Cluster::start_with_resp(2);
    let open = |node| Connection::open(cluster.resp_addr(node));
    let [mut writer, mut cache, mut redirecting, mut target] = [1, 2, 2, 2].map(open);
    let id = target.run("CLIENT ID").integer();
    target.run("SUBSCRIBE __redis__:invalidate");
    let line = format!("CLIENT TRACKING ON BCAST PREFIX b NOLOOP REDIRECT {id}");
    assert_eq!(redirecting.run(&line), Value::ok());
    // These are the pipelines of rueidis. It takes a server for a standalone one only if the error
    // for its probe has the word "cluster".
    cache.send_raw(
        b"HELLO 3\nCLIENT TRACKING ON OPTIN\nCLIENT SETINFO LIB-NAME rueidis\n\
          CLIENT SETINFO LIB-VER 1.0.80\n",
    );
    (0..4).for_each(|_| assert!(!cache.read().is_error("")));
    cache
        .run("CLUSTER SLOTS")
        .expect_error("ERR unknown command 'cluster'");
    cache.send_raw(b"CLIENT CACHING YES\nMULTI\nPTTL b\nGET b\nEXEC\n");
    (0..4).for_each(|_| assert!(!cache.read().is_error("")));
    assert_eq!(cache.read().items()[0], Value::Integer(-2));
    assert!(cache.run("GET a").is_nil());
    redirecting.run("SET by-itself 1");
    writer.run("SET a 1");
    writer.run("SET b 1");
    let invalidation = Value::Push(vec![Value::bulk("invalidate"), Value::bulks(&["b"])]);
    assert_eq!(cache.read(), invalidation);
    assert_eq!(target.read().items()[2], Value::bulks(&["b"]));

    // A native write counts too, but the key is no longer tracked for the reader.
    cluster.json(&["del", "resp/0/b"]);
    assert_eq!(target.read().items()[2], Value::bulks(&["b"]));
    assert_eq!(cache.run("CLIENT CACHING YES"), Value::ok());
    assert!(cache.run("GET b").is_nil());

    // These replies exceed the socket's buffers, and are never read.
    redirecting.run("SETRANGE large 3000000 x");
    redirecting.send_raw(&[&b"GET large\n".repeat(8)[..], b"SET done 1\n"].concat());
    wait_until("the pipeline has run", || !writer.run("GET done").is_nil());
    writer.run("SET b 2");
    assert_eq!(target.read().items()[2], Value::bulks(&["b"]));
}

#[test]
#[ignore = "slow"]
fn evictions_are_announced_and_a_dead_nodes_subscribers_stop_counting() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start_with_masters(&[]);
    let [mut client, mut subscriber] = [1, 3].map(|node| Connection::open(cluster.resp_addr(node)));
    let line = "CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru notify-keyspace-events Ee";
    wait_until("the settings apply", || client.run(line) == Value::ok());
    subscriber.run("SUBSCRIBE news");
    subscriber.run("SUBSCRIBE __keyevent@0__:evicted");
    for index in 0..200 {
        client.call(&["SET", &format!("k{index}"), &"v".repeat(10_000)]);
    }
    let evicted = subscriber.read().items()[2].text();
    assert!(client.call(&["GET", &evicted]).is_nil());
    assert_eq!(client.run("PUBLISH news 1").integer(), 1);
    cluster.kill(3);
    wait_until("its index expires", || {
        client.run("PUBLISH news 2") == Value::Integer(0)
    });
}

#[test]
#[ignore = "slow"]
fn a_node_that_cannot_read_the_setting_still_causes_notifications() {
    let flags = ["--nodes", "3", "--replicas", "1", "--split-keys", "resp/a"];
    let mut cluster = Cluster::start(&flags);
    let [up, down] = [1, 2].map(|shard| cluster.with_role(shard, "solo"));
    let spare = 6 - up - down;
    let mut subscriber = Connection::open_when_serving(cluster.resp_addr(up));
    assert_eq!(
        subscriber.run("CONFIG SET notify-keyspace-events El"),
        Value::ok()
    );
    subscriber.run("PSUBSCRIBE __keyevent@0__:*");
    cluster.kill(down);
    cluster.kill(spare);
    cluster.restart(spare);
    let mut writer = Connection::open_when_serving(cluster.resp_addr(spare));
    assert_eq!(writer.run("SET string 1"), Value::ok());
    assert_eq!(writer.run("LPUSH list a").integer(), 1);
    assert_message(&mut subscriber, "__keyevent@0__:lpush", "list");
}
