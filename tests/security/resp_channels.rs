//! Redis clients: the grants of subscribers, tracking clients and blocked clients.

use bytes::Bytes;
use catena_composite::{Generation, Seal};
use catena_proto::wire;
use catena_testkit::wait_until;

use crate::harness::wire::Value;
use crate::security::cluster::{CLUSTER, NODES, SecureCluster};

#[test]
#[ignore = "slow"]
fn a_user_receives_only_what_it_may_read_and_only_until_a_revocation() {
    let cluster = SecureCluster::start();
    let root = cluster.admin("user add root --role admin");
    let token = cluster.add_user("alice", "--read-write resp/0/a --read resp/channels/a");
    let mut root = cluster.logged_in(NODES[0], &root);
    let open = |()| cluster.logged_in(NODES[0], &token);
    let [mut alice, mut named, mut all, mut tracking] = [(); 4].map(open);
    let enable = "CONFIG SET notify-keyspace-events E$";
    for line in [
        "SUBSCRIBE a b",
        "PSUBSCRIBE b*",
        "SUBSCRIBE __keyspace@0__:b",
        "PUBLISH a 1",
        "BLPOP b 0",
        enable,
    ] {
        alice.run(line).expect_error("NOPERM");
    }
    let denied = alice.run("PUBLISH a 1").expect_error("NOPERM");
    assert!(denied.contains("write the channel 'a'"), "{denied}");
    assert_eq!(root.run(enable), Value::ok());
    wait_until("the node has the setting", || {
        alice.run(enable) == Value::ok()
    });
    let redirect = format!(
        "CLIENT TRACKING ON REDIRECT {}",
        root.run("CLIENT ID").integer()
    );
    alice.run(&redirect).expect_error("ERR The client ID");
    named.run("SUBSCRIBE a");
    all.run("PSUBSCRIBE *");
    tracking.run("HELLO 3");
    assert_eq!(tracking.run("CLIENT TRACKING ON BCAST"), Value::ok());

    for command in ["PUBLISH", "SET"] {
        root.call(&[command, "b", "b"]);
        root.call(&[command, "a", "a"]);
        assert_eq!(all.read().items()[3], Value::bulk("a"));
    }
    assert_eq!(named.read(), Value::bulks(&["message", "a", "a"]));
    assert_eq!(tracking.read().items()[1], Value::bulks(&["a"]));

    // These are the bytes of the last notification, which any reader of the key can watch.
    let events = Seal::new(CLUSTER.to_bytes()).element_prefix(b"resp/0/a", Generation::EVENTS);
    let row = format!("{events:x}6e");
    let value = format!("{:x}", Bytes::from("\0\0\0\0\0\0\0\x03set"));
    for command in ["put", "append"] {
        let refused = cluster.with_token(&token, &[command, "--hex", &row, &value]);
        assert!(
            refused.stderr.contains("notifications"),
            "{command}: {}",
            refused.stderr
        );
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for node in NODES {
        let renewal = wire::BatchChange {
            key: [&events[..], b"n"].concat().into(),
            op: Some(wire::batch_change::Op::SetTtlMs(1000)),
        };
        let batch = Some(wire::Batch {
            changes: vec![renewal],
            ..Default::default()
        });
        let request = wire::BatchRequest {
            batch,
            ..Default::default()
        };
        let (alice, addr) = (cluster.bearer(&token), cluster.addr(node));
        let send = async { alice.kv(&addr).batch(request).await };
        let refusal = runtime.block_on(send).expect_err("a notification");
        assert!(refusal.message().contains("notifications"), "{refusal}");
    }

    root.run("SUBSCRIBE b");
    assert_eq!(alice.run("PUBSUB CHANNELS"), Value::bulks(&["a"]));

    alice.send(&["BLPOP", "a-list", "0"]);
    cluster.admin("role revoke alice --read resp/channels/a");
    assert!(named.is_closed());
    cluster.admin("role revoke alice --read resp/0/a");
    assert!(all.is_closed());
    alice.read().expect_error("NOPERM");
}
