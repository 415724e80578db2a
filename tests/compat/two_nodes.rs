//! Open transactions and an etcd namespace of the releases since catena 0.4, in node directories
//! and in a backup store. `generate/two_nodes.py` wrote them.
//!
//! Node 1 has decided two transactions, whose keys node 2 still locks. Both nodes have prepared a
//! third, which its home on node 2 never decided.

use std::net::TcpListener;
use std::path::Path;

use catena_chainnode::engine::{EngineKind, EngineOptions, open};
use catena_proto::ids::ShardId;
use catena_proto::transaction::TransactionRecord;
use catena_testkit::{http, poll_until, wait_until};
use serde_json::{Value, json};

use crate::compat::fixture;
use crate::compat::nodes::identity;
use crate::compat::one_node::{ENGINES, assert_nothing_set_aside, comparable};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, Finished, catena, run};

/// The directory of each release's fixtures.
const RELEASES: [&str; 3] = ["0.4", "0.5", "0.6"];
/// The addresses in the nodes' stored config. Nodes that move at the same time do not find each
/// other without masters.
const MASTER: &str = "127.0.0.34:17533";
const NODES: [&str; 2] = ["127.0.0.34:17433", "127.0.0.34:17434"];
const HTTP: [&str; 2] = ["127.0.0.34:17733", "127.0.0.34:17734"];
const ETCD: &str = "127.0.0.34:17833";
const DAY_S: i64 = 86_400;

/// Returns the name of each fixture of both nodes, with its engine.
fn pairs() -> impl Iterator<Item = (String, EngineKind)> {
    let of = |release| ENGINES.map(|kind| (format!("{release}/two-nodes-{kind}"), kind));
    RELEASES.into_iter().flat_map(of)
}

/// Starts the node with this index in [`NODES`].
fn start_node(root: &Path, kind: EngineKind, index: usize) -> Daemon {
    let id = (index + 1).to_string();
    let dir = root.join(format!("node-{id}"));
    let cluster = identity(&dir)["cluster_id"].clone();
    let mut serve = catena();
    serve.args([
        "serve",
        "node",
        "--node-id",
        &id,
        "--engine",
        &kind.to_string(),
    ]);
    serve.args(["--cluster-id", cluster.as_str().expect("an id")]);
    serve.args(["--listen", NODES[index], "--http", HTTP[index]]);
    serve.args(["--parent-pid", &std::process::id().to_string()]);
    if index == 0 {
        serve.args(["--etcd-listen", ETCD]);
    }
    Daemon::start(serve.arg("--dir").arg(&dir), dir.with_extension("log"))
}

#[track_caller]
fn wait_open(index: usize, prepares: usize, decisions: usize) {
    let wanted = [
        format!("\ncatena_transaction_open_prepares {prepares}\n"),
        format!("\ncatena_transaction_open_decisions {decisions}\n"),
    ];
    wait_until(&format!("{} reports {wanted:?}", HTTP[index]), || {
        let page = http::get(HTTP[index], "/metrics").body;
        wanted.iter().all(|line| page.contains(line))
    });
}

/// Returns the rows of a scan that are outside the etcd namespace.
fn own_rows(scan: Finished) -> Vec<Value> {
    let mut rows = scan.ended(0).lines();
    rows.retain(|row| {
        !row["key"]
            .as_str()
            .is_some_and(|key| key.starts_with("etcd/"))
    });
    comparable(rows)
}

/// Calls etcd's JSON gateway.
fn etcd(addr: &str, path: &str, request: &Value) -> Value {
    let response = http::send(addr, &format!("POST /v3/{path}"), "", &request.to_string());
    serde_json::from_str(&response.body).unwrap_or_default()
}

/// Removes a response's header, and rounds the remaining TTL of a lease to days.
fn comparable_response(mut response: Value) -> Value {
    if let Some(fields) = response.as_object_mut() {
        fields.remove("header");
    }
    if let Some(ttl) = response["TTL"]
        .as_str()
        .and_then(|ttl| ttl.parse::<i64>().ok())
    {
        response["TTL"] = json!((ttl + DAY_S / 2) / DAY_S);
    }
    response
}

/// Repeats the recorded reads, and then revokes a lease.
fn assert_etcd(addr: &str, reads: &[Value]) {
    let latest = json!({"key": "Lw==", "range_end": "MA=="});
    let mut found = Value::Null;
    let is_served = poll_until(|| {
        found = etcd(addr, "kv/range", &latest);
        found["kvs"].is_array()
    });
    assert!(is_served, "{found}");
    let last = reads.iter().rfind(|read| read["path"] == "kv/range");
    assert_eq!(found["kvs"], last.expect("a range")["response"]["kvs"]);
    for read in reads {
        let found = etcd(
            addr,
            read["path"].as_str().expect("a path"),
            &read["request"],
        );
        let expected = comparable_response(read["response"].clone());
        assert_eq!(comparable_response(found), expected, "{}", read["request"]);
    }

    // Revoking a lease deletes exactly its keys.
    let mut kept = found["kvs"].as_array().expect("keys").clone();
    kept.retain(|kv| kv["lease"] != "7");
    etcd(addr, "lease/revoke", &json!({"ID": 7}));
    assert_eq!(etcd(addr, "kv/range", &latest)["kvs"], json!(kept));
}

/// Returns the kind and the home key of each open record in the state of a node, whose shard has
/// the same ID.
fn flushed_records(root: &Path, kind: EngineKind, id: u64) -> Vec<String> {
    let state = root.join(format!("node-{id}/state"));
    let engine = open::open(kind, &state, EngineOptions::default()).expect("the engine opens");
    let view = engine.view().expect("a view");
    let mut found = Vec::new();
    for record in view.transactions(ShardId::new(id)).expect("the records") {
        let (what, home) = match TransactionRecord::decode(record.bytes).expect("a record") {
            TransactionRecord::Prepare(prepare) => ("prepare", prepare.home),
            TransactionRecord::Decision(decision) => ("decision", decision.home),
            other => panic!("{other:?} is not open"),
        };
        found.push(format!("{what} {}", home.escape_ascii()));
    }
    found.sort();
    found
}

#[test]
fn the_engines_find_the_open_records_that_were_flushed() {
    let expected = [
        "decision a/absent",
        "decision a/balance",
        "prepare z/undecided",
    ];
    for (name, kind) in pairs() {
        let dir = fixture::unpack(&name);
        assert_eq!(flushed_records(dir.path(), kind, 1), expected, "{name}");
        let unexpected = flushed_records(dir.path(), kind, 2);
        assert!(unexpected.is_empty(), "{name}: {unexpected:?}");
    }
}

#[test]
fn killed_nodes_resolve_their_transactions_and_keep_the_etcd_history_and_leases() {
    // The nodes dial a master that never responds. Its address is also the lock on theirs, for which
    // another run of this test may wait.
    let mut master = None;
    wait_until("no other test uses the nodes' addresses", || {
        master = TcpListener::bind(MASTER).ok();
        master.is_some()
    });
    for (name, kind) in pairs() {
        let dir = fixture::unpack(&name);
        // Alone, node 2 can abort only the transaction whose home it is.
        let _second = start_node(dir.path(), kind, 1);
        wait_open(1, 2, 0);
        let _first = start_node(dir.path(), kind, 0);
        wait_open(0, 0, 0);
        wait_open(1, 0, 0);

        let flags = ["--endpoints", NODES[0], "--timeout", "60s"];
        let found = own_rows(run(&[&["scan", "--output", "json"][..], &flags].concat()));
        let expected = comparable(fixture::lines(&format!("{name}.rows.jsonl")));
        // A key's version is the position of its resolve, which depends on the timing.
        let without_new_versions = |mut rows: Vec<Value>| {
            let is_resolved = |row: &&mut Value| {
                row["key"].as_str().is_some_and(|key| key.starts_with("z/"))
                    && row["value"] != "old"
            };
            for row in rows.iter_mut().filter(is_resolved) {
                row["version"] = Value::Null;
            }
            rows
        };
        assert_eq!(
            without_new_versions(found),
            without_new_versions(expected),
            "{name}"
        );
        assert_etcd(ETCD, &fixture::lines(&format!("{name}.etcd.jsonl")));
        for node in ["node-1", "node-2"] {
            assert_nothing_set_aside(&dir.path().join(node));
        }
    }
}

#[test]
fn a_backup_store_restores_the_decided_transactions_and_the_etcd_keys_and_leases() {
    for release in RELEASES {
        assert_restores(&format!("{release}/two-nodes"));
    }
}

fn assert_restores(name: &str) {
    let dir = fixture::unpack(&format!("{name}-backup-store"));
    let store = dir.path().to_str().expect("UTF-8");
    run(&["backup", "verify", store]).ended(0);
    let cluster = Cluster::start(&["--nodes", "1"]);
    cluster
        .run(&["backup", "restore", store, "--keys-only"])
        .ended(0);
    let expected = comparable(fixture::lines(&format!("{name}-backup-store.rows.jsonl")));
    assert_eq!(
        own_rows(cluster.run(&["scan", "--output", "json"])),
        expected
    );

    // A restore compacts the history.
    let mut reads = fixture::lines(&format!("{name}-fjall.etcd.jsonl"));
    let last = reads.iter().rposition(|read| read["path"] == "kv/range");
    reads.drain(..last.expect("a range"));
    reads[0]["request"]["revision"] = json!(0);
    let addr = cluster.node(1).etcd.expect("a listener").to_string();
    assert_etcd(&addr, &reads);
}
