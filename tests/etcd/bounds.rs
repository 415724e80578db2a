//! The limits of `docs/guide/etcd.md`, large responses, clients that do not read, and bad input.

use std::future::poll_fn;

use bytes::Bytes;
use catena_etcd::wire::compare::{CompareResult, CompareTarget, TargetUnion};
use catena_etcd::wire::range_request::{SortOrder, SortTarget};
use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::watch_request::RequestUnion;
use catena_etcd::wire::{
    Compare, DeleteRangeRequest, RangeRequest, TxnRequest, WatchCreateRequest,
};
use catena_testkit::{eventually, http, soon};
use tonic::codegen::Service;
use tonic::{Code, Status};

use crate::etcd::port::{Port, address, revision};
use crate::etcd::requests::{delete, get, get_at, grant, put, txn, watch};
use crate::harness::Cluster;
use crate::harness::nodes::memory_kib;

const MIB: usize = 1 << 20;
const INVALID: Code = Code::InvalidArgument;
const EXHAUSTED: Code = Code::ResourceExhausted;
const TOO_LARGE: &str = "etcdserver: request is too large";
const TOO_MANY_OPS: &str = "etcdserver: too many operations in txn request";

fn post(cluster: &Cluster, path: &str, body: &str) -> http::Response {
    let addr = address(cluster, 1).to_string();
    http::send(&addr, &format!("POST /v3/{path}"), "", body)
}

/// Sends bytes as the body of a gRPC call that must fail before its response begins.
async fn refusal(port: &Port, method: &str, body: &[u8]) -> Status {
    let body = tonic::body::Body::new(axum::body::Body::from(body.to_vec()));
    let request = tonic::codegen::http::Request::post(format!("/etcdserverpb.{method}"));
    let request = request.header("content-type", "application/grpc");
    let mut channel = port.0.clone();
    let ready = poll_fn(|context| {
        Service::<tonic::codegen::http::Request<tonic::body::Body>>::poll_ready(
            &mut channel,
            context,
        )
    });
    ready.await.expect("a connection");
    let response = channel.call(request.body(body).expect("a request"));
    let response = soon("the call ends", response).await.expect("a response");
    Status::from_header_map(response.headers()).expect("a status")
}

async fn limits_of_requests(port: &Port) {
    let key = "k".repeat(4000);
    let first = port.put(&key, "1").await;
    port.put(&key, "2").await;
    assert_eq!(port.ok(get_at(&key, first)).await.kvs[0].value, "1");
    // A longer key cannot exist, but may be asked for.
    for length in [4001, 5000] {
        let key = "k".repeat(length);
        port.refuses(put(&key, ""), INVALID, "at most 4000").await;
        assert_eq!(port.ok(get(&key)).await.count, 0);
        assert_eq!(port.ok(delete(&key)).await.deleted, 0);
    }

    let sized = |bytes: usize| put("k", vec![7; bytes - 7]);
    port.ok(sized(3 * MIB / 2)).await;
    port.ok(sized(3 * MIB / 2)).await;
    port.refuses(sized(3 * MIB / 2 + 1), INVALID, TOO_LARGE)
        .await;
    port.refuses(sized(2 * MIB + 1), EXHAUSTED, "larger than max")
        .await;
    let long = port.stream(watch(&"k".repeat(32 << 10), 0)).await;
    let ended = long.expect("a stream").try_next().await;
    assert_eq!(ended, Err((INVALID, TOO_LARGE.to_owned())));

    let reads = |count| txn(vec![Request::RequestRange(get("none")); count]);
    assert_eq!(port.ok(reads(128)).await.responses.len(), 128);
    port.refuses(reads(129), INVALID, TOO_MANY_OPS).await;
    let compare = Compare {
        key: "k".into(),
        ..Compare::default()
    };
    let compares = TxnRequest {
        compare: vec![compare; 129],
        ..TxnRequest::default()
    };
    port.refuses(compares, INVALID, TOO_MANY_OPS).await;
    let nested = |count, inner: TxnRequest| txn(vec![Request::RequestTxn(inner); count]);
    port.refuses(nested(21, nested(21, reads(21))), INVALID, TOO_MANY_OPS)
        .await;
    let deep = (0..60).fold(reads(1), |inner, _| nested(1, inner));
    port.refuses(deep, INVALID, TOO_MANY_OPS).await;

    assert_eq!(port.ok(grant(0, -5)).await.ttl, 2);
    let forever = grant(0, 9_000_000_001);
    port.refuses(forever, Code::OutOfRange, "too large lease TTL")
        .await;
    let unsorted = RangeRequest {
        sort_target: 9,
        ..get("*")
    };
    port.refuses(unsorted, INVALID, "invalid sort option").await;
}

async fn malformed_frames(port: &Port) {
    let cases: [(&str, &[u8], Code, &str); 9] = [
        ("KV/Put", b"", INVALID, "ends within a message"),
        ("KV/Put", b"\0\0\0", INVALID, "ends within a message"),
        (
            "KV/Put",
            b"\0\0\0\0\x09ab",
            INVALID,
            "ends within a message",
        ),
        ("KV/Put", b"\0\0\0\0\0\0\0\0\0\0", INVALID, "one request"),
        ("KV/Put", b"\0\0\0\0\x02\x0a\x09", INVALID, "decode"),
        ("KV/Txn", b"\0\0\0\0\x02\x12\x09", INVALID, "TxnRequest"),
        ("KV/Put", b"\0\xff\xff\xff\xff", EXHAUSTED, "larger than"),
        ("KV/Put", b"\x01\0\0\0\0", Code::Unimplemented, "compress"),
        ("KV/Other", b"", Code::Unimplemented, "not supported"),
    ];
    for (method, body, code, part) in cases {
        let status = refusal(port, method, body).await;
        let is_expected = status.code() == code && status.message().contains(part);
        assert!(is_expected, "{body:?}: {status:?}");
    }
}

fn malformed_json(cluster: &Cluster) {
    let nested = r#"{"success":[{"request_txn":"#;
    let deep = format!("{}{{}}{}", nested.repeat(500), "}]}".repeat(500));
    let deep_unknown = format!(r#"{{"unknown":{}"#, "[".repeat(100_000));
    for (path, body) in [
        ("kv/put", "{"),
        ("kv/put", "[]"),
        ("kv/put", r#"{"key": "not base64!"}"#),
        ("kv/put", r#"{"key": 5}"#),
        ("kv/put", r#"{"key": "YQ=="} {}"#),
        ("kv/put", r#"{"key": "YQ==", "lease": "1e99"}"#),
        (
            "kv/txn",
            r#"{"compare": [{"key": "YQ==", "result": "not_equal"}]}"#,
        ),
        ("kv/put", &deep_unknown),
        ("kv/txn", &deep),
    ] {
        let response = post(cluster, path, body);
        let is_explained = response.body.contains("not the JSON of this method");
        assert!(response.status == 400 && is_explained, "{response:?}");
        assert!(response.body.len() < 1000);
    }
    for (path, body, part) in [
        (
            "kv/range",
            r#"{"key": "aw\r\n==", "unknown": 1}"#,
            r#""count":"1""#,
        ),
        ("election/leader", "{}", "election: no leader"),
        ("watch", "nonsense", "not the JSON"),
        ("lease/keepalive", r#"{"ID": "#, "ends within a message"),
    ] {
        let response = post(cluster, path, body);
        assert!(response.body.contains(part), "{response:?}");
    }
}

#[tokio::test]
async fn requests_beyond_a_limit_and_malformed_ones_get_their_errors() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&cluster, 1).await;
    limits_of_requests(&port).await;
    let before = port.put("k", "1").await;
    malformed_frames(&port).await;
    malformed_json(&cluster);
    assert_eq!(revision(port.ok(get("k")).await.header), before);
}

fn large_value(number: u8) -> Bytes {
    vec![number; MIB].into()
}

async fn large_ranges(cluster: &Cluster, port: &Port, values: u8) {
    let all = port.ok(get("*")).await;
    assert_eq!((all.count, all.more), (3000 + i64::from(values), false));
    assert_eq!(all.kvs.len() as i64, all.count);
    assert!(all.kvs.is_sorted_by(|one, other| one.key < other.key));
    let (large, small) = all.kvs.split_at(values.into());
    assert!(small.iter().all(|kv| kv.key == kv.value));
    assert!((0..values).all(|number| large[usize::from(number)].value == large_value(number)));
    let limited = RangeRequest {
        limit: 5,
        ..get("*")
    };
    let some = port.ok(limited).await;
    assert!(some.more && some.count == all.count && some.kvs == all.kvs[..5]);

    let descending = RangeRequest {
        sort_order: SortOrder::Descend.into(),
        ..get("*")
    };
    port.refuses(descending, EXHAUSTED, "ascending key order")
        .await;
    let in_txn = txn([Request::RequestRange(get("*"))]);
    port.refuses(in_txn, EXHAUSTED, "64 MiB").await;
    let with_values = DeleteRangeRequest {
        prev_kv: true,
        ..delete("*")
    };
    port.refuses(with_values, EXHAUSTED, "64 MiB").await;
    let everything = r#"{"success":[{"request_range":{"key":"AA==","range_end":"AA=="}}]}"#;
    let json = post(cluster, "kv/txn", everything);
    assert!(json.status == 429 && json.body.contains("64 MiB"));
    let overwrite = |number| Request::RequestPut(put(&format!("large/0{number}"), ""));
    port.refuses(txn((0..10).map(overwrite)), INVALID, TOO_LARGE)
        .await;
    assert_eq!(port.count("*").await, all.count);
}

/// The values of the range exceed a response, but only a few of them are needed at a time.
async fn sorted_and_compared_values(port: &Port, values: u8) {
    let by_value = |limit, keys_only| RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Descend.into(),
        limit,
        keys_only,
        ..get("large/*")
    };
    let top = port.ok(by_value(2, false)).await;
    assert!(top.more && top.count == i64::from(values));
    let expected = [values - 1, values - 2].map(large_value);
    assert!(top.kvs.iter().map(|kv| &kv.value).eq(&expected));
    let bare = port.ok(by_value(1, true)).await.kvs;
    assert!(bare.len() == 1 && bare[0].key == top.kvs[0].key && bare[0].value.is_empty());
    port.refuses(by_value(0, true), EXHAUSTED, "sorting by value")
        .await;

    // Only the last value fails the second comparison.
    for (bound, holds) in [(values, true), (values - 1, false)] {
        let range = get("large/*");
        let request = TxnRequest {
            compare: vec![Compare {
                key: range.key,
                range_end: range.range_end,
                target: CompareTarget::Value.into(),
                result: CompareResult::Less.into(),
                target_union: Some(TargetUnion::Value(vec![bound].into())),
            }],
            ..TxnRequest::default()
        };
        assert_eq!(port.ok(request).await.succeeded, holds);
    }
}

/// A replaced value counts with its own size, not with that of the key's current one.
async fn old_values(port: &Port) {
    let written = revision(port.ok(put("old", large_value(0))).await.header);
    port.ok(delete("old")).await;
    let reads = (0..100).map(|_| Request::RequestRange(get_at("old", written)));
    port.refuses(txn(reads), EXHAUSTED, "64 MiB").await;
}

/// Sends more than the budget of requests on one connection. Those that wait must not block it.
async fn large_requests(port: &Port) {
    let unused = Request::RequestPut(put("unused", large_value(0)));
    let request = TxnRequest {
        failure: txn([unused]).success,
        ..TxnRequest::default()
    };
    futures::future::join_all((0..100).map(|_| port.ok(request.clone()))).await;
}

async fn fragments(port: &Port) {
    let request = |fragment| WatchCreateRequest {
        prev_kv: true,
        fragment,
        ..watch("large/*", 0)
    };
    let mut whole = port.watch(request(false)).await;
    let mut parts = port.watch(request(true)).await;
    let one = |number| Request::RequestDeleteRange(delete(&format!("large/0{number}")));
    port.ok(txn([2, 1, 0].map(one))).await;
    let (whole, parts) = tokio::join!(whole.next(), async {
        [parts.next().await, parts.next().await, parts.next().await]
    });
    assert!(!whole.fragment);
    assert_eq!(
        parts.each_ref().map(|part| part.fragment),
        [true, true, false]
    );
    let events = parts.iter().flat_map(|part| &part.events);
    assert!(events.eq(&whole.events));
    let previous = whole.events.into_iter().filter_map(|event| event.prev_kv);
    assert!(previous.map(|kv| kv.value).eq([2, 1, 0].map(large_value)));
}

/// Opens watches that are owed 50 GiB in all, and reads none of them.
async fn unresponsive_watchers(cluster: &Cluster, port: &Port) {
    let buffered = || cluster.gauge(1, "catena_etcd_buffered_bytes") as usize;
    let resident = || memory_kib(cluster.pid(1), "VmRSS") as usize * 1024;
    let before = resident();
    let mut reader = port.watch(watch("live/*", 0)).await;
    let connection = Port::of(cluster, 1).await;
    let mut unresponsive = Vec::new();
    for _ in 0..800 {
        let stream = connection.stream(watch("large/*", 1)).await;
        unresponsive.push(stream.expect("a stream"));
    }
    eventually("responses wait", async || buffered() > 64 * MIB).await;
    // Writes and reads have memory of their own, so each of them succeeds.
    for number in 0..10 {
        port.ok(put("other", large_value(number))).await;
        assert_eq!(
            port.ok(get("other")).await.kvs[0].value,
            large_value(number)
        );
    }
    // The large value needs memory that the unresponsive streams hold.
    for value in [Bytes::new(), large_value(1), Bytes::new()] {
        port.ok(put("live/k", value.clone())).await;
        let event = reader.next().await.events.remove(0);
        assert!(event.kv.is_some_and(|kv| kv.value == value));
        assert!(buffered() <= (64 + 128) * MIB);
        let grown = resident().saturating_sub(before) / MIB;
        assert!(grown < 600, "the node has grown by {grown} MiB");
    }
    drop((unresponsive, connection, reader));
    eventually("the memory is free", async || buffered() == 0).await;
}

async fn too_many_watches(cluster: &Cluster, port: &Port) {
    let watches = || cluster.gauge(1, "catena_etcd_watches") as usize;
    eventually("no watch is left", async || watches() == 0).await;
    // The key and its end count as 124 more watches.
    let heavy = watch(&"k".repeat(31_800), 0);
    let mut stream = port.watch(heavy.clone()).await;
    for count in 2..=801 {
        stream.send(RequestUnion::CreateRequest(heavy.clone()));
        let reason = stream.next().await.cancel_reason;
        assert_eq!(reason.contains("too many requests"), count == 801);
    }
    assert_eq!(watches(), 100_000);
    drop(stream);
    eventually("the watches are gone", async || watches() == 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn large_responses_arrive_intact_and_take_bounded_memory() {
    const VALUES: u8 = 66;
    let cluster = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&cluster, 1).await;
    for number in 0..VALUES {
        port.ok(put(&format!("large/{number:02}"), large_value(number)))
            .await;
    }
    port.fill("small/", 3000, 0).await;
    sorted_and_compared_values(&port, VALUES).await;
    large_ranges(&cluster, &port, VALUES).await;
    old_values(&port).await;
    large_requests(&port).await;
    fragments(&port).await;
    unresponsive_watchers(&cluster, &port).await;
    too_many_watches(&cluster, &port).await;
}
