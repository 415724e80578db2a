//! Each request counts once, under its operation, at the node that its client called.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_proto::wire::kv_client::KvClient;
use catena_proto::wire::kv_stream_client::KvStreamClient;
use catena_proto::wire::request::Op;
use catena_proto::wire::{self, PipeRequest, PipeResponse};
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use futures::StreamExt;
use rustix::process::Signal;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

use super::{Samples, wait_value};
use crate::harness::{Cluster, Process, signal};

const SUCCESSES: &str = "catena_request_duration_seconds_count";
const ERRORS: &str = "catena_request_errors_total";
const KEY: Bytes = Bytes::from_static(b"key");
const ONE: Bytes = Bytes::from_static(b"1");

/// Builds a request with defaults for the other fields, and with a generous deadline.
macro_rules! request {
    ($type:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let mut request = Request::new(wire::$type { $($field $(: $value)?,)* ..Default::default() });
        request.set_timeout(WAIT_TIMEOUT);
        request
    }};
}

pub(super) fn channel(node: &Process) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", node.addr));
    endpoint.expect("an address").connect_lazy()
}

fn counts(expected: &[(&str, u32)]) -> BTreeMap<String, f64> {
    let count = |(name, count): &(&str, u32)| ((*name).to_owned(), f64::from(*count));
    expected.iter().map(count).collect()
}

fn batch() -> wire::Batch {
    let change = |key: &'static str| wire::BatchChange {
        key: key.into(),
        op: Some(wire::batch_change::Op::Increment(1)),
    };
    wire::Batch {
        changes: vec![change("a"), change("b")],
        ..Default::default()
    }
}

/// Opens a pipe and sends one frame with these calls, each to its shard.
async fn pipe(node: &Process, calls: Vec<(u64, Option<Op>)>) -> Streaming<PipeResponse> {
    let request = |((shard_id, op), id)| wire::Request {
        id,
        shard_id,
        key: match op {
            Some(Op::Batch(_) | Op::OpenSession(_)) => Bytes::new(),
            _ => KEY,
        },
        op,
        timeout_ms: WAIT_TIMEOUT.as_millis() as u32,
        ..Default::default()
    };
    let frame = PipeRequest {
        requests: calls.into_iter().zip(1..).map(request).collect(),
        ..Default::default()
    };
    let mut client = KvStreamClient::new(channel(node));
    let opened = client.pipe(futures::stream::iter([frame])).await;
    opened.expect("a pipe").into_inner()
}

/// Reads a stream to its end, and returns true if it has no error.
async fn drain<T>(stream: Streaming<T>) -> bool {
    stream.all(|item| std::future::ready(item.is_ok())).await
}

/// Calls every method of `Kv` successfully, and some in ways that fail.
async fn call_every_method(node: &Process) -> Result<(), tonic::Status> {
    let mut kv = KvClient::new(channel(node));
    for _ in 0..3 {
        kv.put(request!(PutRequest {
            key: KEY,
            value: ONE
        }))
        .await?;
    }
    kv.get(request!(GetRequest { key: KEY })).await?;
    let keys = vec![KEY, ONE];
    kv.get_many(request!(GetManyRequest { keys })).await?;
    let increment = request!(IncrementRequest { key: KEY, by: 1 });
    kv.increment(increment).await?;
    let append = request!(AppendRequest {
        key: KEY,
        suffix: ONE
    });
    kv.append(append).await?;
    // A condition that does not hold is an outcome and not an error.
    let absent = Some(wire::compare_and_swap_request::Expect::Absent(true));
    let swap = request!(CompareAndSwapRequest {
        key: KEY,
        expect: absent
    });
    kv.compare_and_swap(swap).await?;
    let two_keys = request!(BatchRequest {
        batch: Some(batch())
    });
    kv.batch(two_keys).await?;
    assert!(drain(kv.scan(request!(ScanRequest {})).await?.into_inner()).await);
    let mut watch = kv.watch(request!(WatchRequest {})).await?.into_inner();
    watch.message().await?;
    kv.delete(request!(DeleteRequest { key: KEY })).await?;
    watch.message().await?;
    let all = request!(DeleteRangeRequest { every_key: true });
    assert_eq!(kv.delete_range(all).await?.into_inner().deleted, 2);
    let mut session_id = 0;
    for _ in 0..2 {
        let opened = kv.open_session(request!(OpenSessionRequest { shard_id: 1 }));
        session_id = opened.await?.into_inner().session_id;
    }
    let close = request!(CloseSessionRequest {
        shard_id: 1,
        session_id
    });
    kv.close_session(close).await?;
    kv.routes(request!(RoutesRequest {})).await?;

    // Errors of the decoder, the parser and the head, and within a stream.
    let huge = Bytes::from(vec![0; catena_proto::limits::UNARY_BYTES_MAX]);
    let huge = request!(AppendRequest {
        key: KEY,
        suffix: huge
    });
    kv.append(huge).await.expect_err("the message is too large");
    kv.get(request!(GetRequest {})).await.expect_err("no key");
    let closed = Some(wire::SessionRef {
        session_id,
        slot: 0,
        request_no: 1,
        shard_id: 0,
    });
    let late = request!(PutRequest {
        key: KEY,
        session: closed
    });
    kv.put(late).await.expect_err("the session is closed");
    let future = request!(WatchRequest {
        after_seq: Some(1 << 40)
    });
    assert!(!drain(kv.watch(future).await?.into_inner()).await);
    Ok(())
}

/// Starts a cluster whose only client is the test. A listener would be another, so each node finds
/// their ports taken.
fn start_quiet(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(flags);
    let take = |()| std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = [(); 2].map(take);
    let [etcd, resp] =
        (taken.each_ref()).map(|port| port.local_addr().expect("an address").to_string());
    for id in cluster.node_ids() {
        cluster.stop_node(id);
        cluster.restart_changed(id, &[("--etcd-listen", &etcd), ("--resp-listen", &resp)]);
        cluster.wait_listening(id);
    }
    cluster.wait_healthy();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_forwarded_and_piped_requests_count_once() {
    let cluster = start_quiet(&["--masters", "1", "--nodes", "2", "--replicas", "1"]);
    let solo = cluster.with_role(1, "solo");
    let (member, spare) = (cluster.node(solo), cluster.node(3 - solo));
    wait_until("the spare knows that the chain serves", || {
        let version = |node| Samples::of(node).get("catena_config_version");
        version(spare) >= version(member)
    });
    let sessions = Samples::of(member).get("catena_sessions");
    let successes = counts(&[
        ("append", 1),
        ("batch", 1),
        ("close_session", 1),
        ("compare_and_swap", 1),
        ("delete", 1),
        ("delete_range", 1),
        ("get", 1),
        ("get_many", 1),
        ("increment", 1),
        ("open_session", 2),
        ("put", 3),
        ("routes", 1),
        ("scan", 1),
        ("watch", 1),
    ]);
    let errors = counts(&[
        ("append INVALID", 1),
        ("get INVALID", 1),
        ("put UNKNOWN_SESSION", 1),
        ("watch OUT_OF_RANGE", 1),
    ]);
    for (called, other) in [(member, spare), (spare, member)] {
        let before = [called, other].map(Samples::of);
        call_every_method(called).await.expect("served");
        let after = [called, other].map(Samples::of);
        assert_eq!(after[0].increases(&before[0], SUCCESSES), successes);
        assert_eq!(after[0].increases(&before[0], ERRORS), errors);
        assert_eq!(after[1].increases(&before[1], SUCCESSES), counts(&[]));
        assert_eq!(after[1].increases(&before[1], ERRORS), counts(&[]));
    }

    let before = Samples::of(member);
    let (get, put) = (Op::Get(wire::PipeGet::default()), Op::Put(ONE));
    let stale = Some(wire::Stale::default());
    let swap = wire::PipeCas {
        expect: Some(wire::pipe_cas::Expect::Absent(true)),
        value: ONE,
    };
    let served = [
        get.clone(),
        put.clone(),
        Op::Increment(1),
        Op::Get(wire::PipeGet { stale }),
        put.clone(),
        Op::Append(ONE),
        Op::Cas(Box::new(swap)),
        Op::Delete(wire::PipeDelete {}),
        Op::Batch(Box::new(batch())),
        Op::OpenSession(wire::PipeOpenSession {}),
        get.clone(),
    ];
    let refused = [(9, Some(get)), (9, Some(put)), (1, None)];
    let calls = served.map(|op| (1, Some(op))).into_iter().chain(refused);
    assert!(drain(pipe(member, calls.collect()).await).await);
    let foreign = PipeRequest {
        cluster_id: vec![7; 16].into(),
        ..Default::default()
    };
    let mut client = KvStreamClient::new(channel(member));
    let opened = client.pipe(futures::stream::iter([foreign])).await;
    assert!(!drain(opened.expect("a pipe").into_inner()).await);

    let after = Samples::of(member);
    let successes = counts(&[
        ("append", 1),
        ("batch", 1),
        ("compare_and_swap", 1),
        ("delete", 1),
        ("get", 3),
        ("increment", 1),
        ("open_session", 1),
        ("put", 2),
    ]);
    let errors = counts(&[
        ("get WRONG_CHAIN", 1),
        ("put WRONG_CHAIN", 1),
        ("pipe INVALID", 1),
        ("pipe FOREIGN_CLUSTER", 1),
    ]);
    assert_eq!(after.increases(&before, SUCCESSES), successes);
    assert_eq!(after.increases(&before, ERRORS), errors);
    assert_eq!(after.get("catena_sessions"), sessions + 3.0);
    assert_eq!(after.get("catena_shard_sessions_max"), sessions + 3.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_chain_shows_as_latency_and_as_errors_of_clients_that_give_up() {
    let cluster = start_quiet(&["--nodes", "2"]);
    let tail = cluster.with_role(1, "tail");
    let head = cluster.node(3 - tail);
    let mut kv = KvClient::new(channel(head));
    let opened = kv.open_session(request!(OpenSessionRequest { shard_id: 1 }));
    opened.await.expect("a session");
    wait_value(head, "catena_replicas_not_serving", 0.0);
    let before = Samples::of(head);
    assert!(before.get("catena_sessions") >= 1.0);
    assert_eq!(Samples::of(cluster.node(tail)).get("catena_sessions"), 0.0);

    signal(cluster.pid(tail), Signal::STOP);
    let sent = Instant::now();
    let piped = pipe(head, vec![(1, Some(Op::Put(ONE))); 2]).await;
    let abandoned = pipe(head, vec![(1, Some(Op::Append(ONE)))]).await;
    let mut client = kv.clone();
    let increment = request!(IncrementRequest { key: ONE, by: 1 });
    let unary = tokio::spawn(async move { client.increment(increment).await });
    let delete = request!(DeleteRequest { key: KEY });
    let dropped = tokio::spawn(async move { kv.delete(delete).await });
    let last = "catena_replica_last_seq{shard=\"1\"}";
    wait_until("the head has logged all five writes", || {
        Samples::of(head).get(last) >= before.get(last) + 5.0
    });
    let logged = Instant::now();
    drop(abandoned);
    dropped.abort();
    let errors = counts(&[("append CANCELLED", 1), ("delete CANCELLED", 1)]);
    wait_until("both abandoned writes are errors", || {
        Samples::of(head).increases(&before, ERRORS) == errors
    });
    wait_value(head, "catena_replicas_not_serving", 1.0);
    let at_least: Duration = logged.elapsed();
    signal(cluster.pid(tail), Signal::CONT);
    assert!(drain(piped).await);
    unary.await.expect("no panic").expect("written");
    let bounds = at_least.as_secs_f64()..sent.elapsed().as_secs_f64();

    let after = Samples::of(head);
    let successes = counts(&[("increment", 1), ("put", 2)]);
    assert_eq!(after.increases(&before, SUCCESSES), successes);
    assert_eq!(after.increases(&before, ERRORS), errors);
    let sums = after.increases(&before, "catena_request_duration_seconds_sum");
    for (op, count) in successes {
        let mean = sums[&op] / count;
        assert!(bounds.contains(&mean), "{op}: {mean} is not in {bounds:?}");
    }
}
