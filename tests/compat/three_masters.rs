//! A complete cluster of catena 0.6 and its copies, with Redis collections, quotas, passwords,
//! watch history and a paused rollout. `generate/three_masters.py` wrote them.

use std::io::Write;
use std::net::SocketAddr;

use catena_master::backup::Backup;
use catena_testkit::wait_until;
use serde_json::Value;

use crate::compat::fixture;
use crate::compat::masters::assert_covers;
use crate::compat::one_node::{comparable, printed};
use crate::compat::redis_replies::assert_replies;
use crate::compat::stored_cluster::{HostLock, StoredCluster};
use crate::compat::together::assert_writable;
use crate::harness::wire::{Connection, Value as Reply, encode};
use crate::harness::{Cluster, catena, run};

const HOST: &str = "127.0.0.36";
const IDS: [usize; 3] = [1, 2, 3];
const FIRST_RESP_PORT: usize = 17633;
/// The reads of every Redis key, and the writes that follow them, each with its reply.
const READS: &str = "0.6/three-masters.reads.jsonl";
const WRITES: &str = "0.6/three-masters.writes.jsonl";
const MASTERS_BACKUP: &str = "0.6/three-masters.backup";

/// Returns one part of what the release reported about the cluster.
fn recorded(part: &str) -> Value {
    fixture::lines("0.6/three-masters.json").remove(0)[part].take()
}

fn recorded_lines(part: &str) -> Vec<Value> {
    serde_json::from_value(recorded(part)).expect("a list")
}

/// Returns only these fields of each line.
fn fields(lines: &[Value], names: &[&str]) -> Vec<Value> {
    let of = |line: &Value| Value::from_iter(names.iter().map(|name| (*name, line[name].clone())));
    lines.iter().map(of).collect()
}

#[track_caller]
fn assert_quotas(found: &[Value]) {
    let names = ["kind", "name", "measure", "limit", "evict"];
    let expected = recorded_lines("quotas");
    assert_eq!(fields(found, &names), fields(&expected, &names));
}

/// Logs in with the user's stored password, once the node serves.
fn log_in(addr: SocketAddr, user: &str) -> Connection {
    let password = recorded("passwords")[user].take();
    let password = password.as_str().expect("a password");
    let mut serving = None;
    wait_until(&format!("{addr} serves {user}"), || {
        let mut redis = Connection::open(addr);
        let mut call = |words: &[&str]| {
            let sent = redis.stream().write_all(&encode(words));
            sent.and_then(|()| redis.try_read()).ok()
        };
        let is_served = call(&["AUTH", user, password]) == Some(Reply::ok())
            && matches!(call(&["DBSIZE"]), Some(Reply::Integer(_)));
        serving = is_served.then_some(redis);
        is_served
    });
    serving.expect("a connection")
}

#[track_caller]
fn assert_passwords(addr: SocketAddr) {
    let mut redis = log_in(addr, "default");
    for (user, password) in [
        ("shop", "the password of default"),
        ("former", "the password of former"),
    ] {
        redis
            .call(&["AUTH", user, password])
            .expect_error("WRONGPASS");
    }
}

fn resp_addr(node: usize) -> SocketAddr {
    let addr = format!("{HOST}:{}", FIRST_RESP_PORT + node - 1);
    addr.parse().expect("an address")
}

/// Unpacks the cluster, and starts its nodes.
fn start_nodes() -> StoredCluster {
    let mut cluster = StoredCluster::new(fixture::unpack("0.6/three-masters"), HOST, 3, 3);
    // Later releases may not use this file, but must open a directory that has it.
    assert!(cluster.path("node-1/redis-workers.json").exists());
    for (id, engine) in IDS.into_iter().zip(["lsm", "lsm", "sled"]) {
        let resp = resp_addr(id).to_string();
        let flags = ["--resp-listen", &resp, "--plaintext-passwords"];
        cluster.start_node(id, &[&flags[..], &["--engine", engine]].concat());
    }
    cluster
}

/// Asserts that the masters have the recorded users, quotas and floors.
#[track_caller]
fn assert_masters_state(cluster: &StoredCluster) {
    assert_covers(&cluster.lines("user list"), &recorded("users"));
    assert_quotas(&cluster.lines("quota list"));
    let names = ["shard", "start", "end", "min_copies"];
    let chains = fields(&cluster.lines("chain list"), &names);
    assert_eq!(chains, fields(&recorded_lines("chains"), &names));
}

/// Asserts that a watch gets the changes from before every node's disk was replaced.
#[track_caller]
fn assert_history(cluster: &StoredCluster) {
    let watch = recorded("watch");
    let token = watch["token"].as_str().expect("a token");
    let count = watch["events"].as_array().expect("events").len();
    let mut lines = cluster.lines(&format!("watch --prefix a/ --from {token} --limit {count}"));
    lines.retain(|line| line["type"] != "progress");
    assert_covers(&lines, &watch["events"]);
}

#[test]
fn killed_masters_and_nodes_continue_with_all_that_they_had() {
    let _host = HostLock::take(HOST);
    let mut cluster = start_nodes();
    // The nodes come first, so that no master can replace what one of them fails to read.
    for id in IDS {
        assert_replies(&mut log_in(resp_addr(id), "shop"), READS);
    }
    assert_passwords(resp_addr(1));
    let rows = comparable(cluster.lines("scan --to resp/"));
    assert_eq!(rows, comparable(recorded_lines("rows")));
    assert_history(&cluster);
    wait_until("the rows of the deleted list are swept", || {
        cluster.lines("scan --prefix resp/0/deleted:").is_empty()
    });

    for id in IDS {
        cluster.start_master(id, &[]);
    }
    cluster.wait_healthy();
    assert_masters_state(&cluster);
    let names = ["state", "version", "changes", "wave", "nodes"];
    let rollout = fields(&cluster.lines("rollout status"), &names);
    assert_eq!(rollout, fields(&[recorded("rollout")], &names));

    let mut redis = log_in(resp_addr(1), "shop");
    assert_replies(&mut redis, WRITES);
    assert_writable(&cluster, &["a/new", "resp/0/g", "z/new"]);
    assert_eq!(redis.run("SELECT 1"), Reply::ok());
    wait_until("the quota of database 1 refuses a push", || {
        redis.run("RPUSH jobs more").is_error("OOM")
    });
    cluster.assert_directories_kept();
}

#[test]
#[ignore = "slow"]
fn masters_that_are_restored_from_their_backup_take_over_the_stored_nodes() {
    let path = fixture::path(MASTERS_BACKUP);
    let backup = Backup::read(&std::fs::read(&path).expect("the file")).expect("a backup");
    assert_covers(&backup.state, &fixture::lines(MASTERS_BACKUP)[1]["state"]);

    let _host = HostLock::take(HOST);
    let mut cluster = start_nodes();
    for id in IDS {
        std::fs::remove_dir_all(cluster.path(format!("master-{id}"))).expect("a directory");
        cluster.start_master(id, &["--restore", path.to_str().expect("UTF-8")]);
    }
    cluster.wait_healthy();
    assert_masters_state(&cluster);
    assert_replies(&mut log_in(resp_addr(1), "shop"), WRITES);
}

#[test]
fn a_backup_store_restores_the_collections_passwords_and_quotas() {
    let dir = fixture::unpack("0.6/three-masters-backup-store");
    let store = dir.path().to_str().expect("UTF-8");
    run(&["backup", "verify", store]).ended(0);
    let mut program = catena();
    program.env("CATENA_PLAINTEXT_PASSWORDS", "true");
    let flags = ["--secure", "--masters", "1", "--nodes", "1"];
    let cluster = Cluster::start_with_program(program, &flags);
    let admin = |args: &[&str]| {
        let args = [args, &["--output", "json", "--timeout", "60s"]].concat();
        printed(cluster.run_as_printed(false, &args))
    };
    admin(&["backup", "restore", store]);

    let rows = comparable(admin(&["scan", "--to", "resp/"]));
    assert_eq!(rows, comparable(recorded_lines("rows")));
    assert_quotas(&admin(&["quota", "list"]));
    assert_passwords(cluster.resp_addr(1));
    let mut redis = log_in(cluster.resp_addr(1), "shop");
    assert_replies(&mut redis, READS);
    assert_replies(&mut redis, WRITES);
}

#[test]
fn an_export_is_imported_with_its_collections() {
    let dir = fixture::unpack("0.6/three-masters-export");
    let file = dir.path().join("export.jsonl").display().to_string();
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    cluster.wait_healthy();
    cluster.run(&["import", &file]).ended(0);

    // An import gives the keys new versions.
    let names = ["key", "value", "ttl_ms"];
    let rows = printed(cluster.run(&["scan", "--to", "resp/", "--output", "json"]));
    let expected = comparable(recorded_lines("rows"));
    assert_eq!(fields(&comparable(rows), &names), fields(&expected, &names));
    let mut redis = Connection::open_when_serving(cluster.resp_addr(1));
    assert_replies(&mut redis, READS);
    assert_replies(&mut redis, WRITES);
}
