//! Large responses that clients do not read hold a bounded part of a node's memory.

use catena_proto::limits::UNARY_BYTES_MAX;
use catena_proto::wire::{self, kv_client::KvClient, kv_stream_client::KvStreamClient};
use catena_testkit::{eventually, wait_until};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use crate::harness::nodes::memory_kib;
use crate::harness::{Cluster, Process, finish};

const VALUE_BYTES: usize = 2 << 20;
const CALLS: usize = 200;
/// Half of what the responses would need.
const GROWTH_KIB_MAX: u64 = (CALLS * VALUE_BYTES / 2048) as u64;

fn channel(node: &Process, window_bytes: u32) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", node.addr)).expect("an address");
    endpoint
        .initial_stream_window_size(window_bytes)
        .initial_connection_window_size(1 << 30)
        .connect_lazy()
}

fn client(node: &Process, window_bytes: u32) -> KvClient<Channel> {
    KvClient::new(channel(node, window_bytes)).max_decoding_message_size(UNARY_BYTES_MAX)
}

fn put_large(cluster: &Cluster) {
    finish(
        &mut cluster.command(&["put", "large", "-"]),
        &vec![b'x'; VALUE_BYTES],
    )
    .ended(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_scans_and_pipes_make_a_node_refuse_large_gets_and_no_small_ones() {
    let cluster = Cluster::start(&[
        "--masters",
        "1",
        "--nodes",
        "1",
        "--memory-budget",
        "128MiB",
    ]);
    for key in 0..4 {
        let mut put = cluster.command(&["put", &format!("large{key}"), "-"]);
        finish(&mut put, &vec![b'x'; VALUE_BYTES]).ended(0);
    }
    let put_medium = || {
        let mut put = cluster.command(&["put", "medium", "-"]);
        finish(&mut put, &vec![b'x'; 100 << 10]).ended(0);
    };
    put_medium();
    cluster.run(&["put", "small", "1"]).ended(0);
    let mut stuck = client(cluster.node(1), 1024);
    let mut scans = Vec::new();
    for _ in 0..40 {
        scans.push(
            stuck
                .scan(wire::ScanRequest::default())
                .await
                .expect("a scan"),
        );
    }
    let reader = client(cluster.node(1), 16 << 20);
    let get = |key: &'static str| {
        let (mut reader, key) = (reader.clone(), key.into());
        let read = reader.get(wire::GetRequest {
            key,
            ..Default::default()
        });
        let read = tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(read));
        read.err().map(|status| status.code())
    };
    wait_until("a large get is refused", || {
        get("large0") == Some(Code::ResourceExhausted)
    });
    assert_eq!(get("small"), None);
    assert_eq!(get("medium"), None, "this client is below its share");
    drop(scans);
    wait_until("a large get is served", || get("large0").is_none());

    // A pipe reads far ahead only from memory, and the first value may have been flushed.
    put_medium();
    let request = |id| wire::Request {
        id,
        shard_id: 1,
        key: "medium".into(),
        op: Some(wire::request::Op::Get(wire::PipeGet::default())),
        timeout_ms: 60_000,
        ..Default::default()
    };
    let frame = wire::PipeRequest {
        requests: (1..=100).map(request).collect(),
        ..Default::default()
    };
    let mut stuck = KvStreamClient::new(channel(cluster.node(1), 1024));
    let mut pipes = Vec::new();
    eventually("a large get is refused", async || {
        let pipe = stuck.pipe(futures::stream::iter([frame.clone()])).await;
        pipes.push(pipe.expect("a pipe"));
        get("large0") == Some(Code::ResourceExhausted)
    })
    .await;
    let piped = cluster.run(&["get", "medium"]);
    assert_eq!(piped.ended(0).text().trim().len(), 100 << 10);
    drop(pipes);
    wait_until("a large get is served", || get("large0").is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn watchers_of_a_large_value_get_it_in_bounded_memory_at_a_member_and_at_a_relay() {
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "2",
        "--replicas",
        "1",
        "--memory-budget",
        "256MiB",
    ];
    let cluster = Cluster::start(&flags);
    cluster.wait_healthy();
    for id in cluster.node_ids() {
        let before = memory_kib(cluster.pid(id), "VmHWM");
        let mut watches: Vec<Streaming<wire::WatchResponse>> = Vec::new();
        let mut kv = client(cluster.node(id), 64 << 10);
        for _ in 0..CALLS {
            let mut watch = kv
                .watch(wire::WatchRequest::default())
                .await
                .expect("a watch")
                .into_inner();
            watch.message().await.expect("its position");
            watches.push(watch);
        }
        put_large(&cluster);
        let reads = watches.into_iter().map(async |mut watch| {
            loop {
                let message = watch.message().await.expect("no error").expect("a message");
                if let Some(change) = message.changes.first() {
                    return change.value.len();
                }
            }
        });
        assert_eq!(futures::future::join_all(reads).await, [VALUE_BYTES; CALLS]);
        let growth = memory_kib(cluster.pid(id), "VmHWM") - before;
        assert!(growth < GROWTH_KIB_MAX, "node {id} grew by {growth} KiB");
    }
}
