//! A namespace that is over its quota.

use catena_etcd::wire::{LeaseRevokeRequest, StatusRequest};
use tonic::Code;

use super::disk::{NO_SPACE, assert_alarm, connect};
use super::{LEASE, Seen, assert_lease_lives, restart_with, rows};
use crate::etcd::locks::{lock, unlock};
use crate::etcd::port::{Port, revision, revision_of, value_of};
use crate::etcd::requests::{compact, delete, get, get_at, grant, put, watch};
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
async fn kubernetes_leases_are_renewed_beyond_the_margin_at_the_cost_of_the_oldest_history() {
    /// Together, the updates have three times the size of the margin.
    const UPDATES: usize = 120;
    const VALUE_BYTES: usize = 100_000;
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let port = Port::of(&cluster, 1).await;
    let update = |number| put(KUBERNETES_LEASE, value_of(number, VALUE_BYTES));
    let first = revision(port.once_served(update(0)).await.header);
    exceed_quota(&cluster, &port).await;
    let mut watches = port.watch(watch(KUBERNETES_LEASE, 0)).await;
    let mut previous = first;
    for number in 1..=UPDATES {
        let written = revision(port.ok(update(number)).await.header);
        let events = watches.events_until(written).await;
        assert_eq!(Vec::from_iter(events.iter().map(revision_of)), [written]);
        let old = port.ok(get_at(KUBERNETES_LEASE, previous)).await;
        assert!(old.kvs[0].value == value_of(number - 1, VALUE_BYTES));
        previous = written;
    }
    port.assert_compacted(first).await;
    assert!(rows(&cluster, "h/") * VALUE_BYTES < 5 << 20);
    assert_eq!(port.count("bulk/*").await, 100);

    // This compaction does not make the row `state` longer, so the quota admits it at once.
    let deleted = port.ok(delete("bulk/00000")).await;
    let mut request = compact(revision(deleted.header));
    request.physical = true;
    port.ok(request).await;
    assert_eq!(rows(&cluster, "h/"), 0);
    let current = port.ok(get(KUBERNETES_LEASE)).await;
    assert_eq!(current.kvs[0].mod_revision, previous);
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
    let lease = |number| format!("/registry/leases/{number:05}");
    port.once_served(put(KUBERNETES_LEASE, "")).await;
    port.fill("/registry/leases/", 100, 0).await;
    port.put("compact_rev_key", "10000000000000").await;
    exceed_quota(&cluster, &port).await;
    other.put("key", "1").await;
    assert_alarm(&cluster, 2, false).await;

    // No compaction frees the space of values that grow.
    let grow = |number| put(&lease(number), vec![1; 100_000]);
    let mut updates = 0;
    while port.call(grow(updates)).await.is_ok() {
        updates += 1;
    }
    assert!((30..50).contains(&updates), "{updates}");
    port.once_refused(grow(updates), NO_SPACE).await;
    // Updates that grow a little fill the rest of it, and renewals still pass.
    let mut bytes = 1000;
    while port.call(put(&lease(99), vec![1; bytes])).await.is_ok() {
        bytes += 1000;
    }
    for _ in 0..3 {
        port.put(&lease(0), &"2".repeat(100_000)).await;
    }
    port.put("compact_rev_key", "10000000000001").await;
    let deleted = port.ok(delete("*")).await;
    port.ok(compact(revision(deleted.header))).await;
    assert_alarm(&cluster, 1, false).await;
}
