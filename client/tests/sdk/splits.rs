//! Sessions and retries across a split, at moments that a real cluster hits only by chance.

#![allow(clippy::disallowed_methods, reason = "tests of the runtime")]

use catena_client::{Options, ShardId};
use catena_proto::errors::{Reason, Refusal};
use catena_testkit::eventually;

use crate::fake::{Cluster, Fault};

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_response_was_lost_before_a_split_runs_once() {
    let cluster = Cluster::start(1, &[]);
    let client = cluster.client(Options::default()).await;
    client.put("a", "").await.expect("a session opens");
    let not_ready = Refusal::new(Reason::NotReady, "on purpose");
    cluster.world().node(1).script.push_back(Fault::Break);
    cluster.world().node(1).default_fault = Some(Fault::Refuse(not_ready));
    let split = async {
        let has_run = async || cluster.world().data.contains_key(&b"z"[..]);
        eventually("the first attempt runs", has_run).await;
        cluster.world().split("m");
        cluster.world().node(1).default_fault = None;
    };
    let (counter, ()) = tokio::join!(client.increment("z", 1), split);
    let counter = counter.expect("the retry succeeds");
    assert_eq!((counter.value, counter.shard.get()), (1, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_opens_during_a_split_stays_with_its_shard() {
    let cluster = Cluster::start(1, &[]);
    let client = cluster.client(Options::default()).await;
    let child = cluster.world().split("m");
    let moved = Fault::Refuse(cluster.world().wrong_chain(child));
    cluster.world().node(1).script.push_back(moved);
    for key in ["z", "a", "z"] {
        client.put(key, "").await.expect("the write succeeds");
    }
    assert_eq!(cluster.world().opened_in, [1, 2].map(ShardId::new));
}
