//! A full disk, which accepts only deletions (K11).

use std::io::Write;

use catena_jepsen::live::disks::{FaultyDisk, SmallDisk, corruption};
use catena_testkit::{eventually, require, wait_until};
use tonic::Code;

use super::{Seen, assert_lease_lives, assert_writable};
use crate::etcd::port::{COMPACTED, Port, revision};
use crate::etcd::requests::{compact, delete, get, get_at, put, watch};
use crate::harness::Cluster;

/// Two log segments, the margin and the reserve.
const DISK_BYTES: u64 = 200 << 20;
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn old_rows(cluster: &Cluster) -> usize {
    let scan = ["scan", "--prefix", "etcd/default/h/", "--output", "json"];
    cluster.run(&scan).ended(0).lines().len()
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
    let mut cluster = Cluster::start(&["--nodes", "1"]);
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

    let mut foreign = std::fs::File::create(dir.join("foreign")).expect("a file");
    while foreign.write_all(&vec![1; 1 << 20]).is_ok() {}
    wait_until("the disk counts as full", || {
        cluster.run(&["put", "x", "1"]).stderr.contains("is full")
    });
    let port = restarted(&mut cluster).await;
    let code = port.once_refused(put("last", "2"), NO_SPACE).await;
    assert_eq!(code, Code::ResourceExhausted);
    port.refuses(delete("plain"), code, NO_SPACE).await;
    // Leases expire on a full disk, so their holders must be able to renew them.
    assert_lease_lives(&port).await;
    assert_eq!(port.ok(get_at("*", seen.last)).await.kvs, seen.kvs);
    seen.assert_history(&port).await;

    assert_eq!(old_rows(&cluster), 2);
    port.ok(compact(last)).await;
    assert_eq!(old_rows(&cluster), 0);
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
    assert_lease_lives(&port).await;
}
