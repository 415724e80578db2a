//! Counts what one request allocates on the nodes' async workers, for each way in which it arrives.
//! A further layer, task or hop shows in that number on any machine.

use std::future::poll_fn;
use std::net::SocketAddr;

use bytes::Bytes;
use catena_chainnode::engine::EngineKind;
use catena_proto::call::CallId;
use catena_proto::codec::{PipeMessage, PipeSocket};
use catena_proto::conversion::frames::{CallBodyRef, CallQueue, Route};
use catena_proto::ids::Epoch;
use catena_proto::wire;
use tokio::runtime::{Builder, Runtime};

use crate::nodes::pipe::channel;
use crate::nodes::{Nodes, SHARD};
use crate::three_nodes::short_scans::scan_from;

const KEY: Bytes = Bytes::from_static(b"key");
/// A key that the puts of `KEY` push out of the overlay.
const OLD_KEY: Bytes = Bytes::from_static(b"earlier");
/// Unary calls in flight at once, and the rounds of them.
const CALLS: u64 = 32;
const ROUNDS: u64 = 20;

fn runtime() -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime")
}

async fn unary_calls(addr: SocketAddr, is_put: bool) {
    let client = wire::kv_client::KvClient::new(channel(addr).await.expect("connected"));
    let call = async |_| {
        if is_put {
            let mut put = wire::PutRequest::default();
            (put.key, put.value) = (KEY, Bytes::from_static(&[7; 100]));
            client.clone().put(put).await.map(drop)
        } else {
            let get = wire::GetRequest {
                key: KEY,
                ..wire::GetRequest::default()
            };
            client.clone().get(get).await.map(drop)
        }
    };
    for _ in 0..ROUNDS {
        let calls = futures::future::try_join_all((0..CALLS).map(&call));
        calls.await.expect("the calls succeed");
    }
}

async fn reads(addr: SocketAddr, read: CallBodyRef<'_>, per_frame: u64) {
    let socket = tokio::net::TcpStream::connect(addr).await;
    let (mut socket, mut queue) = (
        PipeSocket::new(socket.expect("connected")),
        CallQueue::default(),
    );
    socket.send_open(&Default::default());
    for id in 0..CALLS * ROUNDS {
        let route = Route {
            shard: SHARD,
            epoch: Epoch::new(2),
        };
        queue.push(CallId::new(id), route, read);
        if (id + 1) % per_frame != 0 {
            continue;
        }
        socket.send_frame(
            &queue
                .pack(Default::default(), |_| Some(0))
                .expect("a frame"),
        );
        poll_fn(|context| socket.poll_flush(context))
            .await
            .expect("sent");
        loop {
            let message = poll_fn(|context| socket.poll_message(context)).await;
            if let PipeMessage::Frame(frame) = message.expect("a message") {
                break assert!(frame.len() > 100, "no row: {frame:?}");
            }
        }
    }
}

#[test]
fn a_request_allocates_a_bounded_number_of_times_however_it_arrives() {
    let nodes = runtime();
    let cluster = nodes.block_on(Nodes::serving(EngineKind::Fjall));
    nodes.block_on(async { cluster.pipe(1).await.put("earlier", &"x".repeat(100)).await });
    let (head, tail) = (cluster.addr(1), cluster.addr(3));
    // Timers allocate too, more so on a slow machine. The least of a few runs leaves that out.
    let per_request = |client: fn(SocketAddr), addr| {
        let run = |_| {
            let client = || nodes.block_on(nodes.spawn_blocking(move || client(addr)));
            let counted = allocation_counter::measure(|| client().expect("the client succeeds"));
            counted.count_total / (CALLS * ROUNDS)
        };
        (0..3).map(run).min().expect("three runs")
    };
    let puts = |addr| runtime().block_on(unary_calls(addr, true));
    let gets = |addr| runtime().block_on(reads(addr, CallBodyRef::Get(&KEY, None), 1));
    let frames = |addr| runtime().block_on(reads(addr, CallBodyRef::Get(&OLD_KEY, None), CALLS));
    let scans = |addr| runtime().block_on(reads(addr, CallBodyRef::Scan(&scan_from("k", 9)), 1));
    let costs = [
        ("unary put", per_request(puts, head), 38),
        ("forwarded put", per_request(puts, tail), 39),
        (
            "unary get",
            per_request(|addr| runtime().block_on(unary_calls(addr, false)), head),
            35,
        ),
        ("lone get", per_request(gets, head), 5),
        ("get in a full frame", per_request(frames, head), 0),
        ("short scan", per_request(scans, head), 14),
    ];
    assert!(costs.iter().all(|(_, cost, max)| cost <= max), "{costs:?}");
}
