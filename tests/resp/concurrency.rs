//! Order, atomicity and fairness, with clients on several nodes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;

use catena_testkit::wait_until;

use crate::harness::Cluster;
use crate::harness::wire::{Connection, Value};

const INCREMENT: &str = "local n = (redis.call('get', KEYS[1]) or 0) + 1 \
    redis.call('set', KEYS[1], n) return n";

fn total(cluster: &Cluster, metric: &str) -> f64 {
    (1..=3).map(|node| cluster.gauge(node, metric)).sum()
}

/// Runs `background` again and again on node 1, until `foreground` has returned.
pub(crate) fn beside(
    cluster: &Cluster,
    background: impl Fn(&mut Connection) + Sync,
    foreground: impl FnOnce(),
) {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (addr, is_done) = (cluster.resp_addr(1), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop = Stop(&is_done);
        for _ in 0..3 {
            scope.spawn(|| {
                let mut connection = Connection::open(addr);
                while !is_done.load(Ordering::Relaxed) {
                    background(&mut connection);
                }
            });
        }
        foreground();
    });
}

#[test]
fn a_deep_pipeline_keeps_its_order_and_shares_commits() {
    let cluster = Cluster::start_with_resp(3);
    let mut connection = Connection::open(cluster.resp_addr(1));
    let lines =
        (0..3000).map(|no| format!("SET k{} {no}\r\nGET k{}\r\nINCR n\r\n", no % 7, no % 7));
    connection.send_raw(lines.collect::<String>().as_bytes());
    for no in 0..3000 {
        let replies = [(); 3].map(|()| connection.read());
        assert_eq!(
            replies,
            [
                Value::ok(),
                Value::bulk(no.to_string()),
                Value::Integer(no + 1)
            ]
        );
    }
    let commits = total(&cluster, "catena_resp_commits_total");
    assert!((1.0..100.0).contains(&commits), "{commits} commits");
    assert_eq!(cluster.json(&["get", "resp/0/n"])["value"], "3000");
}

#[test]
fn hot_keys_count_each_command_once_from_every_node() {
    let cluster = Cluster::start_with_resp(3);
    for command in [
        &["INCR", "counter"][..],
        &["EVAL", INCREMENT, "1", "scripted"],
    ] {
        let counts: BTreeSet<i64> = thread::scope(|scope| {
            let client = |no: u64| {
                let mut connection = Connection::open(cluster.resp_addr(no % 3 + 1));
                scope.spawn(move || [(); 20].map(|()| connection.call(command).integer()))
            };
            let clients = Vec::from_iter((0..30).map(client));
            clients
                .into_iter()
                .flat_map(|client| client.join().expect("no error"))
                .collect()
        });
        assert!(counts.into_iter().eq(1..=600), "{command:?}");
    }
    let commits = total(&cluster, "catena_resp_commits_total");
    assert!(commits < 900.0, "{commits} commits for 1200 commands");
}

#[test]
fn a_node_that_never_rests_does_not_starve_another() {
    let cluster = Cluster::start_with_resp(3);
    let mut connection = Connection::open(cluster.resp_addr(2));
    let command = ["EVAL", INCREMENT, "1", "hot"];
    for busy in [&command[..], &["SET", "hot", "1"], &["INCR", "hot"]] {
        let background = |connection: &mut Connection| assert!(!connection.call(busy).is_error(""));
        beside(&cluster, background, || {
            (0..10).for_each(|_| assert!(connection.call(&command).integer() > 0));
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_that_never_rests_does_not_starve_a_bulk_write() {
    let cluster = Cluster::start_with_resp(3);
    let mut connection = Connection::open(cluster.resp_addr(2));
    let increments = String::from_iter((1..=2000).map(|no| format!("INCR k{no}\n")));
    let script = "for i = 1, 2000 do redis.call('incr', 'k' .. i) end return 1";
    let count = AtomicI64::new(0);
    let background = |connection: &mut Connection| {
        connection.run("INCR k1").integer();
        count.fetch_add(1, Ordering::Relaxed);
        assert_eq!(connection.run("SET k2 0"), Value::ok());
    };
    // A busy machine may take longer for one attempt than a turn lasts.
    let mut failures = 0;
    let mut has_committed = |reply: Value| {
        failures += u32::from(reply.is_error(""));
        assert!(failures < 4, "{reply:?}");
        !reply.is_error("UNAVAILABLE")
    };
    beside(&cluster, background, || {
        wait_until("the writers run", || count.load(Ordering::Relaxed) > 0);
        wait_until("the transaction commits", || {
            connection.send_raw(format!("MULTI\n{increments}EXEC\n").as_bytes());
            (0..=2000).for_each(|_| drop(connection.read()));
            has_committed(connection.read())
        });
        wait_until("the script commits", || {
            has_committed(connection.call(&["EVAL", script, "0"]))
        });
    });
    let hot = (count.into_inner() + 2).to_string();
    assert_eq!(connection.run("MGET k1 k2000"), Value::bulks(&[&hot, "2"]));
}

#[test]
fn reads_of_several_keys_are_atomic_and_pipelined_reads_are_in_order() {
    let cluster = Cluster::start_with_resp(3);
    let mut reader = Connection::open(cluster.resp_addr(2));
    reader.run("MSET left token first 0 second 0");
    // These sort between the two counters, which are then read in different frames.
    let between = String::from_iter((0..700).map(|no| format!(" m{no}")));
    let write = |writer: &mut Connection| {
        writer.send_raw(b"MULTI\nRENAME left right\nINCR first\nINCR second\nEXEC\n");
        (0..5).for_each(|_| drop(writer.read()));
        writer.run("RENAME right left");
    };
    beside(&cluster, write, || {
        for _ in 0..30 {
            assert_eq!(reader.run("EXISTS left right"), Value::Integer(1));
            let both = reader.run(&format!("MGET first second{between}"));
            assert_eq!(both.items()[0], both.items()[1]);
            reader.send_raw("GET second\nGET first\n".repeat(4).as_bytes());
            let counts = [(); 8].map(|()| reader.read().text().parse::<u64>().expect("a count"));
            assert!(counts.is_sorted(), "{counts:?}");
        }
    });
}

#[test]
fn a_script_sees_one_state_of_the_keys_that_it_has_not_declared() {
    // The loop leaves time for a commit between the reads.
    const READ: &str = "local first = redis.call('get', 'first') for i = 1, 200000 do end \
        return {first, redis.call('get', 'second')}";
    let cluster = Cluster::start_with_resp(3);
    let mut reader = Connection::open(cluster.resp_addr(2));
    reader.run("MSET old 1 older 1");
    let count = AtomicI64::new(0);
    let write = |writer: &mut Connection| {
        let value = count.fetch_add(1, Ordering::Relaxed);
        writer.run(&format!("MSET first {value} second {value}"));
        writer.run("DEL first second");
    };
    beside(&cluster, write, || {
        for keys in [&["0"][..], &["2", "old", "older"]].repeat(20) {
            let both = reader.call(&[&["EVAL", READ], keys].concat());
            assert_eq!(both.items()[0], both.items()[1]);
        }
    });
}

#[test]
fn exec_fails_if_its_connection_saw_a_watched_key_come_and_go() {
    let cluster = Cluster::start_with_resp(1);
    let [mut own, mut other] = [(); 2].map(|()| Connection::open(cluster.resp_addr(1)));
    for is_created in [true, false] {
        own.run("WATCH k");
        if is_created {
            other.run("SET k 1");
        }
        assert_eq!(own.run("GET k").is_nil(), !is_created);
        other.run("DEL k");
        own.run("MULTI");
        own.run("SET k 2");
        assert_eq!(own.run("EXEC").is_nil(), is_created);
    }
}

#[test]
fn keys_omits_a_key_that_has_expired_before_the_head_removes_it() {
    let cluster = Cluster::start_with_resp(1);
    let mut connection = Connection::open(cluster.resp_addr(1));
    for _ in 0..20 {
        connection.run("SET k 1 PX 1");
        // Any read that waited for the expiry would also remove the row.
        thread::sleep(std::time::Duration::from_millis(5));
        assert_eq!(connection.run("KEYS *"), Value::bulks(&[]));
    }
}

#[test]
fn only_reads_and_deletes_that_exceed_a_batch_run_in_parts() {
    let cluster = Cluster::start_with_resp_split(1, &["resp/0/m"]);
    let mut connection = Connection::open(cluster.resp_addr(1));
    connection.send_raw(b"SET a 1\nSET z 2\nINCR a\nMGET z nothing a\n");
    let values = Value::Array(vec![Value::bulk("2"), Value::NullBulk, Value::bulk("2")]);
    let replies = [(); 4].map(|()| connection.read());
    assert_eq!(
        replies,
        [Value::ok(), Value::ok(), Value::Integer(2), values]
    );

    let keys = Vec::from_iter((0..31_000).map(|no| format!("k{no}")));
    let mset = |keys: &[String]| format!("MSET {} v", keys.join(" v "));
    assert_eq!(connection.run(&mset(&keys[..3000])), Value::ok());
    connection
        .run(&mset(&keys))
        .expect_error("ERR the command or transaction is too large");
    let keys = keys.join(" ");
    assert_eq!(
        connection.run(&format!("EXISTS z {keys} z")),
        Value::Integer(3002)
    );
    assert_eq!(
        connection.run(&format!("DEL z {keys} z")),
        Value::Integer(3001)
    );
}

#[test]
fn cursors_and_scripts_work_on_every_node() {
    let cluster = Cluster::start_with_resp_split(3, &["resp/0/k5"]);
    let mut nodes = [1, 2, 3].map(|node| Connection::open(cluster.resp_addr(node)));
    let expected = Vec::from_iter((10..99).map(|no| Value::bulk(format!("k{no}"))));
    for key in expected.iter().map(Value::text).chain(["other".into()]) {
        nodes[0].call(&["SET", &key, "v"]);
    }
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    for turn in 0.. {
        let (node, line) = (
            &mut nodes[turn % 3],
            format!("SCAN {cursor} MATCH k?? COUNT 10"),
        );
        let page = match turn % 4 {
            1 => {
                let eval = ["EVAL", "return redis.call(unpack(ARGV))", "0"].into_iter();
                node.call(&Vec::from_iter(eval.chain(line.split(' '))))
            }
            2 => {
                let [.., replies] = ["MULTI", &line, "EXEC"].map(|line| node.run(line));
                replies.items()[0].clone()
            }
            _ => node.run(&line),
        };
        cursor = page.items()[0].text();
        assert!(cursor.parse::<u64>().is_ok_and(|cursor| cursor < 1 << 53));
        found.extend_from_slice(page.items()[1].items());
        if cursor == "0" {
            assert_eq!(turn, 8);
            break;
        }
    }
    assert_eq!(found, expected);

    // One commit stores the cursors of many pages, and each of them is valid on every node.
    let (mut cursors, mut found) = (vec!["0".to_owned()], Vec::new());
    while found.len() < 88 {
        let line = format!("SCAN {} COUNT 2", cursors[cursors.len() - 1]);
        let page = nodes[0].run(&line);
        cursors.push(page.items()[0].text());
        found.extend_from_slice(page.items()[1].items());
    }
    assert_eq!(found, expected[..88]);
    let (runtime, client) = cluster.patient_client();
    let commit_of = |cursor| {
        let row = runtime.block_on(client.get(format!("resp/internal/cursors/{cursor}")));
        row.expect("a read").expect("a row").version
    };
    assert_eq!(
        BTreeSet::from_iter(cursors[1..].iter().map(commit_of)).len(),
        4
    );
    let page = nodes[1].run(&format!("SCAN {} COUNT 2", cursors[20]));
    assert_eq!(page.items()[1].items(), &expected[40..42]);
    nodes[0]
        .run("SCAN 12345")
        .expect_error("ERR invalid cursor");

    let clear = "redis.call('set', 'k1x', 1) redis.call('del', 'k10') \
        local keys = redis.call('keys', 'k1?') redis.call('del', unpack(keys)) return keys";
    let cleared = nodes[1].call(&["EVAL", clear, "0"]);
    assert_eq!(
        cleared.items(),
        [&expected[1..10], &[Value::bulk("k1x")]].concat()
    );
    assert_eq!(nodes[2].run("KEYS k1*"), Value::Array(Vec::new()));

    let clear = "local cursor = '0' repeat \
        local page = redis.call('scan', cursor, 'match', 'k[2-8]?', 'count', 9) cursor = page[1] \
        for _, key in ipairs(page[2]) do redis.call('del', key) end \
        until cursor == '0' return redis.call('dbsize')";
    assert_eq!(nodes[2].call(&["EVAL", clear, "0"]), Value::Integer(10));
    let block = [
        "MULTI",
        "SET new v",
        "KEYS [no]*",
        "DBSIZE",
        "SELECT 1",
        "DBSIZE",
        "SCAN 12345",
        "SELECT 0",
        "EXEC",
    ];
    let [.., replies] = block.map(|line| nodes[0].run(line));
    let listed = [
        Value::bulks(&["new", "other"]),
        Value::Integer(11),
        Value::ok(),
        Value::Integer(0),
    ];
    assert_eq!(replies.items()[1..5], listed);
    assert!(replies.items()[5].is_error("ERR invalid cursor"));

    let sha = nodes[0].call(&["SCRIPT", "LOAD", "return 7"]).text();
    assert_eq!(nodes[1].call(&["EVALSHA", &sha, "0"]), Value::Integer(7));
    assert_eq!(nodes[2].run("SCRIPT FLUSH"), Value::ok());
    nodes[1]
        .call(&["EVALSHA", &sha, "0"])
        .expect_error("NOSCRIPT");
    nodes[2].call(&["EVAL", "return 7", "0"]);
    assert_eq!(nodes[0].call(&["EVALSHA", &sha, "0"]), Value::Integer(7));
}
