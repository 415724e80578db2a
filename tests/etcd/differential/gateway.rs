//! The requests of `gateway.txt`, through the JSON gateways of etcd and of two listeners.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;

use serde_json::{Value, json};

use super::Etcd;
use super::revisions::Revisions;
use crate::etcd::port::{Port, address};
use crate::harness::Cluster;
use crate::security::client::socket;

/// Returns the HTTP status and the first objects of a response.
fn post(addr: SocketAddr, path: &str, body: &str, objects: usize) -> (String, Vec<Value>) {
    let mut socket = socket(&addr.to_string()).expect("a connection");
    // In HTTP/1.0, a response is not chunked.
    let head = format!("POST /v3/{path} HTTP/1.0\r\ncontent-length: {}", body.len());
    let request = format!("{head}\r\n\r\n{body}");
    socket.write_all(request.as_bytes()).expect("sent");
    let mut reader = BufReader::new(socket);
    let lines = (&mut reader).lines().map(|line| line.expect("a line"));
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let values = serde_json::Deserializer::from_reader(reader).into_iter::<Value>();
    let values = values.take(objects).map(|value| value.expect("JSON"));
    let status = head[0].split(' ').nth(1).expect("a status");
    (status.to_owned(), values.collect())
}

fn number(value: &Value) -> Option<i64> {
    value.as_str()?.parse().ok()
}

/// Translates the revisions, and removes what names a server or depends on the time.
fn normalize(value: &mut Value, translate: &dyn Fn(i64) -> i64) {
    if let Some(items) = value.as_array_mut() {
        items.iter_mut().for_each(|item| normalize(item, translate));
    }
    let Some(fields) = value.as_object_mut() else {
        return;
    };
    if fields.contains_key("grantedTTL") {
        fields["TTL"] = json!(number(&fields["TTL"]) > Some(0));
    }
    // etcd 3.4 leaves the revision out when it ends a compacted watch.
    if fields.contains_key("compact_revision") {
        fields.remove("header");
    }
    for (name, field) in fields {
        match name.as_str() {
            "cluster_id" | "member_id" | "raft_term" => *field = json!(field.is_string()),
            name if name.ends_with("revision") || name == "rev" => {
                *field = json!(number(field).map(translate))
            }
            _ => normalize(field, translate),
        }
    }
}

/// Replaces each `@N`.
fn with_revisions(body: &str, translate: &dyn Fn(i64) -> i64) -> String {
    let mut parts = body.split('@');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|digit: char| digit.is_ascii_digit());
        let revision = part[..part.len() - rest.len()].parse().expect("a number");
        text += &format!("{}{rest}", translate(revision));
    }
    text
}

#[tokio::test]
async fn the_gateway_gives_the_same_json_as_that_of_etcd_3_4() {
    compare_with("etcd").await;
}

#[tokio::test]
async fn the_gateway_gives_the_same_json_as_that_of_etcd_3_5() {
    compare_with("etcd-3.5").await;
}

async fn compare_with(requirement: &str) {
    let Some(etcd) = Etcd::start(requirement).await else {
        return;
    };
    let cluster = Cluster::start(&["--nodes", "2"]);
    for node in cluster.node_ids() {
        Port::of(&cluster, node).await;
    }
    let mut revisions = Revisions::new();
    let mut differences = Vec::new();
    let lines = include_str!("gateway.txt").lines();
    for (turn, line) in (0..).zip(lines.filter(|line| !line.starts_with('#'))) {
        let (path, body) = line.split_once(' ').expect("a path and a body");
        let objects = if path == "watch" { 2 } else { 1 };
        let mut expected = post(etcd.addr, path, &body.replace('@', ""), objects);
        let body = with_revisions(body, &|revision| revisions.to_catena(revision));
        let mut found = post(address(&cluster, 1 + turn % 2), path, &body, objects);
        let revision = |values: &[Value]| number(&values.first()?["header"]["revision"]);
        if let (Some(etcd), Some(catena)) = (revision(&expected.1), revision(&found.1)) {
            revisions.observe(etcd, catena);
        }
        for value in &mut expected.1 {
            normalize(value, &|revision| revision);
        }
        for value in &mut found.1 {
            normalize(value, &|revision| revisions.to_etcd(revision));
        }
        // The gateway of etcd 3.4 has a wrong status for `FAILED_PRECONDITION`; 3.5 has 400.
        if expected.0 == "412" {
            expected.0 = "400".into();
        }
        // Clients of etcd 3.4 read the message from `error`, which Debian's 3.5 leaves out.
        if let (Some(Value::Object(found)), Some(expected)) =
            (found.1.first_mut(), expected.1.first())
            && requirement == "etcd-3.5"
            && expected.get("error").is_none()
            && found.get("error") == found.get("message")
        {
            found.remove("error");
        }
        if found != expected {
            let (found, expected) = (json!(found), json!(expected));
            differences.push(format!("{line}\n  Catena: {found}\n  etcd:   {expected}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
