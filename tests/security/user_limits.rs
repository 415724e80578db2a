//! The limits on a user's rates.

use std::time::Duration;

use catena_client::{Client, Options};
use catena_proto::errors::Reason;
use catena_proto::wire;
use catena_testkit::{WAIT_TIMEOUT, eventually, wait_until};

use crate::security::client::reason;
use crate::security::cluster::{NODES, SecureCluster};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_user_over_its_limit_is_refused_at_every_node_and_keeps_its_lock() {
    let cluster = SecureCluster::start();
    let token = cluster.add_user("alice", "--read-write a/");
    let client = Client::builder([cluster.addr(NODES[0])])
        .ca_file(cluster.path("ca.pem"))
        .token(&token)
        .options(Options {
            timeout: WAIT_TIMEOUT,
            ..Options::default()
        });
    let client = client.connect().await.expect("connected");
    let ttl = Duration::from_secs(600);
    let lock = client
        .lock("a/lock")
        .ttl(ttl)
        .acquire()
        .await
        .expect("the lock is free");
    let row = client.get("a/lock").await.expect("read").expect("a row");
    client
        .put("a/large", vec![0; 1 << 20])
        .await
        .expect("written");
    let set = [
        "quota",
        "set",
        "--user",
        "alice",
        "--bytes-per-second",
        "1KiB",
    ];
    wait_until("the limit is set", || cluster.as_admin(&set).status == 0);

    let is_refused = async |node, key: &'static str| {
        let get = wire::GetRequest {
            key: key.into(),
            ..Default::default()
        };
        let result = cluster
            .bearer(&token)
            .kv(&cluster.addr(node))
            .get(get)
            .await;
        reason(&result) == Some(Reason::Overloaded)
    };
    // One response at the first node is worth a quarter of an hour.
    eventually("both nodes refuse", async || {
        is_refused(NODES[0], "a/large").await && is_refused(NODES[1], "a/").await
    })
    .await;
    let renewal = lock.guard().put_with_ttl("a/lock", row.value, ttl);
    client.batch(renewal).await.expect("renewed");
    assert!(lock.release().await.expect("released"));
    cluster.admin("quota remove --user alice");
    eventually("the debt ends with the limit", async || {
        !is_refused(NODES[0], "a/").await
    })
    .await;
}
