//! `maxmemory`, which is the quota of a database: `OOM`, the locks that outlast it, and eviction.

use catena_testkit::wait_until;
use rustix::process::Signal;

use super::introspection::info;
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// The renewals of lock libraries, which a script runs after it has compared the token.
const RENEWALS: [&str; 4] = [
    "redis.call('pexpire', KEYS[1], 900000)",
    "redis.call('pexpire', KEYS[1], redis.call('pttl', KEYS[1]) + 1000)",
    "redis.call('set', KEYS[1], ARGV[1], 'PX', 900000)",
    "redis.call('set', KEYS[1], ARGV[1]) redis.call('expire', KEYS[1], 900)",
];

fn configure(client: &mut Connection, pairs: &str) {
    wait_until(&format!("`{pairs}` is set"), || {
        client.run(&format!("CONFIG SET {pairs}")) == Value::ok()
    });
}

#[track_caller]
fn assert_settings(client: &mut Connection, bytes: &str, policy: &str) {
    let expected = Value::bulks(&["maxmemory", bytes, "maxmemory-policy", policy]);
    assert_eq!(client.run("CONFIG GET maxmemory*"), expected);
    assert_eq!(info(client, "maxmemory"), bytes);
    assert_eq!(info(client, "maxmemory_policy"), policy);
}

fn used(client: &mut Connection) -> u64 {
    info(client, "used_memory").parse().expect("a size")
}

fn as_holder(client: &mut Connection, action: &str) -> Value {
    let script = format!("if redis.call('get', KEYS[1]) == ARGV[1] then {action} return 1 end");
    client.call(&["EVAL", &script, "1", "lock", "me"])
}

/// Checks the commands on a full database 0. Those of one pipeline share a commit.
fn assert_only_new_data_is_refused(client: &mut Connection) {
    let (ok, one) = (Some(Value::ok()), Some(Value::Integer(1)));
    let pipeline = [
        ("SET new 1", None),
        ("PEXPIRE lock 900000", one.clone()),
        ("SET lock longer XX PX 900000", None),
        ("SET lock me XX PX 900000", ok.clone()),
        ("SET session 12345 EX 900", ok.clone()),
        ("SET session 123456", None),
        ("SET session 1", ok.clone()),
        ("GETEX lock EX 900", Some(Value::bulk("me"))),
        ("INCR counter", None),
        ("EXPIRE cache:0:0 900", one.clone()),
        // A deletion would make room for the commands that share its commit.
        ("RENAME cache:0:1 cache:0:x", ok.clone()),
        ("COPY lock copy DB 1", one),
        ("SELECT 1", ok.clone()),
        ("SET new 1", ok.clone()),
        ("MOVE new 0", None),
        ("SELECT 0", ok.clone()),
        ("WATCH lock", ok.clone()),
        ("MULTI", ok),
        ("SETEX lock 900 me", Some(Value::simple("QUEUED"))),
        ("EXEC", Some(Value::Array(vec![Value::ok()]))),
    ];
    let lines = pipeline.iter().flat_map(|(line, _)| [*line, "\n"]);
    client.send_raw(String::from_iter(lines).as_bytes());
    for (line, expected) in pipeline {
        let reply = client.read();
        match expected {
            Some(expected) => assert_eq!(reply, expected, "{line}"),
            None => assert!(reply.expect_error("OOM").contains("\"resp/0/\""), "{line}"),
        }
    }
    assert_eq!(client.run("SET session 2 EX 900"), Value::ok());
    client.run("SET session 22").expect_error("OOM");
    assert_eq!(client.run("DEL cache:0:x"), Value::Integer(1));
    for action in RENEWALS.into_iter().chain(["redis.call('del', KEYS[1])"]) {
        assert_eq!(as_holder(client, action), Value::Integer(1), "{action}");
    }
}

#[test]
#[ignore = "slow"]
fn a_full_database_keeps_its_locks_and_evicts_once_it_has_a_policy() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let client = &mut Connection::open_when_serving(cluster.resp_addr(1));
    let value = "v".repeat(1000);
    for part in 0..8 {
        let pairs = (0..250).map(|key| format!(" cache:{part}:{key} {value}"));
        let line = format!("MSET{}", String::from_iter(pairs));
        assert_eq!(client.run(&line), Value::ok());
    }
    assert_eq!(client.run("SET lock me NX EX 900"), Value::ok());
    assert_eq!(client.run("SET session 54321"), Value::ok());
    configure(client, "maxmemory 1mb");
    client
        .run("CONFIG SET maxmemory-policy allkeys-lru maxmemory 1")
        .expect_error("ERR");
    assert_settings(client, "1048576", "noeviction");
    wait_until("the database is full", || {
        client.run("APPEND probe 1").is_error("OOM")
            && (1_800_000..2_300_000).contains(&used(client))
    });
    assert_only_new_data_is_refused(client);

    configure(client, "maxmemory-policy allkeys-lru");
    wait_until("keys are evicted", || {
        info(client, "evicted_keys") != "0" && client.run("SET new 1") == Value::ok()
    });
    configure(client, "maxmemory 0");
    assert_settings(client, "0", "allkeys-lru");

    cluster.kill_master(1);
    client.run("SELECT 1");
    assert_eq!(client.run("CONFIG SET maxmemory 0"), Value::ok());
    wait_until("the node misses the master", || {
        client
            .run("CONFIG SET maxmemory 1gb")
            .is_error("UNAVAILABLE")
    });
    assert_settings(client, "0", "noeviction");
}

#[test]
#[ignore = "slow"]
fn nothing_is_evicted_for_a_write_that_cannot_fit() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let client = &mut Connection::open_when_serving(cluster.resp_addr(1));
    let (small, large) = ("v".repeat(100_000), "v".repeat(750_000));
    for key in 0..7 {
        let ttl = if key < 2 { " EX 900" } else { "" };
        assert_eq!(client.run(&format!("SET {key} {small}{ttl}")), Value::ok());
    }
    configure(client, "maxmemory 1mb maxmemory-policy volatile-lru");
    wait_until("the write is refused", || {
        client.call(&["SET", "large", &large]).is_error("OOM")
    });
    assert_eq!(client.run("DBSIZE"), Value::Integer(7));
    wait_until("evictions make room for a smaller one", || {
        client.call(&["SET", "large", &large[..550_000]]) == Value::ok()
    });
}

#[test]
#[ignore = "slow"]
fn the_old_setting_is_not_confirmed_after_a_change_with_an_unknown_outcome() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let client = &mut Connection::open_when_serving(cluster.resp_addr(1));
    let master = cluster.master(1).pid;
    // The outcome is definite if the node misses the master first.
    wait_until("an outcome is unknown", || {
        signal(master, Signal::CONT);
        configure(client, "maxmemory 1mb");
        configure(client, "maxmemory 2mb");
        signal(master, Signal::STOP);
        client.run("CONFIG SET maxmemory 3mb").is_error("UNKNOWN")
    });
    let reply = client.run("CONFIG SET maxmemory 2mb");
    signal(master, Signal::CONT);
    assert_ne!(reply, Value::ok());
    configure(client, "maxmemory 2mb");
}

#[test]
#[ignore = "slow"]
fn nothing_is_evicted_for_the_space_of_rows_that_are_not_swept_yet() {
    let split = ["--split-keys", "resp/0/m"];
    let cluster = Cluster::start(&[&["--nodes", "1", "--masters", "1"][..], &split].concat());
    let client = &mut Connection::open_when_serving(cluster.resp_addr(1));
    let value = "v".repeat(10_000);
    for (database, removal) in ["ZREMRANGEBYRANK log 0 -2000", "DEL log"]
        .into_iter()
        .enumerate()
    {
        client.run(&format!("SELECT {database}"));
        for start in (0..20_000).step_by(4000) {
            let pairs = (start..start + 4000).map(|number| format!(" {number} {number:0100}"));
            let line = format!("ZADD log{}", String::from_iter(pairs));
            assert_eq!(client.run(&line), Value::Integer(4000));
        }
        // The set takes about 5 MB, and the strings 4 MB.
        configure(client, "maxmemory 6mb maxmemory-policy allkeys-lru");
        wait_until("the database is measured", || used(client) > 4_700_000);
        let before = used(client);
        assert!(client.run(removal).integer() > 0);
        wait_until("the sweep has begun", || used(client) < before - 100_000);
        for batch in 0..80 {
            let pairs = (0..5).map(|key| format!(" session:{batch}:{key} {value}"));
            let line = format!("MSET{}", String::from_iter(pairs));
            wait_until("there is room", || client.run(&line) == Value::ok());
        }
        let keys = 401 - database as i64;
        assert_eq!(client.run("DBSIZE").integer(), keys, "{removal}");
    }
}
