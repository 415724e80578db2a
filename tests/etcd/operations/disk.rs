//! A full disk, which accepts only deletions (K11).

use std::io::Write;

use catena_etcd::internal::wire::{AlarmRequest, AlarmType, StatusRequest};
use catena_jepsen::live::disks::{FaultyDisk, SmallDisk, corruption};
use catena_testkit::{eventually, http, require, wait_until};
use tonic::Code;

use super::{Seen, assert_lease_lives, assert_writable, rows};
use crate::etcd::port::{COMPACTED, Port, address, revision};
use crate::etcd::requests::{compact, delete, get, get_at, put, watch};
use crate::harness::Cluster;

/// Two log segments, the margin and the reserve.
const DISK_BYTES: u64 = 200 << 20;
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn member_version(cluster: &Cluster) -> serde_json::Value {
    cluster.json(&["get", "etcd/default/members/1"])["version"].clone()
}

/// Waits until a node's alarms are as expected, and checks that its other reports agree.
async fn assert_alarm(cluster: &Cluster, node: u64, is_raised: bool) {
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

async fn restarted(cluster: &mut Cluster) -> Port {
    cluster.kill(1);
    cluster.restart(1);
    Port::of(cluster, 1).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_disk_serves_reads_and_compaction_frees_its_rows() {
    if let Err(error) = FaultyDisk::available() {
        return require::skip("fuse", &error);
    }
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1"]);
    assert_eq!(cluster.with_role(1, "solo"), 1);
    cluster.kill(1);
    let dir = cluster.node(1).dir.clone();
    let kept = tempfile::tempdir().expect("a temporary directory");
    corruption::copy(&dir, kept.path()).expect("copied");
    let _disk = SmallDisk::mount(&dir, DISK_BYTES).expect("mounted");
    corruption::copy(kept.path(), &dir).expect("copied back");
    cluster.restart(1);
    let port = Port::of(&cluster, 1).await;
    wait_until("the log has a spare", || dir.join("log/spare").exists());
    let seen = Seen::write(&port).await;
    let last = port.put("last", "1").await;

    assert_alarm(&cluster, 2, false).await;
    let mut foreign = std::fs::File::create(dir.join("foreign")).expect("a file");
    while foreign.write_all(&vec![1; 1 << 20]).is_ok() {}
    wait_until("the disk counts as full", || {
        cluster.run(&["put", "x", "1"]).stderr.contains("is full")
    });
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
    port.refuses(delete("plain"), code, NO_SPACE).await;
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
