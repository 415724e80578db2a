//! The bounds of a namespace, and other clients within them.

use catena_etcd::wire::MemberListRequest;
use tonic::Code;

use super::{Seen, assert_writable, restart_with};
use crate::etcd::port::{COMPACTED, Port, address};
use crate::etcd::requests::{get, get_at, put, watch};
use crate::harness::Cluster;
use crate::security::client::Credentials;

#[tokio::test]
#[ignore = "slow"]
async fn a_divided_namespace_is_refused_and_another_name_is_served() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--split-keys", "etcd/default/k/m"]);
    let port = Port::at(address(&cluster, 1), &Credentials::default());
    let why = "`etcd/default/` are divided between the shards 1 and 2: set `etcd_namespace`";
    let code = port.once_refused(put("a", "1"), why).await;
    assert_eq!(code, Code::FailedPrecondition);
    assert_eq!(cluster.run(&["scan"]).ended(0).text(), "");

    restart_with(&mut cluster, 1, &[("CATENA_ETCD_NAMESPACE", "other")]);
    assert_writable(&Port::of(&cluster, 1).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_second_namespace_has_its_own_keys_members_and_history() {
    let mut cluster = Cluster::start(&["--nodes", "2"]);
    let variables = [
        ("CATENA_ETCD_NAMESPACE", "default2"),
        ("CATENA_ETCD_HISTORY", "1s"),
    ];
    restart_with(&mut cluster, 2, &variables);
    cluster.wait_healthy();
    let (first, second) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    let seen = Seen::write(&first).await;
    assert_eq!(second.count("*").await, 0);
    let aging = Seen::write(&second).await;
    let mut ids = Vec::new();
    for (node, port) in [(1, &first), (2, &second)] {
        let list = port.ok(MemberListRequest::default()).await;
        assert_eq!(
            Vec::from_iter(list.members.iter().map(|member| member.id)),
            [node]
        );
        ids.push(list.header.expect("a header").cluster_id);
    }
    assert_ne!(ids[0], ids[1]);

    let before_last = get_at("*", aging.last - 1);
    second.once_refused(before_last, COMPACTED).await;
    assert_eq!(second.ok(get_at("*", aging.last)).await.kvs, aging.kvs);
    assert_eq!(first.ok(get("*")).await.kvs, seen.kvs);
    seen.assert_history(&first).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_foreign_write_ends_all_watches_and_a_foreign_row_is_named() {
    let cluster = Cluster::start(&["--nodes", "2"]);
    let (first, second) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    let seen = Seen::write(&first).await;
    let mut open = second.watch(watch("*", 0)).await;
    cluster.json(&["put", "etcd/default/k/plain", "text"]);
    open.assert_interrupted().await;
    for port in [&first, &second] {
        let why = "the row `etcd/default/k/plain` was not written by this release's etcd listener";
        let code = port.once_refused(get("*"), why).await;
        assert_eq!(code, Code::FailedPrecondition);
    }

    cluster.json(&["del", "etcd/default/k/plain"]);
    let mut kvs = seen.kvs.clone();
    kvs.retain(|kv| kv.key != "plain");
    for port in [&first, &second] {
        assert_eq!(port.once_served(get("*")).await.kvs, kvs);
        port.assert_compacted(seen.last).await;
    }
    assert_writable(&first).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn no_key_outlives_a_missing_lease_and_no_watch_a_deleted_namespace() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&cluster, 1).await;
    Seen::write(&port).await;
    // What a backup puts back for a key whose lease has ended: version 1, lease 9.
    cluster.json(&["put", "etcd/default/k/orphan", "\x10\x01\x18\x09"]);
    port.once_refused(get_at("*", 2), COMPACTED).await;
    port.wait_gone("orphan").await;
    assert_eq!(port.count("leased").await, 1);

    let last = port.put("k", "1").await;
    cluster
        .run(&["del", "--prefix", "etcd/default/", "--yes"])
        .ended(0);
    port.wait_gone("*").await;
    let mut resumed = port.watch(watch("*", last + 1)).await;
    port.put("k", "2").await;
    assert!(resumed.next().await.compact_revision > last);
}
