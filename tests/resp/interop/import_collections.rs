//! `catena import-redis` of hashes, lists, sets, sorted sets and streams.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use catena_proto::limits::VALUE_BYTES_MAX;
use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use serde_json::json;

use super::differential::assert_same_contents;
use super::import::start_redis;
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, Finished, finish};

/// Makes a key of each type with `ARGV[2]` elements, each padded by `ARGV[3]` bytes.
pub(super) const FILL: &str = "local name, pad = ARGV[1], ('x'):rep(ARGV[3]) for i = 1, ARGV[2] + 0 do \
    redis.call('hset', 'hash' .. name, i, pad) redis.call('sadd', 'set' .. name, i .. pad) \
    redis.call('rpush', 'list' .. name, i .. pad) \
    redis.call('zadd', 'zset' .. name, i % 7 / 3, i .. pad) \
    redis.call('xadd', 'stream' .. name, i, 'f', pad, 'f', i) end";
const READER: &str = "user reader on >pw ~* +@read +info";

pub(super) fn run_all(redis: &mut Connection, lines: &[&str]) {
    for line in lines {
        let reply = redis.run(line);
        assert!(!reply.is_error(""), "{line}: {reply:?}");
    }
}

/// Imports `key` through a proxy, which calls `hook` with 1, 2 and so on before each `command`.
fn import_with_hook(
    cluster: &Cluster,
    (login, redis): (&str, SocketAddr),
    [command, key]: [&str; 2],
    hook: &mut dyn FnMut(usize),
) -> Finished {
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("redis://{login}{}", proxy.local_addr().expect("an address"));
    let mut import = cluster.command(&["import-redis", &url, "--match", key]);
    import.args(["--output", "json", "--timeout", "120s"]);
    let import = std::thread::spawn(move || finish(&mut import, b""));
    let (mut client, _) = proxy.accept().expect("a connection");
    let mut server = TcpStream::connect(redis).expect("Redis accepts");
    let [mut from, mut to] = [&server, &client].map(|socket| socket.try_clone().expect("a socket"));
    to.set_nodelay(true).expect("the socket is open");
    std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    let (mut buffer, mut sent, mut calls) = ([0; 4096], String::new(), 0);
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        sent += &String::from_utf8_lossy(&buffer[..length]);
        while calls < sent.matches(command).count() {
            calls += 1;
            hook(calls);
        }
        server.write_all(&buffer[..length]).expect("Redis reads");
    }
    let _ = server.shutdown(Shutdown::Both);
    import.join().expect("the command ends")
}

#[test]
#[ignore = "slow"]
fn every_type_is_copied_with_its_ttl_and_streams_with_their_groups() {
    let dir = tempfile::tempdir().expect("a directory");
    let user = "user strings on >pw ~* +info +scan +type +strlen +get +pttl";
    let Some((_server, addr, mut redis)) = start_redis(dir.path(), user) else {
        return;
    };
    redis.call(&["EVAL", FILL, "0", "", "3", "1"]);
    redis.call(&["EVAL", FILL, "0", "-large", "1100", "1100"]);
    run_all(
        &mut redis,
        &[
            "ZADD zset -inf low 1e-300 tiny",
            "EXPIRE set 90000",
            "EXPIRE hash-large 90000",
            "XGROUP CREATE empty g $ MKSTREAM",
        ],
    );
    for key in ["stream", "stream-large"] {
        for line in [
            "XGROUP CREATE key g 0",
            "XGROUP CREATE key late $",
            "XGROUP CREATECONSUMER key g idle",
            "XREADGROUP GROUP g alice COUNT 1050 STREAMS key >",
            "XCLAIM key g bob 0 1 IDLE 90000000 RETRYCOUNT 7",
            "XDEL key 2 1100",
        ] {
            run_all(&mut redis, &[&line.replace("key", key)]);
        }
    }
    let keys = redis.run("KEYS *");
    redis.call(&["RPUSH", "huge", "a", &"v".repeat(VALUE_BYTES_MAX + 1)]);
    let cluster = Cluster::start_with_resp(1);
    let mut catena = Connection::open(cluster.resp_addr(1));
    run_all(
        &mut catena,
        &["HSET hash old 1", "SET list-large old EX 90000"],
    );
    let import = |login: &str, status| {
        let url = format!("redis://{login}{addr}");
        let copied = cluster.run(&[
            "import-redis",
            &url,
            "--output",
            "json",
            "--timeout",
            "120s",
        ]);
        copied.ended(status).lines().pop().expect("a result")
    };

    let result = import("strings:pw@", 1);
    assert!(
        result["skipped_by_reason"]["hash"] == 2 && result["complete"] == false,
        "{result}"
    );
    // Only the copy reads the elements.
    let result = import("", 6);
    assert!(
        result["copied"] == 11 && result["complete"] == false,
        "{result}"
    );
    assert_eq!(result["skipped_by_reason"], json!({"value_too_large": 1}));
    assert_eq!(catena.run("DBSIZE"), Value::Integer(11));
    for key in keys.items().iter().map(Value::text) {
        assert_same_contents(&mut redis, &mut catena, &key);
        let [old, new] = [&mut redis, &mut catena].map(|server| server.call(&["TTL", &key]));
        assert!(
            old.integer().abs_diff(new.integer()) < 1000,
            "{key}: {new:?}"
        );
    }
    for line in [
        "XAUTOCLAIM stream g carol 80000000 0",
        "XREADGROUP GROUP g bob COUNT 1 STREAMS stream-large >",
        "XACK stream-large g 1 2 1050 1099",
    ] {
        assert_eq!(catena.run(line), redis.run(line), "{line}");
    }
}

#[test]
#[ignore = "slow"]
fn a_collection_that_changes_between_pages_is_read_again_or_named() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some((_server, addr, mut redis)) = start_redis(dir.path(), READER) else {
        return;
    };
    redis.call(&["EVAL", FILL, "0", "", "1001", "0"]);
    run_all(
        &mut redis,
        &["XTRIM stream MAXLEN 20", "XGROUP CREATE stream g 0"],
    );
    let cluster = Cluster::start_with_resp(1);
    let mut catena = Connection::open(cluster.resp_addr(1));
    // No change alters the length. The reader may not use `WATCH`, which misses deliveries anyway.
    for (login, read @ [_, key], turn, change) in [
        ("", ["LRANGE", "list"], 2, "RPOPLPUSH list list"),
        ("reader:pw@", ["LRANGE", "list"], 2, "RPOPLPUSH list list"),
        (
            "",
            ["XPENDING", "stream"],
            1,
            "XREADGROUP GROUP g c COUNT 1 STREAMS stream >",
        ),
    ] {
        catena.call(&["SET", key, "old"]);
        let always = import_with_hook(&cluster, (login, addr), read, &mut |_| {
            run_all(&mut redis, &[change])
        });
        let lines = always.ended(1).lines();
        assert_eq!(
            lines[0],
            json!({"database": 0, "key": key, "reason": "changing"})
        );
        assert_eq!(lines[1]["complete"], false);
        assert_eq!(catena.call(&["GET", key]), Value::bulk("old"));

        let once = import_with_hook(&cluster, (login, addr), read, &mut |call| {
            if call == turn {
                run_all(&mut redis, &[change]);
            }
        });
        assert_eq!(once.ended(0).json()["complete"], true);
        assert_same_contents(&mut redis, &mut catena, key);
    }
}

#[test]
#[ignore = "slow"]
fn a_quota_that_is_reached_within_a_collection_leaves_the_old_key() {
    if skips_long_check() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let Some((_server, addr, mut redis)) = start_redis(dir.path(), "") else {
        return;
    };
    redis.call(&["EVAL", FILL, "0", "", "700", "10000"]);
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let mut catena = Connection::open_when_serving(cluster.resp_addr(1));
    catena.run("SET list old");
    let failed = import_with_hook(&cluster, ("", addr), ["LRANGE", "list"], &mut |call| {
        assert_eq!(catena.run("GET list"), Value::bulk("old"));
        if call == 5 {
            wait_until("the quota is set", || {
                catena.run("CONFIG SET maxmemory 1mb") == Value::ok()
            });
            wait_until("the staged rows exceed it", || {
                catena.run("APPEND probe 1").is_error("OOM")
            });
        }
    });
    let error = failed.text() + &failed.stderr;
    assert!(
        failed.status != 0 && error.contains("quota_exceeded") && error.contains("resp/0/"),
        "{failed:?}"
    );
    assert_eq!(catena.run("GET list"), Value::bulk("old"));
    wait_until("the staged rows are freed", || {
        catena.run("SET new 1") == Value::ok()
    });
}
