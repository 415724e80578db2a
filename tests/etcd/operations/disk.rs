//! A full disk, which accepts only deletions (K11, K21).

use std::fs::File;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Expect, Options};
use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::{
    AlarmRequest, AlarmType, LeaseRevokeRequest, ResignRequest, StatusRequest, WatchCreateRequest,
};
use catena_proto::rng::Rng;
use catena_testkit::{eventually, http, wait_until};
use futures::future::join_all;
use tonic::Code;

use super::{LEASE, Seen, assert_lease_lives, assert_writable, rows};
use crate::etcd::locks::{Waiting, campaign, grant_all, lock, unlock};
use crate::etcd::port::{COMPACTED, Port, address, revision};
use crate::etcd::requests::{
    compact, delete, get, get_at, grant, put, put_leased, time_to_live, txn, watch,
};
use crate::harness::Cluster;
use crate::harness::small_disk::{DISK_BYTES, fill, on_a_small_disk};

/// More files than a new node has.
const FILES: u64 = 500;
pub(super) const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn member_version(cluster: &Cluster) -> serde_json::Value {
    cluster.json(&["get", "etcd/default/members/1"])["version"].clone()
}

/// Waits until a node's alarms are as expected, and checks that its other reports agree.
pub(super) async fn assert_alarm(cluster: &Cluster, node: u64, is_raised: bool) {
    let port = Port::of(cluster, node).await;
    let expected = Vec::from_iter(is_raised.then_some(AlarmType::Nospace));
    eventually(&format!("the alarms are {expected:?}"), async || {
        let alarms = port.ok(AlarmRequest::default()).await.alarms;
        Vec::from_iter(alarms.iter().map(|member| member.alarm())) == expected
    })
    .await;
    let errors = port.ok(StatusRequest {}).await.errors;
    assert_eq!(errors.concat().contains("alarm:NOSPACE"), is_raised);
    let probe = |path| http::get(&address(cluster, node).to_string(), path);
    let health = probe("/health");
    assert_eq!(health.status, if is_raised { 503 } else { 200 });
    assert_eq!(health.body.contains("ALARM NOSPACE"), is_raised);
    assert_eq!(
        probe("/health?serializable=true&exclude=NOSPACE").status,
        200
    );
    assert_eq!(probe("/readyz").status, 200);
}

pub(super) async fn connect(cluster: &Cluster) -> Client {
    let client = Client::connect(cluster.ready().endpoints.clone(), Options::default());
    client.await.expect("connected")
}

async fn restarted(cluster: &mut Cluster) -> Port {
    cluster.kill(1);
    cluster.restart(1);
    Port::of(cluster, 1).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_disk_serves_reads_and_compaction_frees_its_rows() {
    let Some((mut cluster, _disk)) = on_a_small_disk() else {
        return;
    };
    let port = Port::of(&cluster, 1).await;
    let seen = Seen::write(&port).await;
    let last = port.put("last", "1").await;

    assert_alarm(&cluster, 2, false).await;
    let foreign = fill(&cluster);
    // No write has failed through this listener, and its own disk has space.
    assert_alarm(&cluster, 2, true).await;
    let announced = member_version(&cluster);
    let port = restarted(&mut cluster).await;
    assert_alarm(&cluster, 1, true).await;
    wait_until("the listener stays a member", || {
        member_version(&cluster) != announced
    });
    let code = port.once_refused(put("last", "2"), NO_SPACE).await;
    assert_eq!(code, Code::ResourceExhausted);
    // Leases expire on a full disk, so their holders must be able to renew them.
    assert_lease_lives(&port).await;
    assert_eq!(port.ok(get_at("*", seen.last)).await.kvs, seen.kvs);
    seen.assert_history(&port).await;

    assert_eq!(rows(&cluster, "h/"), 2);
    port.ok(compact(last)).await;
    assert_eq!(rows(&cluster, "h/"), 0);
    port.assert_compacted(seen.first).await;
    let port = restarted(&mut cluster).await;
    port.assert_compacted(seen.first).await;
    let all = port.ok(get("*")).await;
    assert_eq!(all.kvs[1..], seen.kvs);
    let mut open = port.watch(watch("*", revision(all.header) + 1)).await;

    foreign.set_len(0).expect("truncated");
    let written = revision(port.once_served(put("last", "3")).await.header);
    // The watch gets the write, unless the compaction was put on record before.
    let response = open.next().await;
    assert!(response.events.len() == 1 || response.compact_revision > last);
    eventually("the compaction is on record", async || {
        cluster.run(&["get", "etcd/default/anchor"]).status == 0
    })
    .await;
    port.once_refused(get_at("*", last), COMPACTED).await;
    assert!(assert_writable(&port).await > written);
    assert_alarm(&cluster, 2, false).await;
    assert_lease_lives(&port).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn on_a_full_disk_keys_are_deleted_locks_are_released_and_leases_end() {
    const EXPIRED: std::ops::Range<i64> = 100..200;
    let Some((cluster, _disk)) = on_a_small_disk() else {
        return;
    };
    let (port, other) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    let seen = Seen::write(&port).await;
    grant_all(&port, EXPIRED.chain(1..=3)).await;
    for id in EXPIRED {
        port.ok(put_leased(&format!("expired/{id}"), id)).await;
    }
    port.fill("many/", 40, 0).await;
    let held = port.ok(lock("m", 1)).await.key;
    let waiting = Waiting::start(&other, lock("m", 2), "m/2").await;
    let leader = port.ok(campaign("e", 3, "")).await.leader;
    let _foreign = fill(&cluster);

    let with_previous = WatchCreateRequest {
        prev_kv: true,
        ..watch("plain", 0)
    };
    let mut watches = other.watch(with_previous).await;
    assert_eq!(port.ok(delete("plain")).await.deleted, 1);
    assert_eq!(other.count("plain").await, 0);
    let previous = watches.next().await.events[0].prev_kv.clone();
    assert_eq!(previous.expect("the deleted value").value, "4");
    // The value of `plain` cannot be moved, which must not hold back the other deletion.
    let both = ["plain", "replaced"].map(|key| Request::RequestDeleteRange(delete(key)));
    port.ok(txn(both)).await;
    assert_eq!(other.count("replaced").await, 0);
    let with_put = [
        Request::RequestDeleteRange(delete("leased")),
        Request::RequestPut(put("new", "")),
    ];
    port.refuses(txn(with_put), Code::ResourceExhausted, NO_SPACE)
        .await;

    // These conflict, so their batches end turns.
    let one = |number: usize| [&port, &other][number % 2].ok(delete(&format!("many/{number:05}")));
    let done = join_all((0..40).map(one)).await;
    assert!(done.iter().all(|response| response.deleted == 1));

    port.ok(unlock(held)).await;
    waiting.end().await.expect("a grant");
    port.ok(ResignRequest { leader }).await;
    assert_eq!(other.count("e/*").await, 0);
    port.ok(LeaseRevokeRequest { id: LEASE }).await;
    assert_eq!(other.count("leased").await, 0);
    // This is all that an expiry does.
    let client = connect(&cluster).await;
    let timers = EXPIRED.map(|id| format!("etcd/default/l/{id:016x}/timer"));
    let expiry = timers.fold(Batch::new(), Batch::delete);
    client.batch(expiry).await.expect("deleted");
    other.wait_gone("expired/*").await;
    assert_eq!(port.ok(time_to_live(EXPIRED.start)).await.ttl, -1);
    assert_eq!(other.ok(get_at("*", seen.last)).await.kvs, seen.kvs);
    assert_alarm(&cluster, 2, true).await;
}

/// Returns the keys of a batch of markers. They have 100 KB, and do not compress.
fn marker_keys(number: u64) -> impl Iterator<Item = Vec<u8>> {
    let mut rng = Rng::new(number);
    (0..100).map(move |_| (0..1000).map(|_| rng.below(256) as u8).collect())
}

fn markers(number: u64) -> Batch {
    let declared = Batch::new().expect("flag", Expect::Absent).delete("flag");
    marker_keys(number).fold(declared, |batch, key| batch.put(key, ""))
}

/// Writes batches of markers from number `first` on. Returns the number of the one that is refused.
async fn spend_reserve(client: &Client, first: u64) -> u64 {
    for number in first..DISK_BYTES / 100_000 {
        if let Err(error) = client.batch(markers(number)).await {
            assert!(error.to_string().contains("is full"), "{error}");
            return number;
        }
    }
    panic!("the markers exceed the disk");
}

async fn delete_markers(client: &Client, batches: u64) {
    for number in 0..batches {
        let deletes = marker_keys(number).fold(Batch::new(), Batch::delete);
        client.batch(deletes).await.expect("deleted");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn markers_are_bounded_by_the_disk_also_after_a_restart() {
    let Some((mut cluster, _disk)) = on_a_small_disk() else {
        return;
    };
    let client = connect(&cluster).await;
    let _foreign = fill(&cluster);
    let reserve = cluster.node(1).dir.join("reserve").metadata();
    let reserve_bytes = reserve.expect("a reserve").len();
    let mut batches = spend_reserve(&client, 0).await;
    assert!(batches > 0);
    // The room must not return with each restart.
    for _ in 0..4 {
        let port = restarted(&mut cluster).await;
        port.once_served(get("key")).await;
        batches = spend_reserve(&client, batches).await;
    }
    // Their tombstones need as much space again.
    assert!(batches * 100_000 < reserve_bytes / 2, "{batches} batches");

    // The node has kept the space that it needs to flush and compact these deletes.
    delete_markers(&client, batches).await;
    eventually("there is room for markers again", async || {
        client.batch(markers(batches)).await.is_ok()
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_large_batch_of_markers_is_refused_and_a_large_lease_ends_in_parts() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let Some((cluster, _disk)) = on_a_small_disk() else {
        return;
    };
    let (client, port) = (connect(&cluster).await, Port::of(&cluster, 1).await);
    port.once_served(grant(LEASE, 600)).await;
    // These keys compress well, so they need far less room than their records.
    port.fill_sized(&"k".repeat(1000), 6000, 10, LEASE).await;
    let _foreign = fill(&cluster);
    eventually("the keys are flushed, and markers have room", async || {
        client.batch(markers(70)).await.is_ok()
    })
    .await;
    let large = (1..70).flat_map(marker_keys);
    let large = large.fold(markers(0), |batch, key| batch.put(key, ""));
    let refusal = client.batch(large).await.expect_err("it has 7 MB");
    assert!(refusal.to_string().contains("is full"), "{refusal}");

    let _ = port.call(LeaseRevokeRequest { id: LEASE }).await;
    eventually("keys of the lease are deleted", async || {
        port.count("k*").await < 6000
    })
    .await;
}

/// This is the way out that etcd's manual describes.
#[tokio::test]
#[ignore = "slow"]
async fn a_deletion_and_a_compaction_at_its_revision_free_a_full_disk() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    const KEYS: usize = 2500;
    let Some((cluster, _disk)) = on_a_small_disk() else {
        return;
    };
    let (port, other) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    port.put("kept", "1").await;
    // The tombstones of each group have 5 MB.
    let prefix = "long".repeat(990);
    let groups = ["a", "b"].map(|group| format!("{group}{prefix}"));
    for group in &groups {
        port.fill_sized(group, KEYS / 2, 10, 0).await;
    }
    let _foreign = fill(&cluster);

    // There may be no room for markers until the keys are flushed.
    let first = port.once_served(delete("a*")).await;
    assert_eq!(first.deleted, KEYS as i64 / 2);
    let client = connect(&cluster).await;
    let mut markers = 0;
    // Rows need less space in a table than in the memtable, so a flush returns some room.
    loop {
        let spent_at = spend_reserve(&client, markers).await;
        wait_until("they are flushed", || {
            cluster.gauge(1, "catena_memtable_bytes") < 50_000.0
        });
        // The node measures its disk five times a second.
        tokio::time::sleep(Duration::from_secs(1)).await;
        markers = spend_reserve(&client, spent_at).await;
        if markers == spent_at {
            break;
        }
    }
    port.refuses(delete("b*"), Code::ResourceExhausted, NO_SPACE)
        .await;
    port.ok(compact(revision(first.header))).await;
    assert_eq!((rows(&cluster, "k/a"), rows(&cluster, "h/")), (0, 0));
    delete_markers(&client, markers).await;
    let second = other.once_served(delete("b*")).await;
    // The reserve may have shrunk with the state, so that the disk is no longer full.
    let _foreign = fill(&cluster);
    if let Err((_, error)) = other.call(compact(revision(second.header))).await {
        // K11: a listener has used that space to record the first compaction, at a new revision.
        assert!(error.contains(COMPACTED), "{error}");
        cluster.run(&["get", "etcd/default/anchor"]).ended(0);
        eventually("the history is purged", async || rows(&cluster, "h/") == 0).await;
    }
    assert_eq!((rows(&cluster, "k/"), rows(&cluster, "h/")), (1, 0));
    for port in [port, other] {
        assert_eq!(port.ok(get("*")).await.kvs[0].key, "kept");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_log_raises_the_alarm() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let Some((cluster, disk)) = on_a_small_disk() else {
        return;
    };
    let port = Port::of(&cluster, 2).await;
    port.once_served(put("key", "1")).await;
    let client = connect(&cluster).await;
    let (value, ttl) = (Bytes::from(vec![1; 8 << 10]), Duration::from_secs(3600));
    client.put("lock", value.clone()).await.expect("written");
    // Without a new file, the node cannot flush, and so cannot trim its log. Renewals fill that.
    disk.limit_files(FILES).expect("limited");
    let dir = &cluster.node(1).dir;
    let renewal = Batch::new().expect("lock", Expect::Value(value.clone()));
    let renewal = renewal.put_with_ttl("lock", value, ttl);
    eventually("the log is full", async || {
        let create = |number| File::create(dir.join(format!("foreign-{number}")));
        assert!((0..FILES).map(create).any(|file| file.is_err()));
        let renewed = join_all((0..512).map(|_| client.batch(renewal.clone()))).await;
        let mut errors = renewed.iter().filter_map(|result| result.as_ref().err());
        errors.any(|error| error.to_string().contains("its log has no room"))
    })
    .await;
    // This listener has not probed before.
    assert_alarm(&cluster, 2, true).await;
    port.once_refused(put("key", "2"), NO_SPACE).await;

    disk.limit_files(2 * FILES).expect("raised");
    assert_alarm(&cluster, 2, false).await;
    port.once_served(put("key", "3")).await;
}
