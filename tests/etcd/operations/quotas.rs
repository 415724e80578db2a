//! A namespace that is over its quota.

use catena_etcd::internal::wire::{LeaseRevokeRequest, StatusRequest};
use tonic::Code;

use super::disk::{NO_SPACE, assert_alarm, connect};
use super::{LEASE, Seen, assert_lease_lives, restart_with};
use crate::etcd::locks::{lock, unlock};
use crate::etcd::port::{Port, revision};
use crate::etcd::requests::{compact, delete, grant, put};
use crate::harness::Cluster;

const KUBERNETES_LEASE: &str = "/registry/leases/kube-system/kube-scheduler";

/// Fills the namespace of the first listener, and gives it a quota of half that size.
async fn exceed_quota(cluster: &Cluster, port: &Port) {
    port.fill_sized("bulk/", 100, 20_000, 0).await;
    cluster.set_quota("etcd/default/ --bytes 1MiB");
    assert_alarm(cluster, 1, true).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_namespace_keeps_its_locks_and_a_compaction_frees_it() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let port = Port::of(&cluster, 1).await;
    Seen::write(&port).await;
    let object = "o".repeat(600);
    port.put(KUBERNETES_LEASE, &object).await;
    port.put("compact_rev_key", "1").await;
    let held = port.ok(lock("m", LEASE)).await.key;
    exceed_quota(&cluster, &port).await;
    let errors = port.ok(StatusRequest {}).await.errors;
    assert!(errors.concat().contains("\"etcd/default/\""), "{errors:?}");

    for key in ["plain", "/registry/leases/new"] {
        port.refuses(put(key, "1"), Code::ResourceExhausted, NO_SPACE)
            .await;
    }
    port.refuses(grant(1, 60), Code::ResourceExhausted, NO_SPACE)
        .await;
    port.put(KUBERNETES_LEASE, &object).await;
    port.put("compact_rev_key", "2").await;
    port.ok(unlock(held)).await;
    assert_lease_lives(&port).await;
    port.ok(LeaseRevokeRequest { id: LEASE }).await;

    let client = connect(&cluster).await;
    let anchor = async || {
        client
            .get("etcd/default/anchor")
            .await
            .expect("read")
            .map(|row| row.version)
    };
    let before = anchor().await;
    let deleted = port.ok(delete("bulk/*")).await;
    port.ok(compact(revision(deleted.header))).await;
    // K11: the compaction is on record, so no client has to list again.
    assert_eq!(anchor().await, before);
    port.once_served(put("plain", "1")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_margin_of_a_full_namespace_is_bounded_and_no_other_has_the_alarm() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--masters", "1"]);
    restart_with(&mut cluster, 2, &[("CATENA_ETCD_NAMESPACE", "other")]);
    let (port, other) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    let update = put(KUBERNETES_LEASE, vec![1; 7000]);
    port.once_served(update.clone()).await;
    port.put("compact_rev_key", "10000000000000").await;
    exceed_quota(&cluster, &port).await;
    other.put("key", "1").await;
    assert_alarm(&cluster, 2, false).await;

    let mut updates = 0;
    while port.call(update.clone()).await.is_ok() {
        updates += 1;
        assert!(updates < 2000, "the margin has no bound");
    }
    port.once_refused(update, NO_SPACE).await;
    port.put("compact_rev_key", "10000000000001").await;
    let deleted = port.ok(delete("bulk/*")).await;
    port.ok(compact(revision(deleted.header))).await;
    assert_alarm(&cluster, 1, false).await;
}
