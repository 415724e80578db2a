//! Commands, transactions and scripts of 10,000 keys.

use catena_testkit::wait_until;

use crate::harness::Cluster;
use crate::harness::collections::Clients;
use crate::harness::wire::{Connection, Value};

const KEYS: i64 = 10_000;

#[test]
fn ten_thousand_keys_change_in_one_commit() {
    let cluster = Cluster::start_with_resp(3);
    let mut connection = Connection::open(cluster.resp_addr(1));
    let each = |word: fn(i64) -> String| String::from_iter((1..=KEYS).map(word));
    let mset = format!("MSET{}", each(|no| format!(" k{no} {no}")));
    assert_eq!(connection.run(&mset), Value::ok());

    connection.send_raw(format!("MULTI\n{}EXEC\n", each(|no| format!("INCR k{no}\n"))).as_bytes());
    (0..=KEYS).for_each(|_| drop(connection.read()));
    let counts = Vec::from_iter((2..=KEYS + 1).map(Value::Integer));
    assert!(connection.read() == Value::Array(counts));

    let clear = "local keys = redis.call('keys', 'k*') for i = 1, #keys, 5000 do \
        redis.call('del', unpack(keys, i, i + 4999)) end return #keys";
    assert_eq!(connection.call(&["EVAL", clear, "0"]), Value::Integer(KEYS));
    assert_eq!(connection.run("DBSIZE"), Value::Integer(0));
    assert_eq!(cluster.gauge(1, "catena_resp_commits_total"), 3.0);
}

#[test]
fn a_script_reads_the_keys_that_it_discovers() {
    let cluster = Cluster::start_with_resp(1);
    let mut connection = Connection::open(cluster.resp_addr(1));
    let pairs = String::from_iter((1..=KEYS).map(|no| format!(" k{no} [{}]", no + 1)));
    assert_eq!(connection.run(&format!("MSET{pairs}")), Value::ok());
    for (body, expected) in [
        // A guess makes this one fail, and a listing determines what it reads next.
        (
            "for _, key in ipairs(redis.call('keys', 'k*')) do \
             n = n + #cjson.decode(redis.call('get', key)) end",
            KEYS + 1,
        ),
        // Guesses reveal the keys of this one.
        (
            "for i = 1, 4000 do n = n + redis.call('exists', 'k' .. i) end",
            4001,
        ),
        // Here each key is known only after the read before it.
        (
            "while n < 500 do n = cjson.decode(redis.call('get', 'k' .. n))[1] end",
            500,
        ),
    ] {
        let script = format!("local n = 1 {body} return n");
        // On a busy machine, the repeated runs of an unoptimized interpreter can reach the time limit.
        wait_until(body, || {
            let reply = connection.call(&["EVAL", &script, "0"]);
            let is_right = reply == Value::Integer(expected);
            assert!(is_right || reply.is_error("UNAVAILABLE"), "{reply:?}");
            is_right
        });
    }
}

/// Symfony's tagged cache relies on this. Large values reach a limit sooner than many keys do.
#[test]
fn a_script_with_too_many_deletes_can_leave_them_to_its_client() {
    let cluster = Cluster::start_with_resp(1);
    let mut clients = Clients::of(&cluster);
    for key in 0..17 {
        clients.run(&format!("SETRANGE {key} 4000000 x"));
        clients.run(&format!("SADD tag {key}"));
    }
    let mut invalidate = |delete| {
        let script = format!(
            "for _, key in ipairs(redis.call('smembers', 'tag')) do {delete} end \
             return redis.call('rename', 'tag', 'rest')"
        );
        let mut reply = Value::ok();
        wait_until("the script is executed", || {
            reply = clients.redis.call(&["EVAL", &script, "0"]);
            !reply.is_error("UNAVAILABLE")
        });
        reply
    };
    invalidate("redis.pcall('del', key)").expect_error("ERR the command or transaction is too");
    assert_eq!(invalidate("pcall(redis.call, 'del', key)"), Value::ok());
    assert_eq!(clients.run("SCARD rest").integer(), 17);
    assert_eq!(clients.run("DBSIZE").integer(), 18);
}

#[test]
fn sunionstore_replaces_its_destination_also_in_a_script() {
    let cluster = Cluster::start_with_resp(1);
    let mut clients = Clients::of(&cluster);
    clients.run("SADD tag new");
    clients.run("SADD {tag}tag old");
    let script = "return redis.call('SUNIONSTORE', '{tag}tag', KEYS[1])";
    let reply = clients.redis.call(&["EVAL", script, "1", "tag"]);
    assert_eq!(reply, Value::Integer(1));
}
