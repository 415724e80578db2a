//! A listener beside one of release 0.4, which knows neither tombstones nor pins.

use std::process::Command;

use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::{LeaseRevokeRequest, MemberListRequest, WatchCreateRequest};
use catena_testkit::{eventually, eventually_some};
use tonic::Code;

use super::writes::under_writers;
use super::{Seen, rows};
use crate::etcd::locks::{Waiting, grant_all, lock};
use crate::etcd::port::{Port, revision};
use crate::etcd::requests::{delete, get, get_at, put, txn, watch};
use crate::harness::{Cluster, previous_release};

const MIB: usize = 1 << 20;

async fn upgraded(cluster: &mut Cluster, node: u64) -> Port {
    cluster.stop_node(node);
    cluster.upgrade(node);
    cluster.wait_healthy();
    Port::of(cluster, node).await
}

/// Waits until a listener lists members with these numbers of peer URLs.
async fn wait_peer_urls(port: &Port, expected: [usize; 2]) {
    eventually(&format!("the peer URLs number {expected:?}"), async || {
        let members = port.ok(MemberListRequest::default()).await.members;
        let counts = members.iter().map(|member| member.peer_ur_ls.len());
        counts.eq(expected)
    })
    .await;
}

#[tokio::test]
#[ignore = "needs a build of catena 0.4: run `.ci/run upgrade`"]
async fn release_0_4_shares_a_namespace_with_new_listeners_until_the_upgrade_ends() {
    let older = previous_release::binary_of("0.4");
    let flags = ["--masters", "1", "--nodes", "2", "--replicas", "2"];
    let mut cluster = Cluster::start_with_program(Command::new(older), &flags);
    cluster.wait_healthy();
    let seen = Seen::write(&Port::of(&cluster, 1).await).await;
    cluster.kill_master(1);
    cluster.upgrade_master(1);
    cluster.wait_control_plane();
    let new = upgraded(&mut cluster, 1).await;
    let old = Port::of(&cluster, 2).await;
    seen.assert_history(&new).await;

    eventually("the new member row is written", async || {
        let row = cluster.run(&["get", "etcd/default/members/1"]);
        row.text().contains("peer_url")
    })
    .await;
    wait_peer_urls(&new, [1, 0]).await;
    wait_peer_urls(&old, [0, 0]).await;

    // At level 5, this deletion would write tombstones, and the range a pin.
    new.fill_sized("large/", 3, MIB, 0).await;
    let kvs = new.ok(get("large/*")).await.kvs;
    let with_previous = WatchCreateRequest {
        prev_kv: true,
        ..watch("large/*", 0)
    };
    let mut watches = old.watch(with_previous).await;
    let (done, _) = under_writers(&old, "old/", new.ok(delete("large/*"))).await;
    let deleted = revision(done.header);
    let events = watches.events_until(deleted).await;
    let previous = events.into_iter().filter_map(|event| event.prev_kv);
    assert!(previous.eq(kvs.iter().cloned()));
    assert_eq!(old.ok(get("large/00000")).await.count, 0);
    assert_eq!(rows(&cluster, "deferred"), 0);
    assert_eq!(cluster.json(&["get", "etcd/default/revision"])["value"], "");

    // The old listener holds the other's writers back with the row `gate`.
    let deleting = async {
        let mut deleted = 0;
        for _ in 0..20 {
            deleted += old.ok(delete("new/*")).await.deleted;
        }
        deleted
    };
    let (count, written) = under_writers(&new, "new/", deleting).await;
    assert_eq!(count + new.count("new/*").await, written);

    // The head runs the old release and grants no turn, so the new listener needs the gate too.
    let deleting = async {
        for _ in 0..20 {
            new.ok(delete("old/*")).await;
        }
    };
    under_writers(&old, "old/", deleting).await;

    grant_all(&old, 1..=2).await;
    new.ok(lock("m", 1)).await;
    let waiting = Waiting::start(&new, lock("m", 2), "m/2").await;
    old.ok(LeaseRevokeRequest { id: 1 }).await;
    waiting.end().await.expect("a grant");

    old.fill_sized("huge/", 10, MIB, 0).await;
    let drop_all = txn([
        Request::RequestPut(put("dropped", "1")),
        Request::RequestDeleteRange(delete("huge/*")),
    ]);
    new.refuses(drop_all.clone(), Code::InvalidArgument, "too large")
        .await;
    let other = upgraded(&mut cluster, 2).await;
    eventually_some("the level rises", async || {
        new.call(drop_all.clone()).await.ok()
    })
    .await;
    assert_eq!(other.count("huge/*").await, 0);
    assert_eq!(rows(&cluster, "deferred"), 1);
    assert!(other.ok(get_at("large/*", deleted - 1)).await.kvs == kvs);
    seen.assert_history(&other).await;
    wait_peer_urls(&other, [1, 1]).await;
}
