//! Grants on key prefixes, for every kind of data request, on a pipe and through every node.

use bytes::Bytes;
use catena_client::{Batch, Client, Error, Expect, ScanRange, SecurityFailure};
use catena_proto::access::FORWARDED_FOR_HEADER;
use catena_proto::errors::Reason;
use catena_proto::wire::{self, batch_change::Op, batch_condition, compare_and_swap_request};
use tonic::Status;

use crate::security::client::{Credentials, reason};
use crate::security::cluster::{NODES, SecureCluster};

/// Prefixes with no grant, `read`, `write`, and both. `b/` spans two shards.
const PREFIXES: [char; 4] = ['n', 'r', 'w', 'b'];
const GRANTS: &str = "--read r/ --write w/ --read-write b/";

/// Each request, and the prefixes on which it must be allowed.
const REQUESTS: [(&str, &str); 22] = [
    ("get", "rb"),
    ("stale get", "rb"),
    ("get many", "rb"),
    ("scan", "rb"),
    ("watch", "rb"),
    ("put", "wb"),
    ("put with a TTL", "wb"),
    ("append", "wb"),
    ("delete", "wb"),
    ("delete range", "b"),
    ("put with the previous value", "b"),
    ("delete with the previous value", "b"),
    ("compare and swap", "b"),
    ("increment", "b"),
    ("batch condition", "rb"),
    ("batch read", "rb"),
    ("batch change", "wb"),
    ("batch branch that is not taken", "wb"),
    ("batch increment", "b"),
    ("scan to the end", ""),
    ("watch to the end", ""),
    ("delete range past the prefix", ""),
];

async fn send(
    credentials: &Credentials,
    addr: &str,
    request: &str,
    prefix: char,
) -> Result<(), Status> {
    let mut kv = credentials.kv(addr);
    let bytes = |suffix: &str| Bytes::from(format!("{prefix}{suffix}"));
    let (key, start_key, mut end_key) = (bytes("/x"), bytes("/"), Some(bytes("0")));
    let own = Bytes::from("b/z");
    let condition = |key| wire::BatchCondition {
        key,
        expect: Some(batch_condition::Expect::Absent(true)),
    };
    let change = |key, op| vec![wire::BatchChange { key, op: Some(op) }];
    let delete = Op::Delete(wire::BatchDelete {});
    let previous_wanted = request.ends_with("previous value");
    if request.ends_with("to the end") {
        end_key = None;
    } else if request.ends_with("past the prefix") {
        end_key = Some(bytes("0\0"));
    }
    let mut batch = wire::Batch::default();
    match request {
        "get" | "stale get" => {
            let stale = (request != "get").then(wire::Stale::default);
            return kv
                .get(wire::GetRequest {
                    key,
                    stale,
                    header: None,
                })
                .await
                .map(drop);
        }
        "get many" => {
            let keys = vec![own, key];
            return kv
                .get_many(wire::GetManyRequest {
                    keys,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        "scan" | "scan to the end" => {
            let mut pages = kv
                .scan(wire::ScanRequest {
                    start_key,
                    end_key,
                    ..Default::default()
                })
                .await?
                .into_inner();
            while pages.message().await?.is_some() {}
            return Ok(());
        }
        "watch" | "watch to the end" => {
            let mut events = kv
                .watch(wire::WatchRequest {
                    start_key,
                    end_key,
                    ..Default::default()
                })
                .await?
                .into_inner();
            return events.message().await.map(drop);
        }
        "put" | "put with a TTL" | "put with the previous value" => {
            let ttl_ms = if request.ends_with("TTL") { 60_000 } else { 0 };
            return kv
                .put(wire::PutRequest {
                    key,
                    ttl_ms,
                    previous_wanted,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        "append" => {
            return kv
                .append(wire::AppendRequest {
                    key,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        "delete" | "delete with the previous value" => {
            return kv
                .delete(wire::DeleteRequest {
                    key,
                    previous_wanted,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        "delete range" | "delete range past the prefix" => {
            return kv
                .delete_range(wire::DeleteRangeRequest {
                    start_key,
                    end_key,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        "compare and swap" => {
            let expect = Some(compare_and_swap_request::Expect::Absent(true));
            return kv
                .compare_and_swap(wire::CompareAndSwapRequest {
                    key,
                    expect,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        "increment" => {
            return kv
                .increment(wire::IncrementRequest {
                    key,
                    by: 1,
                    ..Default::default()
                })
                .await
                .map(drop);
        }
        "batch condition" => {
            (batch.conditions, batch.changes) = (vec![condition(key)], change(own, delete))
        }
        "batch read" => (batch.reads, batch.changes) = (vec![key], change(own, delete)),
        "batch change" => batch.changes = change(key, delete),
        "batch branch that is not taken" => {
            (batch.conditions, batch.otherwise) = (vec![condition(own)], change(key, delete))
        }
        "batch increment" => batch.changes = change(key, Op::Increment(1)),
        other => panic!("unknown request {other}"),
    }
    let batch = Some(batch);
    kv.batch(wire::BatchRequest {
        batch,
        ..Default::default()
    })
    .await
    .map(drop)
}

/// Returns the prefixes on which a request succeeds. Every other result must be a missing grant.
async fn allowed(credentials: &Credentials, addr: &str, request: &str) -> String {
    let mut allowed = String::new();
    for prefix in PREFIXES {
        let mut result = send(credentials, addr, request, prefix).await;
        // A replica of a new cluster may not have its lease yet.
        for _ in 0..1000 {
            if reason(&result) == Some(Reason::NotReady) {
                result = send(credentials, addr, request, prefix).await;
            }
        }
        match reason(&result) {
            Some(Reason::PermissionDenied) => {}
            _ if result.is_ok() => allowed.push(prefix),
            _ => panic!("{request} on {prefix}/ at {addr}: {result:?}"),
        }
    }
    allowed
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn every_request_needs_the_grants_on_all_keys_that_it_touches() {
    let cluster = SecureCluster::start();
    let token = cluster.add_user("alice", GRANTS);
    cluster.admin("put n/x secret");
    // Two of the three nodes forward each write to the head.
    let direct = NODES.map(|node| (node, cluster.bearer(&token)));
    let forwarded = cluster
        .holder("node/2")
        .header(FORWARDED_FOR_HEADER, "user/alice");
    for (node, credentials) in direct.into_iter().chain([(NODES[0], forwarded)]) {
        for (request, expected) in REQUESTS {
            let allowed = allowed(&credentials, &cluster.addr(node), request).await;
            assert_eq!(allowed, expected, "{request} at {node}");
        }
    }
    assert_eq!(cluster.admin("get n/x"), "secret");

    let client = Client::builder([cluster.addr(NODES[0])])
        .ca_file(cluster.path("ca.pem"))
        .token(token);
    let client = client.connect().await.expect("connected");
    let is_allowed = |result: Result<(), Error>| {
        let denied = result
            .as_ref()
            .err()
            .map(|error| (error.security(), error.is_unknown()));
        assert!(
            matches!(
                denied,
                None | Some((Some(SecurityFailure::PermissionDenied), false))
            ),
            "{result:?}"
        );
        result.is_ok()
    };
    for prefix in PREFIXES {
        let key = || format!("{prefix}/x");
        let (read, write) = ("rb".contains(prefix), "wb".contains(prefix));
        let observed = [
            client.get(key()).await.map(drop),
            client
                .scan(ScanRange::prefix(format!("{prefix}/")))
                .next()
                .await
                .map(drop),
            client
                .scan(ScanRange::prefix(format!("{prefix}/")).limited(1))
                .next()
                .await
                .map(drop),
            client.put(key(), "1").await.map(drop),
            client.batch(Batch::new().delete(key())).await.map(drop),
            client.increment(key(), 1).await.map(drop),
            client
                .compare_and_swap(key(), Expect::Absent, "1")
                .await
                .map(drop),
        ];
        let expected = [read, read, read, write, write, read && write, read && write];
        assert_eq!(observed.map(is_allowed), expected, "{prefix}/ with the SDK");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_serves_only_its_owner_also_after_a_restart() {
    let mut cluster = SecureCluster::start();
    let [alice, bob] = ["alice", "bob"].map(|name| cluster.bearer(&cluster.add_user(name, GRANTS)));
    let addrs = NODES.map(|node| cluster.addr(node));
    let row = alice
        .kv(&addrs[0])
        .get(wire::GetRequest {
            key: "b/x".into(),
            ..Default::default()
        })
        .await;
    let shard_id = row.expect("read").into_inner().shard_id;
    let opened = alice
        .kv(&addrs[0])
        .open_session(wire::OpenSessionRequest {
            shard_id,
            ..Default::default()
        })
        .await;
    let session_id = opened.expect("opened").into_inner().session_id;
    let increment = |request_no| wire::IncrementRequest {
        session: Some(wire::SessionRef {
            session_id,
            slot: 0,
            request_no,
            shard_id,
        }),
        key: "b/x".into(),
        by: 1,
        header: None,
    };
    for round in 1..=2 {
        for addr in &addrs {
            let used = bob.kv(addr).increment(increment(round)).await;
            assert_eq!(reason(&used), Some(Reason::UnknownSession), "{used:?}");
            let _ = bob
                .kv(addr)
                .close_session(wire::CloseSessionRequest {
                    shard_id,
                    session_id,
                    header: None,
                })
                .await;
        }
        for addr in &addrs {
            let written = alice
                .kv(addr)
                .increment(increment(round))
                .await
                .expect("the session is open");
            assert_eq!(
                written
                    .into_inner()
                    .outcome
                    .map(|outcome| outcome.number as u64),
                Some(round)
            );
        }
        if round == 1 {
            NODES.into_iter().for_each(|node| cluster.kill(node));
            NODES.into_iter().for_each(|node| cluster.spawn(node));
            cluster.wait_serving();
        }
    }
}
