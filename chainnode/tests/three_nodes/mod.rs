//! Tests of a three-node chain through its client and peer interfaces, with real sockets and
//! directories.
#![allow(
    clippy::disallowed_methods,
    reason = "these tests run real nodes: threads, files, sockets, time-outs"
)]

mod costs;
mod direct_gets;
mod idle_log;
mod short_scans;

use catena_chainnode::engine::EngineKind;
use catena_proto::call::CallResponse;
use catena_proto::codec::{Frame, FrameCodec, PIPE_PATH};
use catena_proto::conversion::frames::Responses;
use catena_proto::op::{Outcome, WriteOp};
use catena_proto::wire;
use catena_testkit::{eventually_some, http};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::nodes::pipe::{channel, get, write};
use crate::nodes::{CLUSTER, Nodes, SHARD};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn write_is_readable_on_every_member_and_survives_restarts() {
    for engine in [EngineKind::Fjall, EngineKind::Memory] {
        let mut cluster = Nodes::serving(engine).await;
        let mut head = cluster.pipe(1).await;
        head.put("a", "1").await;
        let one = head.write("n", WriteOp::Incr { by: 41 }).await;
        assert!(
            matches!(one, Outcome::Incremented { value: 41, .. }),
            "{one:?}"
        );
        assert_eq!(
            cluster.read_everywhere("a").await,
            vec![Some("1".to_owned()); 3]
        );
        assert_eq!(cluster.read_everywhere("nothing").await, vec![None; 3]);

        for n in 1..=3 {
            cluster.stop(n).await;
            cluster.start(n).await;
            cluster.until_replicas(|r| r.serving_reads).await;
            let mut head = cluster.pipe(1).await;
            head.put("a", &format!("after {n}")).await;
            head.write("n", WriteOp::Incr { by: 1 }).await;
            let expected = vec![Some(format!("after {n}")); 3];
            assert_eq!(cluster.read_everywhere("a").await, expected, "{engine}");
        }

        for n in 1..=3 {
            cluster.stop(n).await;
        }
        for n in [2, 3, 1] {
            cluster.start(n).await;
        }
        cluster.until_replicas(|r| r.serving_reads).await;
        assert_eq!(
            cluster.read_everywhere("a").await,
            vec![Some("after 3".to_owned()); 3]
        );
        assert_eq!(
            cluster.read_everywhere("n").await,
            vec![Some("44".to_owned()); 3]
        );
    }
}

/// Returns each member's number of fsyncs of more than two groups.
fn shared_fsyncs(cluster: &Nodes) -> [u64; 3] {
    [1, 2, 3].map(|n| {
        let page = http::get(&cluster.http(n).to_string(), "/metrics").body;
        let up_to = |groups: &str| -> u64 {
            let name = format!("catena_log_sync_groups_bucket{{le={groups:?}}} ");
            let count = page.lines().find_map(|line| line.strip_prefix(&name));
            count.expect("a bucket").parse().expect("a count")
        };
        up_to("+Inf") - up_to("2.0")
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_of_a_frame_gets_its_own_response() {
    let cluster = Nodes::serving(EngineKind::Memory).await;
    let mut head = cluster.pipe(1).await;
    let mut bodies = Vec::new();
    for i in 0..1000 {
        let value = format!("{i}").into();
        bodies.push(write(&format!("k{i:04}"), WriteOp::Put { value }));
    }
    // Each increment within one frame sees the previous one.
    bodies.extend((0..10).map(|_| write("n", WriteOp::Incr { by: 1 })));
    bodies.push(write("k0000", WriteOp::Incr { by: 1 }));
    let fsyncs_before = shared_fsyncs(&cluster);
    let responses = head.call(bodies).await;
    assert!(
        responses
            .iter()
            .all(|a| matches!(a, CallResponse::Outcome(_))),
        "{responses:?}"
    );
    let counted = |a: &CallResponse| {
        matches!(
            a,
            CallResponse::Outcome(Outcome::Incremented { value: 10, .. })
        )
    };
    assert_eq!(responses.iter().filter(|a| counted(a)).count(), 1);
    // The writes take four steps, whose groups share one fsync at each member.
    assert_eq!(
        shared_fsyncs(&cluster),
        fsyncs_before.map(|count| count + 1)
    );

    let mut tail = cluster.pipe(3).await;
    let reads: Vec<_> = (0..1000).map(|i| get(&format!("k{i:04}"))).collect();
    for (i, response) in tail.call(reads).await.into_iter().enumerate() {
        let expected = if i == 0 { 1 } else { i };
        let found = matches!(&response, CallResponse::Row { row, .. } if row.value == format!("{expected}"));
        assert!(found, "{i}: {response:?}");
    }
    let refused = tail
        .call(vec![write("x", WriteOp::Delete), get("k0001")])
        .await;
    assert!(matches!(&refused[0], CallResponse::Refused(r) if !r.indefinite && r.chain.is_some()));
    assert!(matches!(refused[1], CallResponse::Row { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn any_node_serves_unary_calls_and_scan_returns_each_row_once() {
    let cluster = Nodes::serving(EngineKind::Fjall).await;
    let channel = channel(cluster.addr(3)).await.expect("connected");
    let mut tail = wire::kv_client::KvClient::new(channel);
    for i in 0..300 {
        let put = wire::PutRequest {
            key: format!("k{i:03}").into(),
            value: vec![b'v'; 8000].into(),
            ..Default::default()
        };
        let done = tail
            .put(put)
            .await
            .expect("forwarded to the head")
            .into_inner();
        assert_eq!(
            done.outcome.expect("an outcome").kind(),
            wire::OutcomeKind::Written
        );
    }
    // Deletes in the overlay can empty a page of the engine. The scan must continue past it.
    for i in 0..290 {
        let delete = wire::DeleteRequest {
            key: format!("k{i:03}").into(),
            ..Default::default()
        };
        tail.delete(delete).await.expect("deleted");
    }
    for (reverse, first) in [(false, "k290"), (true, "k299")] {
        let scan = wire::ScanRequest {
            reverse,
            ..Default::default()
        };
        let mut pages = tail.scan(scan).await.expect("a scan").into_inner();
        let mut keys = Vec::new();
        while let Some(page) = pages.message().await.expect("a page") {
            keys.extend(
                page.rows
                    .into_iter()
                    .map(|r| String::from_utf8_lossy(&r.key).into_owned()),
            );
        }
        assert_eq!((keys.len(), keys[0].as_str()), (10, first));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_endpoints_report_liveness_readiness_and_metrics() {
    let cluster = Nodes::serving(EngineKind::Memory).await;
    let page = |path: &str| http::get(&cluster.http(1).to_string(), path);
    assert_eq!(page("/livez").status, 200);
    assert_eq!(page("/readyz").status, 200);
    let metrics = page("/metrics").body;
    assert!(
        metrics.contains("catena_replica_epoch{shard=\"1\"} 2"),
        "{metrics}"
    );
    eventually_some("a sync is counted", async || {
        let text = page("/metrics").body;
        text.lines()
            .find_map(|l| l.strip_prefix("catena_log_sync_seconds_count "))
            .and_then(|n| n.parse::<u64>().ok())
            .filter(|n| *n > 0)
    })
    .await;
}

/// Returns the first page of a scan. Retries, because on a busy machine a lease may briefly expire.
async fn first_page(channel: tonic::transport::Channel) -> Option<wire::ScanResponse> {
    let mut scanner = wire::kv_client::KvClient::new(channel);
    for _ in 0..1000 {
        let response = match scanner.scan(wire::ScanRequest::default()).await {
            Ok(pages) => pages.into_inner().message().await,
            Err(refused) => Err(refused),
        };
        match response {
            Ok(page) => return page,
            Err(refused) if refused.code() == tonic::Code::Unavailable => {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            Err(other) => panic!("a scan: {other}"),
        }
    }
    panic!("a scan was refused again and again");
}

/// Building a refusal locks the replica to read its chain config. Doing so with that lock already
/// held would deadlock as soon as the driver waits for the write lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn refused_scans_do_not_deadlock_the_node() {
    let mut cluster = Nodes::serving(EngineKind::Memory).await;
    // Without its peers the head loses its lease, while its lease rounds continue.
    cluster.stop(2).await;
    cluster.stop(3).await;
    cluster.until_replica(1, |r| !r.serving_reads).await;
    let node = channel(cluster.addr(1)).await.expect("connected");
    let scans = (0..16).map(|_| {
        let mut scanner = wire::kv_client::KvClient::new(node.clone());
        tokio::spawn(async move {
            for _ in 0..500 {
                let header = wire::RequestHeader {
                    hops: 1,
                    ..Default::default()
                };
                let scan = wire::ScanRequest {
                    header: Some(header),
                    ..Default::default()
                };
                let pages = scanner.scan(scan).await;
                let refused = match pages {
                    Ok(pages) => pages.into_inner().message().await.err(),
                    Err(refused) => Some(refused),
                };
                assert!(refused.is_some(), "it has no lease");
            }
        })
    });
    let scans = futures::future::try_join_all(scans);
    let scans = tokio::time::timeout(std::time::Duration::from_secs(60), scans).await;
    let Ok(scans) = scans else {
        // A panic would wait for the deadlocked threads forever.
        eprintln!("the node is deadlocked");
        std::process::abort();
    };
    scans.expect("no panic");
    assert!(cluster.replica(1).await.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_key_can_be_read_and_scanned_on_every_member() {
    let cluster = Nodes::serving(EngineKind::Memory).await;
    let writing = std::sync::atomic::AtomicBool::new(true);
    let write_on = async || {
        let mut head = cluster.pipe(1).await;
        while writing.load(std::sync::atomic::Ordering::SeqCst) {
            let burst = (0..64).map(|_| write("hot", WriteOp::Incr { by: 1 }));
            head.call(burst.collect()).await;
        }
    };
    let read_on = async {
        let mut newest = 0_u64;
        for round in 0..60 {
            let n = 1 + round % 3;
            let text = cluster.pipe(n).await.get("hot").await.unwrap_or_default();
            let found = text.parse().unwrap_or(0);
            assert!(
                found >= newest,
                "node {n} went back from {newest} to {found}"
            );
            newest = found;
            let channel = channel(cluster.addr(n)).await.expect("connected");
            let page = first_page(channel).await;
            let text = page.map(|p| p.rows[0].value.clone()).unwrap_or_default();
            let found = String::from_utf8_lossy(&text).parse().unwrap_or(0);
            assert!(
                found >= newest,
                "a scan of node {n} went back from {newest} to {found}"
            );
            newest = found;
        }
        writing.store(false, std::sync::atomic::Ordering::SeqCst);
    };
    // Several writers, so that some record of the key is pending at any time.
    tokio::join!(
        write_on(),
        write_on(),
        write_on(),
        write_on(),
        write_on(),
        write_on(),
        read_on
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn lost_state_is_rebuilt_and_lost_log_ends_membership() {
    let mut cluster = Nodes::serving(EngineKind::Fjall).await;
    cluster.pipe(1).await.put("a", "1").await;
    cluster.stop(3).await;
    std::fs::remove_dir_all(cluster.dir(3).join("state")).expect("removed");
    cluster.start(3).await;
    cluster.until_replicas(|r| r.serving_reads).await;
    assert_eq!(cluster.pipe(3).await.get("a").await, Some("1".to_owned()));

    cluster.stop(3).await;
    std::fs::remove_dir_all(cluster.dir(3).join("log")).expect("removed");
    cluster.start(3).await;
    cluster
        .until_replica(3, |r| r.role == "none" && r.why.contains("rule C4"))
        .await;
    // The chain cannot commit without one of its members.
    cluster.until_replica(1, |r| !r.serving_reads).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_and_malformed_input_is_refused_without_affecting_serving() {
    let cluster = Nodes::serving(EngineKind::Memory).await;
    let mut foreign =
        catena_proto::config::ClusterConfig::empty(catena_proto::ids::ClusterId::new(9));
    foreign.position.generation = catena_proto::ids::Generation::new(7);
    cluster.publish(&foreign);
    let garbage = catena_proto::snapshot::name(catena_proto::config::ConfigPosition {
        generation: catena_proto::ids::Generation::new(8),
        version: catena_proto::ids::ConfigVersion::new(1),
    });
    std::fs::write(cluster.store().join(garbage), b"CATSNAP and then nothing").expect("written");

    let channel = channel(cluster.addr(2)).await.expect("connected");
    let mut chain = wire::chain_client::ChainClient::new(channel.clone());
    let open = |cluster_id: u128, node_id, disk_id: u128| wire::LinkFrame {
        open: Some(wire::LinkOpen {
            cluster_id: cluster_id.to_be_bytes().to_vec().into(),
            node_id,
            disk_id: disk_id.to_be_bytes().to_vec().into(),
            incarnation: 1,
            to_node_id: 2,
            speaks: Some((&catena_proto::level::ProtocolRange::of_this_build("test")).into()),
            ..Default::default()
        }),
        ..Default::default()
    };
    let ours = CLUSTER.get();
    for (first, part) in [
        (open(9, 1, 1), "cluster"),
        (open(ours, 9, 1), "not known"),
        (open(ours, 1, 1), "disk"),
        (wire::LinkFrame::default(), "name its sender"),
    ] {
        let reason = link_on_tcp(cluster.addr(2), &first).await;
        assert!(reason.contains(part), "{reason:?}");
        let refused = chain
            .link(tokio_stream::once(first))
            .await
            .expect_err("refused");
        assert!(refused.message().contains(part), "{refused:?}");
    }
    let mut kv = wire::kv_client::KvClient::new(channel);
    let header = wire::RequestHeader {
        cluster_id: 9_u128.to_be_bytes().to_vec().into(),
        hops: 0,
    };
    let get = wire::GetRequest {
        header: Some(header),
        key: "k".into(),
        ..Default::default()
    };
    let refused = kv.get(get).await.expect_err("a foreign cluster");
    assert!(refused.message().contains("cluster"), "{refused:?}");
    let mut stream = tokio::net::TcpStream::connect(cluster.addr(2))
        .await
        .expect("connected");
    let garbage: Vec<u8> = (0..4096_u32).map(|i| ((i * 7919) >> 3) as u8).collect();
    stream.write_all(&garbage).await.expect("sent");

    cluster.pipe(1).await.put("a", "1").await;
    assert_eq!(
        cluster.read_everywhere("a").await,
        vec![Some("1".to_owned()); 3]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_frame_ends_the_pipe_after_responding_to_executed_writes() {
    let cluster = Nodes::serving(EngineKind::Memory).await;
    let mut head = cluster.pipe(1).await;
    head.put("ready", "").await;
    let put = |id: u64| {
        let request = wire::Request {
            id,
            shard_id: SHARD.get(),
            key: id.to_string().into(),
            op: Some(wire::request::Op::Put("v".into())),
            ..Default::default()
        };
        Frame::of(&request).to_bytes()
    };
    // `GetManyRequest.keys` has the field number of a frame's requests, and accepts arbitrary
    // bytes.
    let frame = |keys| {
        Frame::of(&wire::GetManyRequest {
            keys,
            ..Default::default()
        })
    };
    let cut_short = "\x08".into();
    let frames = [vec![put(1)], vec![put(2), cut_short, put(3)], vec![put(4)]].map(frame);
    let mut grpc = tonic::client::Grpc::new(channel(cluster.addr(1)).await.expect("connected"));
    grpc.ready().await.expect("ready");
    let frames = tonic::Request::new(futures::stream::iter(frames));
    let opened = grpc.streaming(frames, PIPE_PATH.parse().expect("a path"), FrameCodec);
    let (mut responses, mut responded) = (opened.await.expect("opened").into_inner(), Vec::new());
    let status = loop {
        match responses
            .message()
            .await
            .transpose()
            .expect("the stream ends with a status")
        {
            Ok(frame) => responded.extend(Responses::of(&frame).flatten().map(|(id, _)| id.get())),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
    assert_eq!(responded, [1, 2]);
    for id in 1..=4 {
        assert_eq!(
            head.get(&id.to_string()).await.is_some(),
            responded.contains(&id)
        );
    }
}

/// Opens a plain TCP link with `first` as its first frame, and returns what the node sends after
/// its greeting.
async fn link_on_tcp(addr: std::net::SocketAddr, first: &wire::LinkFrame) -> String {
    const GREETING: &str = "catena.v1.Chain/Link\r\n\r\n";
    let frame = Frame::of(first).to_bytes();
    let bytes = [
        GREETING.as_bytes(),
        &(frame.len() as u32).to_be_bytes(),
        &frame,
    ]
    .concat();
    let mut socket = tokio::net::TcpStream::connect(addr)
        .await
        .expect("connected");
    socket.write_all(&bytes).await.expect("written");
    let mut reason = String::new();
    socket.read_to_string(&mut reason).await.expect("words");
    reason
        .strip_prefix(GREETING)
        .expect("a greeting")
        .to_owned()
}
