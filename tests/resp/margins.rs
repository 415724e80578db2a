//! The writes that go on over a quota and on a full disk, and those that are refused.

use catena_proto::rng::mix;
use catena_testkit::wait_until;

use super::lookalikes::message;
use crate::harness::Cluster;
use crate::harness::small_disk::{fill, on_a_small_disk};
use crate::harness::wire::{Connection, Value};

const RECORD_BYTES: usize = 200_000;

/// Runs the commands that semicolons separate, as a block if there are several.
fn run_unit(client: &mut Connection, lines: &str) -> Value {
    if !lines.contains(';') {
        return client.run(lines);
    }
    client.run("MULTI");
    for line in lines.split(';') {
        assert_eq!(client.run(line), Value::simple("QUEUED"));
    }
    client.run("EXEC")
}

fn assert_accepted(client: &mut Connection, units: &[&str]) {
    for unit in units {
        let reply = run_unit(client, unit);
        assert!(!reply.is_error("") && !reply.is_nil(), "{unit}: {reply:?}");
    }
}

fn assert_refused(client: &mut Connection, code: &str, units: &[&str]) {
    for unit in units {
        let reply = run_unit(client, unit);
        assert!(reply.is_error(code), "{unit:.80}: {reply:?}");
    }
}

fn prepare(client: &mut Connection) {
    let setup = [
        "RPUSH jobs a b c d e f g h",
        "XADD events 1-1 a 1",
        "XADD events 1-2 a 1",
        "XGROUP CREATE events group 0",
    ];
    assert_accepted(client, &setup);
}

/// Checks that producers get the error `code`, whatever their keys are called, and that consumers go on.
fn assert_only_consumers_use_the_margin(client: &mut Connection, code: &str) {
    let job = message(0, 10);
    let producers = [
        "SET new 1",
        "SET lock token NX",
        &format!("SET lock {} NX EX 900", "t".repeat(1000)),
        "SETEX celery-task-meta-a 900 result",
        "MSET new 1 rq:worker:a 1",
        "LPUSH jobs new",
        &format!("RPUSH queue:default {job}"),
        "XADD events * a 1",
        "HSET rq:job:a status queued;RPUSH rq:queue:a a",
    ];
    assert_refused(client, code, &producers);
    let consumers = [
        "BRPOP jobs 0",
        "ZADD index 1 h;HSET running h job",
        "SADD members a",
        "SET lock token NX EX 900",
        "LMOVE jobs active LEFT LEFT;SET progress started",
        "XREADGROUP GROUP group first COUNT 1 STREAMS events >",
    ];
    assert_accepted(client, &consumers);
}

/// Adds fields to a hash until one is refused, and returns their size.
fn spend_margin(client: &mut Connection) -> usize {
    let value = "r".repeat(RECORD_BYTES);
    let is_refused = |field: usize| {
        let reply = client.call(&["HSET", "unacked", &field.to_string(), &value]);
        assert!(reply.is_error("OOM") || reply.integer() == 1);
        reply.is_error("OOM")
    };
    (0..100).position(is_refused).expect("a refusal") * RECORD_BYTES
}

#[test]
#[ignore = "slow"]
fn a_full_database_has_one_margin_for_consumers_and_then_only_shrinks() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let client = &mut Connection::open_when_serving(cluster.resp_addr(1));
    prepare(client);
    let members = String::from_iter((0..40_000).map(|no| format!(" {no} {no}")));
    assert_eq!(
        client.run(&format!("ZADD scores{members}")).integer(),
        40_000
    );
    assert_accepted(client, &["RPUSH other a"]);
    client.run("SETRANGE ballast 2000000 x").integer();
    wait_until("producers are refused", || {
        client.run("CONFIG SET maxmemory 1mb");
        client.run("LPUSH probe job").is_error("OOM")
    });
    assert_only_consumers_use_the_margin(client, "OOM");

    let margin_bytes = spend_margin(client);
    assert!((3 << 20..5 << 20).contains(&margin_bytes), "{margin_bytes}");
    let record = "r".repeat(2 * RECORD_BYTES);
    let growth = [
        &format!("ZADD unacked_index 1 a;HSET unacked a {record}")[..],
        &format!("ZADD retry 1 {}", message(0, 2 * RECORD_BYTES)),
        &format!("LPOP jobs;HSET rq:worker:a result {record}"),
    ];
    assert_refused(client, "OOM", &growth);
    // A key's name is data too.
    let is_refused = |no: usize| {
        let name = format!("{no}{}", "k".repeat(4000));
        let unit = format!("ZPOPMIN scores;SADD {name} a");
        run_unit(client, &unit).is_error("OOM")
    };
    assert!((0..200).any(is_refused), "long keys exceed the margin");
    let shrinking = [
        "BLPOP jobs 0",
        "BLMOVE jobs other LEFT LEFT 0",
        "XACK events group 1-1",
        "ZREMRANGEBYRANK scores 0 19999",
        "HDEL unacked 0 1 2 3",
    ];
    assert_accepted(client, &shrinking);
    wait_until("the freed space is open again", || {
        !run_unit(client, growth[0]).is_error("OOM")
    });
}

#[test]
#[ignore = "slow"]
fn a_full_disk_has_a_reserve_for_consumers_and_then_blocking_pops_wait() {
    let Some((cluster, _disk)) = on_a_small_disk() else {
        return;
    };
    let client = &mut Connection::open_when_serving(cluster.resp_addr(1));
    prepare(client);
    let (job, count) = ("j".repeat(RECORD_BYTES), 100);
    for _ in 0..count {
        client.call(&["RPUSH", "large", &job]).integer();
    }
    // If the disk filled before the reserve had grown for these jobs, their flush would need all of it.
    cluster.run(&["node", "compact", "1"]).ended(0);
    let foreign = fill(&cluster);
    assert_only_consumers_use_the_margin(client, "UNAVAILABLE");

    // The small records use up the room that is left for a job, but not for its record. Each pop lets a
    // compaction free some room again, so it is spent completely before the next.
    let mut fields = 0..;
    // A flush would compress a repeated letter, and free the reserve as fast as a slow client spends it.
    let letter = |at| char::from(b'!' + (mix(at as u64) % 94) as u8);
    let noise = String::from_iter((0..RECORD_BYTES).map(letter));
    let must_wait = |_| {
        for record in [&noise[..], &noise[..RECORD_BYTES / 4]] {
            let is_refused = |field: usize| {
                let reply = client.call(&["HSET", "running", &field.to_string(), record]);
                assert!(reply.is_error("UNAVAILABLE") || reply.integer() == 1);
                reply.is_error("UNAVAILABLE")
            };
            assert!(
                fields.by_ref().take(500).any(is_refused),
                "the reserve has no end"
            );
        }
        client.run("BLPOP large 0.01").is_nil()
    };
    assert!((0..count - 3).any(must_wait), "no pop has waited");
    assert_eq!(client.run("LPOP large").text(), job);
    client.send(&["BLPOP", "large", "0"]);
    foreign.set_len(0).expect("truncated");
    assert_eq!(client.read(), Value::bulks(&["large", &job]));
}
