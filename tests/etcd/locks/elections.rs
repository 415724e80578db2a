//! Leaders, their values and their observers.

use std::io::{BufRead, BufReader, Write};

use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::{LeaderKey, LeaseRevokeRequest, ProclaimRequest, ResignRequest};
use serde_json::Value;
use tonic::Code;

use super::{Observer, Waiting, campaign, grant_all, leader};
use crate::etcd::port::{Port, address};
use crate::etcd::requests::{compact, delete, put, txn};
use crate::harness::Cluster;
use crate::security::client::socket;

const NOT_LEADER: &str = "election: not leader";

fn proclaim(leader: &LeaderKey, value: &str) -> ProclaimRequest {
    ProclaimRequest {
        leader: Some(leader.clone()),
        value: value.to_owned().into(),
    }
}

fn resign(leader: &LeaderKey) -> ResignRequest {
    let leader = Some(leader.clone());
    ResignRequest { leader }
}

#[tokio::test]
async fn only_the_current_leadership_can_proclaim_or_resign() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&cluster, 1).await;
    grant_all(&port, 1..=3).await;
    let elect = async |value| {
        let response = port.ok(campaign("e", 1, value)).await;
        response.leader.expect("a leader")
    };
    let current = async || port.ok(leader("e")).await.kv.expect("a key");
    port.refuses(leader("e"), Code::Unknown, "election: no leader")
        .await;
    let old = elect("a").await;
    assert_eq!(
        (&old.name[..], &old.key[..], old.lease),
        (&b"e"[..], &b"e/1"[..], 1)
    );
    assert_eq!(elect("b").await, old);
    let kv = current().await;
    assert_eq!((&kv.value[..], kv.create_revision), (&b"b"[..], old.rev));

    port.ok(delete("e/1")).await;
    for rev in [old.rev, 0] {
        let request = proclaim(&LeaderKey { rev, ..old.clone() }, "stale");
        port.refuses(request, Code::Unknown, NOT_LEADER).await;
    }
    let new = elect("c").await;
    assert!(new.rev > old.rev);
    port.refuses(proclaim(&old, "stale"), Code::Unknown, NOT_LEADER)
        .await;
    port.ok(resign(&old)).await;
    assert_eq!(current().await.value, "c");
    let large = "v".repeat(1 << 20);
    let without_lease = LeaderKey {
        lease: 0,
        ..new.clone()
    };
    port.ok(proclaim(&without_lease, &large)).await;
    let kv = current().await;
    assert!(kv.value == large && kv.lease == 1);

    // A candidate whose lease ends learns of it at once, and never leads.
    let lost = Waiting::start(&port, campaign("e", 2, "lost"), "e/2").await;
    let next = Waiting::start(&port, campaign("e", 3, &large), "e/3").await;
    port.ok(LeaseRevokeRequest { id: 2 }).await;
    assert_eq!(lost.end().await, Err((Code::Unknown, NOT_LEADER.into())));
    assert!(next.is_pending());
    port.ok(resign(&new)).await;
    next.end().await.expect("elected");
    assert_eq!(current().await.key, "e/3");
}

#[tokio::test]
async fn an_observer_gets_each_leader_and_value_and_no_other_candidate() {
    let cluster = Cluster::start(&["--nodes", "2"]);
    let (one, two) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    grant_all(&one, 1..=4).await;
    let mut observer = Observer::start(&two, "e").await.expect("a stream");
    let first = one.ok(campaign("e", 1, "a")).await.leader.expect("a key");
    let quitter = Waiting::start(&one, campaign("e", 2, "never"), "e/2").await;
    let second = Waiting::start(&one, campaign("e", 3, "c"), "e/3").await;
    drop(quitter);
    one.wait_gone("e/2").await;
    one.ok(proclaim(&first, "b")).await;
    one.fill("between", 5000, 0).await;
    one.ok(resign(&first)).await;
    let second = second.end().await.expect("elected").leader.expect("a key");
    one.ok(resign(&second)).await;
    // Of keys with one create revision, the lowest leads, whichever was put first.
    let puts = [put("e/z", "never"), put("e/y", "d")];
    one.ok(txn(puts.map(Request::RequestPut))).await;
    for value in ["a", "b", "c", "d"] {
        assert_eq!(observer.next().await, Ok(value.into()));
    }

    let mut connection = socket(&address(&cluster, 1).to_string()).expect("a connection");
    // In HTTP/1.0, a response is not chunked.
    let body = r#"{"name": "ZQ=="}"#;
    let head = format!("HTTP/1.0\r\ncontent-length: {}", body.len());
    write!(connection, "POST /v3/election/observe {head}\r\n\r\n{body}").expect("sent");
    let lines = BufReader::new(connection).lines();
    let mut results = lines.filter_map(|line| serde_json::from_str(&line.expect("a line")).ok());
    let mut next = || {
        results
            .next()
            .map(|next: Value| next["result"]["kv"]["value"].clone())
    };
    assert_eq!(next(), Some("ZA==".into()));
    one.put("e/y", "e").await;
    assert_eq!(next(), Some("ZQ==".into()));
}

#[tokio::test]
#[ignore = "slow"]
async fn an_observer_that_falls_behind_a_compaction_continues_with_the_current_leader() {
    const VALUES: usize = 40;
    let cluster = Cluster::start(&["--nodes", "1"]);
    let (port, other) = (Port::of(&cluster, 1).await, Port::of(&cluster, 1).await);
    let mut observer = Observer::start(&other, "e").await.expect("a stream");
    // More than the connection buffers.
    for _ in 0..VALUES {
        port.put("e/1", &"v".repeat(1 << 20)).await;
    }
    port.ok(compact(port.put("e/1", "last").await)).await;
    let mut received = 0;
    while observer.next().await.expect("a value") != "last" {
        received += 1;
    }
    assert!(received < VALUES, "the observer was never behind");
}
