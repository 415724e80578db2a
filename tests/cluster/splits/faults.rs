//! Splits with dead masters, crashes, and nodes that miss them.

use catena_proto::wire;
use catena_testkit::wait_until;

use super::watches::{Counts, follow_plainly, watch_plainly};
use super::{connect, grpc, increment, open_session, spare, split, split_with, start};
use crate::harness::Cluster;
use crate::harness::contents::Contents;
use crate::harness::load::Load;

/// Acknowledged writes to wait for, per writer, before and after each step.
const PROGRESS_WRITES: u64 = 10;

fn restart_all(cluster: &mut Cluster) {
    cluster.kill_all();
    for node in cluster.node_ids() {
        cluster.restart(node);
    }
}

/// Returns the number of chains in a node's routes.
async fn chains_known(cluster: &Cluster, node: u64) -> usize {
    let mut kv = grpc(cluster, node).await;
    let routes = kv.routes(wire::RoutesRequest::default()).await;
    routes.unwrap().into_inner().chains.len()
}

#[test]
#[ignore = "slow"]
fn both_halves_serve_without_masters_through_a_node_that_missed_the_split() {
    let (mut cluster, runtime) = start(4);
    let (outside, head) = (spare(&cluster), cluster.with_role(1, "head"));
    let members = cluster
        .node_ids()
        .into_iter()
        .filter(|node| *node != outside);
    let endpoints: Vec<_> = members
        .map(|node| cluster.node(node).addr.clone())
        .collect();
    let load = Load::start_with_long_timeout(&endpoints);
    load.wait_progress(PROGRESS_WRITES);
    cluster.kill(outside);
    split_with(&cluster, 1, "load/list/5", &["--no-wait"]);
    wait_until("one node knows of the split", || {
        runtime.block_on(chains_known(&cluster, head)) == 2
    });
    cluster.kill_master(1);
    load.wait_progress(PROGRESS_WRITES);
    let store = cluster.ready().snapshot_store.strip_prefix("file://");
    std::fs::remove_dir_all(store.unwrap()).unwrap();
    restart_all(&mut cluster);
    load.wait_progress(PROGRESS_WRITES);
    load.stop().check(&endpoints);

    cluster.wait_listening(outside);
    runtime.block_on(async {
        assert_eq!(chains_known(&cluster, outside).await, 1);
        let client = connect(&cluster, outside).await;
        assert_eq!(client.put("z", "").await.unwrap().shard.get(), 2);
        let mut kv = grpc(&cluster, outside).await;
        let mut messages = watch_plainly(&mut kv).await;
        messages.message().await.unwrap();
        let session = open_session(&mut kv, "w/n").await;
        for _retry in 0..2 {
            assert_eq!(increment(&mut kv, "w/n", session).await, (1, 2));
        }
        let end = Counts([("w/n".to_owned(), 1)].into());
        follow_plainly(messages, Counts::default(), end).await;
        let everything = wire::DeleteRangeRequest {
            every_key: true,
            ..Default::default()
        };
        assert!(kv.delete_range(everything).await.unwrap().get_ref().deleted > 2);
        assert_eq!(client.get("z").await.unwrap(), None);
    });
}

#[test]
#[ignore = "slow"]
fn a_split_survives_a_crash_of_all_nodes_and_reaches_a_node_that_was_down() {
    let (mut cluster, _runtime) = start(3);
    let contents = Contents::write(&cluster, "rows/", 40);
    let load = Load::start_with_long_timeout(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    split_with(&cluster, 1, "load/list/5", &["--no-wait"]);
    restart_all(&mut cluster);
    load.wait_progress(PROGRESS_WRITES);
    cluster.wait_healthy();

    let absent = cluster.with_role(2, "tail");
    cluster.stop_node(absent);
    // The masters accept the split once the shorter chain is in sync.
    wait_until("the shard can be split", || {
        let dry_run = ["chain", "split", "2", "--at", "rows/000020", "--dry-run"];
        cluster.run(&dry_run).status == 0
    });
    split(&cluster, 2, "rows/000020");
    load.wait_progress(PROGRESS_WRITES);
    cluster.restart(absent);
    cluster.wait_healthy();
    load.wait_progress(PROGRESS_WRITES);
    load.finish();
    contents.check(&cluster);
}
