//! The limits on a user's rates.

use std::time::Duration;

use catena_client::{Client, Options};
use catena_proto::errors::Reason;
use catena_proto::wire::{self, kv_stream_client::KvStreamClient};
use catena_testkit::{WAIT_TIMEOUT, eventually, wait_until};
use futures::stream;

use crate::security::client::reason;
use crate::security::cluster::{NODES, SecureCluster};
use crate::security::revocation::{next_key, watch};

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

/// Sets a limit of the user `alice`, and returns a reader of the times that it has applied.
fn limit(cluster: &SecureCluster, resource: &str, per_s: &str) -> impl Fn() -> Option<i64> {
    let flag = format!("--{resource}-per-second");
    let set = ["quota", "set", "--user", "alice", &flag, per_s];
    wait_until("the limit is set", || cluster.as_admin(&set).status == 0);
    let name = format!("quota_throttled_total{{user=\"alice\",limit=\"{resource}\"}}");
    let throttled = move || cluster.metric(NODES[0], &name);
    wait_until("the node has the limit", || throttled().is_some());
    throttled
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn requests_on_a_pipe_wait_for_the_limit_instead_of_being_refused() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = SecureCluster::start();
    let token = cluster.add_user("alice", "--read-write a/");
    let throttled = limit(&cluster, "requests", "200");
    let mut pipes = KvStreamClient::new(cluster.bearer(&token).channel(&cluster.addr(NODES[0])));
    let get = |id| wire::Request {
        id,
        shard_id: 1,
        key: "a/".into(),
        op: Some(wire::request::Op::Get(wire::PipeGet { stale: None })),
        ..Default::default()
    };
    // A pause of the node can outlast the wait, so an attempt may fail.
    eventually("twice the limit is served", async || {
        let frame = wire::PipeRequest {
            requests: (1..=400).map(get).collect(),
            ..Default::default()
        };
        let mut frames = pipes
            .pipe(stream::iter([frame]))
            .await
            .expect("a pipe")
            .into_inner();
        let mut served = 0;
        while let Some(frame) = frames.message().await.expect("a frame") {
            let results = frame
                .responses
                .into_iter()
                .filter_map(|response| response.result);
            served += results
                .filter(|result| !matches!(result, wire::response::Result::Error(_)))
                .count();
        }
        served == 400 && throttled() > Some(0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_watch_pauses_for_the_limit_and_goes_on() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = SecureCluster::start();
    let token = cluster.add_user("alice", "--read a/");
    let mut events = watch(&cluster.bearer(&token), &cluster.addr(NODES[0]), 'a').await;
    let throttled = limit(&cluster, "bytes", "1KiB");
    // The user sends no request, so only its stream can meet the limit.
    eventually("the stream has paused", async || {
        cluster.admin(&format!("put a/large {}", "v".repeat(100_000)));
        assert_eq!(next_key(&mut events).await, Ok("a/large".into()));
        throttled() > Some(0)
    })
    .await;
}
