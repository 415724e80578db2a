//! Commands, transactions and scripts whose keys are in several shards.

use catena_testkit::wait_until;

use crate::harness::collections::{Clients, push_line};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, catena};
use crate::resp::concurrency::beside;

const SPLIT_KEYS: &[&str] = &["resp/0/m"];

/// Sends a pipeline, and returns its last reply.
fn last_reply(connection: &mut Connection, lines: &[&str]) -> Value {
    connection.send_raw(format!("{}\n", lines.join("\n")).as_bytes());
    (1..lines.len()).for_each(|_| drop(connection.read()));
    connection.read()
}

#[test]
fn commands_transactions_and_scripts_span_shards() {
    let cluster = Cluster::start_with_resp_split(1, SPLIT_KEYS);
    let [mut own, mut other] = [(); 2].map(|()| Connection::open(cluster.resp_addr(1)));
    for (line, expected) in [
        ("MSET a 1 z 2", Value::ok()),
        ("MSETNX b 0 z 0", Value::Integer(0)),
        ("EXISTS a b z", Value::Integer(2)),
        ("MSETNX b 3 y 4", Value::Integer(1)),
        ("EXPIRE a 1000", Value::Integer(1)),
        ("RENAME a x", Value::ok()),
        ("MGET z b x", Value::bulks(&["2", "3", "1"])),
        ("DEL a b y", Value::Integer(2)),
    ] {
        assert_eq!(own.run(line), expected, "{line}");
    }
    assert!((1..=1000).contains(&own.run("TTL x").integer()));

    // The script discovers its keys, and the commands around it have shards of their own.
    let script = r#"EVAL "redis.call('incr', 'a') return redis.call('incr', 'z')" 0"#;
    own.send_raw(format!("INCR a\n{script}\nINCR a\nINCR z\n").as_bytes());
    assert_eq!([(); 4].map(|()| own.read().integer()), [1, 3, 3, 4]);

    // Only commands that need the same shards share a commit.
    let commits = || cluster.gauge(1, "catena_resp_commits_total") as u64;
    let before = commits();
    let reply = last_reply(&mut own, &["SET b 1", "MSET c 1 y 1", "SET d 1"]);
    assert_eq!((reply, commits() - before), (Value::ok(), 3));

    // A commit across shards returns no version, and still changes those that `WATCH` compares.
    let transfer = ["MULTI", "DECR a", "INCR z", "EXEC"];
    own.run("WATCH z");
    assert_eq!(other.run("MSET a 10 z 4"), Value::ok());
    assert!(last_reply(&mut own, &transfer).is_nil());
    for balances in [[9, 5], [8, 6]] {
        own.run("WATCH a z");
        let reply = last_reply(&mut own, &transfer);
        assert_eq!(reply.items(), balances.map(Value::Integer));
    }
}

#[test]
fn no_reader_sees_a_part_of_a_write_across_shards() {
    let cluster = Cluster::start_with_resp_split(3, SPLIT_KEYS);
    let mut reader = Connection::open(cluster.resp_addr(2));
    assert_eq!(reader.run("MSET left token a 0 z 0"), Value::ok());
    let count = ["MULTI", "INCR a", "INCR z", "EXEC"];
    let rename = |writer: &mut Connection, line| {
        // Another writer may have come first.
        let reply = writer.run(line);
        assert!(
            reply == Value::ok() || format!("{reply:?}") == "-ERR no such key",
            "{reply:?}"
        );
    };
    let write = |writer: &mut Connection| {
        rename(writer, "RENAME left right");
        let counts = last_reply(writer, &count);
        assert_eq!(counts.items()[0], counts.items()[1]);
        rename(writer, "RENAME right left");
    };
    beside(&cluster, write, || {
        for _ in 0..20 {
            assert_eq!(reader.run("EXISTS left right"), Value::Integer(1));
            let read = reader.run("MGET a z");
            assert_eq!(read.items()[0], read.items()[1]);
            let counts = last_reply(&mut reader, &count);
            assert_eq!(counts.items()[0], counts.items()[1]);
            reader.send_raw(b"GET a\nGET z\nGET a\n");
            let counts = [(); 3].map(|()| reader.read().text().parse::<u64>().expect("a count"));
            assert!(counts.is_sorted(), "{counts:?}");
        }
    });
}

/// Returns writes to both shards, each with keys of its own. The shard of the first key varies.
fn spanning_writes() -> [Vec<&'static str>; 5] {
    [
        vec!["MSET a 1 z 1"],
        vec!["MSET y 1 b 1"],
        vec!["MULTI", "SET c 1", "SET x 1", "EXEC"],
        vec!["MULTI", "INCR w", "INCR d", "EXEC"],
        vec![r#"EVAL "redis.call('set', 'e', 1) return redis.call('set', 'v', 1)" 0"#],
    ]
}

const COUNT_WRITTEN: &str = "EXISTS a b c d e v w x y z";

#[test]
#[ignore = "slow"]
fn writes_across_shards_change_nothing_while_one_shard_is_down() {
    let flags = [
        "--nodes",
        "2",
        "--replicas",
        "1",
        "--split-keys",
        SPLIT_KEYS[0],
    ];
    let mut cluster = Cluster::start(&flags);
    let [up, down] = [1, 2].map(|shard| cluster.with_role(shard, "solo"));
    let addr = cluster.resp_addr(up);
    let mut own = Connection::open_when_serving(addr);
    assert_eq!(own.run("MSET f 1 u 1"), Value::ok());
    cluster.kill(down);
    let errors = std::thread::scope(|scope| {
        let writers = spanning_writes().map(|lines| {
            scope.spawn(move || last_reply(&mut Connection::open(addr), &lines).expect_error("UN"))
        });
        assert_eq!(own.run("INCR f"), Value::Integer(2));
        writers.map(|writer| writer.join().expect("an error reply"))
    });
    // On a busy machine, a refusal can arrive too late.
    let names_shard = |error: &String| {
        error.starts_with("UNAVAILABLE") && error.contains("is not available to the transaction")
    };
    assert!(errors.iter().any(names_shard), "{errors:?}");
    assert_eq!(own.run("DEL a b c d e"), Value::Integer(0));

    cluster.restart(down);
    wait_until("the shard is back", || own.run("GET u") == Value::bulk("1"));
    assert_eq!(own.run(COUNT_WRITTEN), Value::Integer(0));
    for lines in spanning_writes() {
        last_reply(&mut own, &lines);
    }
    assert_eq!(own.run(COUNT_WRITTEN), Value::Integer(10));
}

#[test]
fn writes_across_shards_are_refused_below_level_4() {
    let mut program = catena();
    program.env("CATENA_TESTING_LEVEL", "3");
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "1",
        "--split-keys",
        SPLIT_KEYS[0],
    ];
    let cluster = Cluster::start_with_program(program, &flags);
    let mut own = Connection::open_when_serving(cluster.resp_addr(1));
    for lines in spanning_writes() {
        let error = last_reply(&mut own, &lines).expect_error("CROSSSLOT");
        assert!(error.contains("finish the cluster's upgrade"), "{error}");
    }
    assert_eq!(own.run(COUNT_WRITTEN), Value::Integer(0));

    // These commands are split instead.
    last_reply(&mut own, &["MSET a 1 b 2", "SET z 3"]);
    assert_eq!(own.run("MGET z a"), Value::bulks(&["3", "1"]));
    assert_eq!(own.run("DEL a b z"), Value::Integer(3));
}

#[test]
fn collections_and_messages_are_refused_below_level_6() {
    let mut program = catena();
    program.env("CATENA_TESTING_LEVEL", "5");
    let cluster = Cluster::start_with_program(program, &["--masters", "1", "--nodes", "1"]);
    // A restore can bring this row.
    let setting = "resp/internal/notify-keyspace-events";
    cluster.json(&["put", setting, "KEA"]);
    let (clients, large) = (&mut Clients::of(&cluster), push_line("k", "item"));
    // Sentinel's clients still subscribe.
    let mut lettuce = Connection::open(cluster.resp_addr(1));
    assert_eq!(lettuce.run("PSUBSCRIBE *").items()[2], Value::Integer(1));
    for lines in [
        &["HSET k a 1"][..],
        &["SADD k a"],
        &["ZADD k 1 a"],
        &["XADD k * a 1"],
        &[large.as_str()],
        &["PUBLISH news 1"],
        &["SPUBLISH news 1"],
        &["MULTI", "SET k 1", "PUBLISH news 1", "EXEC"],
        &[r#"EVAL "redis.call('set', 'k', 1) redis.call('lpush', 'l', 1)" 0"#],
        &["SUBSCRIBE news"],
        &["PSUBSCRIBE __keyspace@0__:*"],
        &["CONFIG SET notify-keyspace-events Ex"],
    ] {
        let error = last_reply(&mut clients.redis, lines).expect_error("ERR");
        assert!(error.contains("need protocol level 6"), "{error}");
    }
    clients.run("SET string 1");
    let mut rows = Vec::from_iter(clients.rows("resp/").into_iter().map(|row| row.key));
    rows.retain(|row| !row.starts_with(b"resp/internal/scripts/"));
    assert_eq!(rows, ["resp/0/string", setting]);
}
