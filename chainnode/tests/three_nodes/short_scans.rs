//! Scans on a pipe.

use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use catena_chainnode::engine::EngineKind;
use catena_proto::call::{CallBody, CallResponse, Header, ScanCall};
use catena_proto::config::KeyRange;
use catena_proto::errors::Reason;
use catena_proto::limits::SCANS_PER_NODE_MAX;
use catena_proto::op::WriteOp;
use catena_testkit::eventually_some;

use crate::nodes::Nodes;
use crate::nodes::pipe::{Pipe, write};

pub(crate) fn scan_from(start: &str, limit: u64) -> ScanCall {
    ScanCall {
        header: Header::default(),
        range: KeyRange {
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: None,
        },
        limit: Some(limit),
        reverse: false,
        stale: None,
        keys_only: false,
        one_moment: false,
    }
}

async fn rows(pipe: &mut Pipe, scan: ScanCall) -> Result<Vec<(Bytes, Bytes)>, Reason> {
    match pipe.call(vec![CallBody::Scan(scan.into())]).await.remove(0) {
        CallResponse::Page(page) => {
            let rows = page.rows.into_iter();
            Ok(rows.map(|row| (row.key, row.row.value)).collect())
        }
        CallResponse::Refused(refusal) => Err(refusal.reason),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_scan_merges_the_engine_with_recent_writes() {
    let cluster = Nodes::serving(EngineKind::Fjall).await;
    let (mut head, mut tail) = (cluster.pipe(1).await, cluster.pipe(3).await);
    let mut model = BTreeMap::new();
    let key = |number: usize| format!("k{number:02}");
    head.put("k00", "").await;
    let value = Bytes::from_static(b"old");
    let keys = Vec::from_iter((0..40).step_by(2).map(key));
    let put = |key: &String| {
        write(
            key,
            WriteOp::Put {
                value: value.clone(),
            },
        )
    };
    head.call(keys.iter().map(put).collect()).await;
    model.extend(
        keys.into_iter()
            .map(|key| (Bytes::from(key), value.clone())),
    );
    // The overlay keeps a record until a later batch is applied.
    for _ in 0..2 {
        let version = head.put("k00", "old").await.version().expect("a version");
        cluster
            .until_replicas(|replica| replica.applied_seq >= version.get())
            .await;
    }
    for (number, new) in [
        (5, Some("new")),
        (8, Some("new")),
        (10, None),
        (12, None),
        (39, Some("")),
    ] {
        if let Some(new) = new {
            head.put(&key(number), new).await;
            model.insert(key(number).into(), new.into());
        } else {
            head.write(&key(number), WriteOp::Delete).await;
            model.remove(key(number).as_bytes());
        }
        for (start, limit, reverse) in [(4, 2, false), (8, 3, false), (30, 9, false), (0, 15, true)]
        {
            let mut scan = scan_from(&key(start), limit);
            scan.reverse = reverse;
            let mut expected = Vec::from_iter(model.clone().split_off(&scan.range.start));
            if reverse {
                expected.reverse();
            }
            expected.truncate(limit as usize);
            assert_eq!(
                rows(&mut tail, scan).await,
                Ok(expected),
                "{number}, {start}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_scan_waits_for_a_write_among_its_rows_and_for_no_other() {
    let mut cluster = Nodes::serving(EngineKind::Memory).await;
    let (mut short, mut long) = (cluster.pipe(1).await, cluster.pipe(1).await);
    let row = |key: &str, value: &str| (key.to_owned().into(), value.to_owned().into());
    // On a slow machine, the head's lease may end before the scans.
    for _ in 0..20 {
        let mut writer = cluster.pipe(1).await;
        for key in ["a", "b", "c"] {
            writer.put(key, "old").await;
        }
        // After a restart of the tail, writes commit before the head has a lease again.
        cluster
            .until_replicas(|replica| replica.serving_reads)
            .await;
        let last = cluster.replica(1).await.expect("a status").last_seq;
        // The first poll stops the tail's replica. The rest of a shutdown can outlast a lease.
        let mut stopped = pin!(cluster.running[2].take().expect("the tail").shutdown());
        assert!(futures::poll!(&mut stopped).is_pending());
        let write = tokio::spawn(async move { writer.put("b", "new").await });
        cluster.until_replica(1, |head| head.last_seq > last).await;
        let before_the_commit = async {
            let scanned = rows(&mut short, scan_from("", 1)).await;
            let head = cluster.replica(1).await.expect("a status");
            assert_eq!(head.commit_seq, last, "the write is still pending");
            stopped.await;
            cluster.start(3).await;
            scanned
        };
        let scans = tokio::join!(rows(&mut long, scan_from("", 2)), before_the_commit);
        write.await.expect("the write commits");
        if scans.0 != Err(Reason::NotReady) {
            assert_eq!(scans.0, Ok(vec![row("a", "old"), row("b", "new")]));
        }
        if scans.1 != Err(Reason::NotReady) {
            return assert_eq!(scans.1, Ok(vec![row("a", "old")]));
        }
    }
    panic!("every scan was refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipe_refuses_the_scans_that_are_not_short_or_too_many() {
    let cluster = Nodes::serving(EngineKind::Memory).await;
    let mut head = cluster.pipe(1).await;
    for key in ["a", "b", "c"] {
        head.put(key, &"x".repeat(50_000)).await;
    }
    let mut count = async |scan| rows(&mut head, scan).await.map(|rows| rows.len());
    assert_eq!(count(scan_from("", 2)).await, Ok(2));
    assert_eq!(count(scan_from("", 3)).await, Err(Reason::UseUnary));
    let mut keys = scan_from("", 1000);
    keys.keys_only = true;
    assert_eq!(count(keys).await, Ok(3));
    for limit in [0, 1001] {
        assert_eq!(count(scan_from("", limit)).await, Err(Reason::Invalid));
    }
    let mut inverted = scan_from("c", 1);
    inverted.range.end = Some("a".into());
    assert_eq!(count(inverted).await, Ok(0));

    let scan = CallBody::Scan(scan_from("d", 1).into());
    let responses = head.call(vec![scan; SCANS_PER_NODE_MAX + 1]).await;
    let (last, admitted) = responses.split_last().expect("responses");
    let is_page = |response| matches!(response, &CallResponse::Page(_));
    assert!(admitted.iter().all(is_page));
    assert!(matches!(last, CallResponse::Refused(refusal) if refusal.reason == Reason::Overloaded));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_short_scan_needs_a_lease_unless_it_is_stale() {
    let mut cluster = Nodes::serving(EngineKind::Memory).await;
    cluster.pipe(1).await.put("a", "1").await;
    let mut tail = cluster.pipe(3).await;
    cluster.stop(1).await;
    eventually_some("the lease ends", async || {
        let scanned = rows(&mut tail, scan_from("", 1)).await;
        (scanned == Err(Reason::NotReady)).then_some(())
    })
    .await;
    let mut stale = scan_from("", 1);
    stale.stale = Some(Default::default());
    let expected = vec![("a".into(), "1".into())];
    assert_eq!(rows(&mut tail, stale).await, Ok(expected));
}
