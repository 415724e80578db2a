//! Large responses, as JSON and while the history is purged (K8, K19).

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use catena_etcd::wire::RangeRequest;
use catena_etcd::wire::range_request::{SortOrder, SortTarget};
use catena_testkit::wait_until;
use serde_json::{Value, json};

use super::rows;
use crate::etcd::port::{Port, address, revision, value_of};
use crate::etcd::requests::{compact, delete, get};
use crate::harness::Cluster;
use crate::security::client::socket;

/// Sends a request to the gateway, and returns the body of its response unread.
fn post(cluster: &Cluster, path: &str, request: &Value) -> BufReader<TcpStream> {
    let mut socket = socket(&address(cluster, 1).to_string()).expect("a connection");
    let body = request.to_string();
    // In HTTP/1.0, a response is not chunked.
    let length = body.len();
    let request = format!("POST /v3/{path} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}");
    socket.write_all(request.as_bytes()).expect("sent");
    let mut reader = BufReader::new(socket);
    let lines = (&mut reader).lines().map(|line| line.expect("a line"));
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(head[0].contains(" 200 "), "{head:?}");
    reader
}

fn next_object(body: impl Read) -> Value {
    let mut objects = serde_json::Deserializer::from_reader(body).into_iter();
    objects.next().expect("an object").expect("JSON")
}

fn assert_values<'a>(kvs: impl Iterator<Item = &'a Value>, count: usize, bytes: usize) {
    let expected = (0..count).map(|number| BASE64_STANDARD.encode(value_of(number, bytes)));
    assert!(expected.eq(kvs.map(|kv| kv["value"].as_str().unwrap_or_default())));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_large_range_and_a_large_watch_response_outlast_a_purge_by_another_listener() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    // Far more than the buffers of a socket hold.
    const KEYS: usize = 20_000;
    const BYTES: usize = 600;
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "1"]);
    let other = Port::of(&cluster, 2).await;
    Port::of(&cluster, 1).await;
    other.fill_sized("routes/", KEYS, BYTES, 0).await;
    let all = json!({"key": "AA==", "range_end": "AA=="});
    let range = post(&cluster, "kv/range", &all);
    let request = json!({"create_request": {"key": "AA==", "range_end": "AA==", "prev_kv": true}});
    let mut watch = post(&cluster, "watch", &request);
    assert_eq!(next_object(&mut watch)["result"]["created"], true);

    let deleted = revision(other.ok(delete("*")).await.header);
    wait_until("both responses have begun", || rows(&cluster, "pins/") == 2);
    let last = other.put("last", "1").await;
    other.ok(compact(last)).await;
    other.assert_compacted(deleted - 1).await;

    let range = next_object(range);
    assert_eq!(range["count"], KEYS.to_string());
    assert_values(range["kvs"].as_array().expect("keys").iter(), KEYS, BYTES);
    wait_until("only the watch has a pin", || rows(&cluster, "pins/") == 1);
    let later = other.put("last", "2").await;
    other.ok(compact(later)).await;
    let response = next_object(&mut watch);
    let events = response["result"]["events"].as_array().expect("events");
    assert_values(events.iter().map(|event| &event["prev_kv"]), KEYS, BYTES);

    wait_until("no pin is left", || rows(&cluster, "pins/") == 0);
    other.ok(compact(other.put("new", "").await)).await;
    assert_eq!((rows(&cluster, "h/"), rows(&cluster, "k/")), (0, 2));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_large_range_is_sent_as_json_in_every_order_and_in_a_transaction() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    const KEYS: usize = 20_000;
    const BYTES: usize = 600;
    let cluster = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&cluster, 1).await;
    port.fill_sized("routes/", KEYS, BYTES, 0).await;
    for (target, order) in [
        (SortTarget::Key, SortOrder::Descend),
        (SortTarget::Mod, SortOrder::Ascend),
        (SortTarget::Create, SortOrder::Descend),
        (SortTarget::Version, SortOrder::Ascend),
        (SortTarget::Value, SortOrder::Descend),
    ] {
        let request = RangeRequest {
            sort_target: target.into(),
            sort_order: order.into(),
            ..get("*")
        };
        let expected = port.ok(request).await.kvs;
        let request = json!({
            "key": "AA==",
            "range_end": "AA==",
            "sort_target": target.as_str_name(),
            "sort_order": order.as_str_name(),
        });
        let range = next_object(post(&cluster, "kv/range", &request));
        let values = range["kvs"].as_array().expect("keys").iter();
        let values = values.map(|kv| kv["value"].as_str().unwrap_or_default());
        assert_eq!(expected.len(), KEYS);
        let expected = expected.iter().map(|kv| BASE64_STANDARD.encode(&kv.value));
        assert!(expected.eq(values), "{request}");
    }

    let read = json!({"request_range": {"key": "AA==", "range_end": "AA=="}});
    let write = json!({"request_put": {"key": "eg=="}});
    let request = json!({"success": [read, {"request_txn": {"success": [read]}}, write]});
    let responses = &next_object(post(&cluster, "kv/txn", &request))["responses"];
    for response in [&responses[0], &responses[1]["response_txn"]["responses"][0]] {
        let kvs = response["response_range"]["kvs"].as_array().expect("keys");
        assert_values(kvs.iter(), KEYS, BYTES);
    }
    assert!(responses[2]["response_put"].is_object());
}
