//! `catena export --format redis`, into a real Redis and back.

use super::differential::assert_same_contents;
use super::import::start_redis;
use super::import_collections::{FILL, run_all};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, finish, tools};

/// Counts the keys of the selected database, after checking that both servers have the same.
#[track_caller]
fn assert_same_database(redis: &mut Connection, catena: &mut Connection) -> usize {
    let keys = catena.run("KEYS *");
    assert_eq!(redis.run("DBSIZE").integer(), keys.items().len() as i64);
    for key in keys.items().iter().map(Value::text) {
        assert_same_contents(redis, catena, &key);
        let [copy, original] =
            [&mut *redis, catena].map(|server| server.call(&["PEXPIRETIME", &key]).integer());
        assert!(copy.abs_diff(original) < 60_000, "{key}: {copy} {original}");
    }
    keys.items().len()
}

#[test]
#[ignore = "slow"]
fn every_type_leaves_with_its_ttl_and_streams_with_their_groups() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some((_server, addr, mut redis)) = start_redis(dir.path(), "") else {
        return;
    };
    let cluster = Cluster::start_with_resp_split(1, &["resp/0/m"]);
    let mut catena = Connection::open(cluster.resp_addr(1));
    for (name, count) in [("", "3"), ("-large", "1100")] {
        assert!(
            catena
                .call(&["EVAL", FILL, "0", name, count, "40"])
                .is_nil()
        );
    }
    for key in ["stream", "stream-large"] {
        for line in [
            "XGROUP CREATE key g 0",
            "XGROUP CREATE key late $",
            "XGROUP CREATECONSUMER key g idle",
            "XREADGROUP GROUP g alice COUNT 1050 STREAMS key >",
            "XCLAIM key g bob 0 1 2 IDLE 90000000 RETRYCOUNT 7",
            "XTRIM key MINID 2",
        ] {
            run_all(&mut catena, &[&line.replace("key", key)]);
        }
    }
    run_all(
        &mut catena,
        &[
            "XDEL stream-large 5 1100",
            "XADD emptied MAXLEN 0 7 f v",
            "XGROUP CREATE unused g $ MKSTREAM",
            "XGROUP DESTROY unused g",
            "ZADD zset -inf low 1e-300 tiny",
            "PFADD visitors a b c",
            "SET session alice EX 90000",
            "EXPIRE hash-large 90000",
            "SELECT 12",
            "RPUSH list other",
            "SELECT 0",
        ],
    );
    catena.call(&[&b"SET"[..], b"line\r\n", b"\xff\r\n\0"]);
    cluster.run(&["put", "resp/1x", "no Redis key"]).ended(0);
    run_all(
        &mut redis,
        &["RPUSH list-large old", "SET stream old EX 600"],
    );

    let file = dir.path().join("export").display().to_string();
    let plain = cluster.json(&["export", &file, "--prefix", "resp/0/"]);
    assert!(
        plain["keys"] == 15 && plain["rows"].as_u64() > Some(3000),
        "{plain}"
    );
    let result = cluster.json(&["export", &file, "--format", "redis"]);
    assert!(
        result["keys"] == 16 && result["consistent"] == true,
        "{result}"
    );
    let by_shard = cluster.run(&["export", "-", "--format", "redis", "--per-shard"]);
    let by_shard = by_shard.ended(0);
    let summary = format!("exported 16 keys in {} commands\n", result["commands"]);
    assert_eq!(by_shard.stderr, summary);
    for commands in [std::fs::read(&file).expect("the export"), by_shard.stdout] {
        let mut cli = tools::redis("redis-cli").expect("it comes with the server");
        cli.args(["-p", &addr.port().to_string(), "--pipe"]);
        let sent = finish(&mut cli, &commands).ended(0).text();
        let expected = format!("errors: 0, replies: {}\n", result["commands"]);
        assert!(sent.ends_with(&expected), "{sent}");
        for (select, keys) in [("SELECT 12", 1), ("SELECT 0", 15)] {
            assert_eq!(redis.run(select), catena.run(select));
            assert_eq!(assert_same_database(&mut redis, &mut catena), keys);
        }
    }
    assert_eq!(redis.run("PFCOUNT visitors"), Value::Integer(3));
    let due = redis.run("XPENDING stream g IDLE 80000000 - + 9");
    assert_eq!(due.items().len(), 2, "{due:?}");

    let refused = cluster.run(&["export", "-", "--format", "redis", "--prefix", "session"]);
    assert!(refused.ended(2).stderr.contains("--prefix resp/0/"));
    let refused = cluster.run(&["import", &file]).ended(1).stderr;
    assert!(refused.contains("redis-cli --pipe"), "{refused}");
    run_all(&mut redis, &["SAVE"]);
    let rdb = dir.path().join("dump.rdb").display().to_string();
    for import in ["import", "import-redis"] {
        let refused = cluster.run(&[import, &rdb]).ended(2).stderr;
        assert!(
            refused.contains("an RDB file") && refused.contains("--dbfilename"),
            "{refused}"
        );
    }

    // The way back in leads to the same keys.
    run_all(&mut catena, &["FLUSHALL"]);
    let url = format!("redis://{addr}");
    cluster
        .run(&["import-redis", &url, "--timeout", "120s"])
        .ended(0);
    assert_eq!(assert_same_database(&mut redis, &mut catena), 15);
}
