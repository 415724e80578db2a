//! `WATCH` of keys that do not exist, and so have no version.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::Signal;

use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// Sends `lines` as one pipeline, and returns the last reply.
fn pipeline(connection: &mut Connection, lines: &str) -> Value {
    connection.send_raw(format!("{lines}\n").as_bytes());
    let mut replies = Vec::from_iter(lines.lines().map(|_| connection.read()));
    let has_error = replies.iter().any(|reply| reply.is_error(""));
    assert!(!has_error, "{lines}: {replies:?}");
    replies.pop().expect("a reply")
}

fn executes(connection: &mut Connection, block: &str) -> bool {
    !pipeline(connection, &format!("MULTI\n{block}\nEXEC")).is_nil()
}

#[test]
fn exec_fails_exactly_if_a_missing_key_was_written_meanwhile() {
    let cluster = Cluster::start_with_resp_split(2, &["resp/0/m"]);
    let [mut own, mut other] = [1, 2].map(|node| Connection::open(cluster.resp_addr(node)));
    for (meanwhile, is_written) in [
        (&["SET k 1", "DEL k"][..], true),
        (&["SET k 1\nDEL k"], true),
        (&["MULTI\nSET k 1\nSET y 1\nDEL k\nEXEC"], true),
        (&["MULTI\nMSET k 1 v 1\nDEL k v\nEXEC"], true),
        (&["MSET k 1 y 1", "RENAME k y"], true),
        (&["INCR k", "FLUSHDB"], true),
        (&["SET k 1 PX 1"], true),
        (&["DEL k", "DEL k y", "GETDEL k", "SET k 1 XX"], false),
        (&["SET j 1", "DEL j", "FLUSHDB"], false),
        (&["WATCH k", "MULTI\nSET j 1\nEXEC"], false),
    ] {
        let script = r#"EVAL "return redis.call('incr', 'x')" 0"#;
        for block in ["SET k 2", "SET a 2", "SET z 2", "GET k", "PING", script] {
            pipeline(&mut own, "DEL k\nWATCH b k w");
            for lines in meanwhile {
                pipeline(&mut other, lines);
            }
            let is_executed = executes(&mut own, block);
            assert_eq!(is_executed, !is_written, "{meanwhile:?}, then {block}");
        }
    }
}

#[test]
fn exec_fails_if_the_head_that_saw_the_key_is_gone() {
    let mut cluster = Cluster::start_with_masters(&["--nodes", "3"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let [mut own, mut other] = [(); 2].map(|()| Connection::open(cluster.resp_addr(tail)));
    for line in ["WATCH k", "SET k 1", "DEL k"] {
        pipeline(&mut own, line);
    }
    cluster.kill(head);
    catena_testkit::wait_until("the next head serves", || {
        other.run("SET a 1") == Value::ok()
    });
    pipeline(&mut other, "WATCH k");
    assert!(!executes(&mut own, "SET a 2"));
    assert!(executes(&mut other, "SET a 3"));
}

#[test]
fn exec_survives_its_own_retries_across_shards() {
    let cluster = Cluster::start_with_resp_split(2, &["resp/0/m"]);
    let mut own = Connection::open(cluster.resp_addr(2));
    let rival = |other: &mut Connection| drop(pipeline(other, "MSET a 1 z 1"));
    super::concurrency::beside(&cluster, rival, || {
        for _ in 0..50 {
            pipeline(&mut own, "WATCH k");
            assert!(executes(&mut own, "SET k 1\nINCR z\nDEL k"));
        }
    });
}

#[test]
fn a_group_finds_all_its_ended_watches_after_one_failed_batch() {
    let cluster = Cluster::start_with_resp(1);
    let open = || Connection::open(cluster.resp_addr(1));
    let (mut other, mut watchers) = (open(), [(); 100].map(|()| open()));
    for (no, watcher) in watchers.iter_mut().enumerate() {
        pipeline(watcher, &format!("WATCH k{no}\nMULTI\nINCR n"));
        if no % 10 != 0 {
            pipeline(&mut other, &format!("SET k{no} 1\nDEL k{no}"));
        }
    }
    let position = || cluster.json(&["put", "p", "v"])["version"].as_u64();
    let before = position().unwrap();
    // The node receives all blocks at once, so that they form few groups.
    signal(cluster.pid(1), Signal::STOP);
    watchers
        .iter_mut()
        .for_each(|watcher| watcher.send(&["EXEC"]));
    signal(cluster.pid(1), Signal::CONT);
    for (no, watcher) in watchers.iter_mut().enumerate() {
        assert_eq!(watcher.read().is_nil(), no % 10 != 0, "{no}");
    }
    let records = position().unwrap() - before;
    assert!(records < 90, "{records} records for 90 ended watches");
}

#[test]
#[ignore = "slow"]
fn pipelined_watches_wait_only_once_for_a_shard_that_is_down() {
    let mut cluster = Cluster::start_with_resp(2);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let mut own = Connection::open(cluster.resp_addr(tail));
    pipeline(&mut own, "SET a 1");
    cluster.kill(head);
    own.send_raw(b"WATCH b\nWATCH c\n");
    own.read().expect_error("UNAVAILABLE");
    let error = own.read().expect_error("UNAVAILABLE");
    assert!(error.contains("an earlier command"), "{error}");
}

/// The watched key never outlasts a transaction, and is all that protects the counter.
#[test]
fn a_missing_key_guards_another_against_lost_updates() {
    let cluster = Cluster::start_with_resp(2);
    let done = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for node in [1, 2, 1, 2, 1, 2] {
            let (mut own, done) = (Connection::open(cluster.resp_addr(node)), &done);
            scope.spawn(move || {
                for _ in 0..40 {
                    let next = pipeline(&mut own, "WATCH guard\nINCRBY n 0").integer() + 1;
                    let block = format!("SET guard 1\nSET n {next}\nDEL guard");
                    done.fetch_add(executes(&mut own, &block).into(), Ordering::Relaxed);
                }
            });
        }
    });
    let (count, done) = (
        Connection::open(cluster.resp_addr(1)).run("GET n"),
        done.into_inner(),
    );
    assert_eq!(count.text(), done.to_string());
    assert!(done >= 40, "each failure needs another client's success");
}
