//! Redis clients whose user has a limit on its rates.

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::signal;
use crate::harness::wire::Value;
use crate::security::cluster::{MASTER, NODES, SecureCluster};

#[test]
#[ignore = "slow"]
fn a_user_above_its_rate_is_refused_and_can_still_release_a_lock() {
    let cluster = SecureCluster::start();
    let [mut alice, mut holder, mut bob] = {
        let [alice, bob] =
            ["alice", "bob"].map(|name| cluster.add_user(name, "--read-write resp/"));
        [&alice, &alice, &bob].map(|token| cluster.logged_in(NODES[0], token))
    };
    assert_eq!(holder.run("SET lock mine"), Value::ok());
    assert_eq!(
        bob.call(&["SET", "large", &"v".repeat(1 << 20)]),
        Value::ok()
    );
    cluster.admin("quota set --user alice --bytes-per-second 1KiB");
    // One reply uses up a quarter of an hour.
    wait_until("the limit applies", || {
        alice.run("GET large").text().contains("per second")
    });
    alice.send_raw(b"MULTI\nGETDEL large\nEXEC\n");
    assert_eq!(alice.read(), Value::ok());
    assert_eq!(alice.read(), Value::simple("QUEUED"));
    alice.read().expect_error("UNAVAILABLE");
    alice.run("EXEC").expect_error("ERR EXEC without MULTI");
    assert_eq!(holder.run("DEL lock"), Value::Integer(1));
    assert_eq!(bob.run("EXISTS large"), Value::Integer(1));
}

#[test]
#[ignore = "slow"]
fn a_block_counts_with_all_its_commands_when_it_ends() {
    let (cluster, large) = (SecureCluster::start(), "v".repeat(1 << 20));
    let ends = [
        ("EXEC", Value::Array(vec![Value::ok(); 2])),
        ("DISCARD", Value::ok()),
    ];
    for (end, reply) in ends {
        let user = end.to_lowercase();
        let token = cluster.add_user(&user, "--read-write resp/");
        let mut client = cluster.logged_in(NODES[0], &token);
        cluster.admin(&format!("quota set --user {user} --bytes-per-second 1KiB"));
        wait_until("the limit applies", || {
            client.run("MULTI");
            client.call(&["SET", "large", &large]);
            client.call(&["SET", "small", "v"]);
            // The block's own size must not keep it from running.
            assert_eq!(client.run(end), reply);
            client.run("ECHO a").text().contains("per second")
        });
        // A block that has failed never runs, so its commands cannot wait for its end.
        client.run("MULTI");
        client.run("NO-SUCH-COMMAND").expect_error("ERR");
        client.run("SET small v").expect_error("UNAVAILABLE");
        assert_eq!(client.run("DISCARD"), Value::ok());
    }
}

#[test]
#[ignore = "slow"]
fn the_writes_that_hold_a_job_wait_for_the_limit_instead_of_failing() {
    let cluster = SecureCluster::start();
    let [alice, bob] = ["alice", "bob"].map(|name| cluster.add_user(name, "--read-write resp/"));
    let [mut popper, mut celery, mut chord, mut sidekiq, mut gone] =
        [(); 5].map(|()| cluster.logged_in(NODES[0], &alice));
    let mut worker = cluster.logged_in(NODES[0], &alice);
    popper.run("RPUSH jobs a");
    popper.run("BRPOP jobs 0");
    let mut bob = cluster.logged_in(NODES[0], &bob);
    bob.call(&["SET", "large", &"v".repeat(1 << 20)]);
    cluster.admin("quota set --user alice --bytes-per-second 1KiB");
    wait_until("the limit applies", || {
        popper.run("GET large").text().contains("per second")
    });
    celery.send_raw(b"MULTI\nZADD unacked_index 1 a\nHSET unacked a job\nEXEC\n");
    let script = "return redis.call('INCR', KEYS[1])";
    // A smaller script could renew a lock, and would not wait at all.
    let result = "r".repeat(5000);
    chord.send(&["EVAL", script, "1", "celery-taskset-meta-a", &result]);
    for (connection, id) in [(&mut sidekiq, "a"), (&mut gone, "b")] {
        let push = format!("RPUSH queue:{id} '{{\"jid\":\"{id}\",\"created_at\":1}}'\n");
        connection.send_raw(push.repeat(2).as_bytes());
    }
    drop(gone);
    worker.send_raw(b"HSET rq:job:a status started\n");
    // This block would run at once if it were admitted.
    for line in ["MULTI", "HSET rq:worker:w a 1", "SELECT 0"] {
        popper.run(line);
    }
    popper.run("EXEC").expect_error("UNAVAILABLE");
    // These outlast the wait of an ordinary command, and that of an abandoned push for its resend.
    popper.run("LPUSH queue:a new").expect_error("UNAVAILABLE");
    popper.run("HSET other a 1").expect_error("UNAVAILABLE");
    for _ in 0..2 {
        popper
            .call(&["EVAL", "return 1", "1", "other", &result])
            .expect_error("UNAVAILABLE");
    }
    let stored = "EXISTS unacked celery-taskset-meta-a queue:a queue:b rq:job:a";
    assert_eq!(bob.run(stored).integer(), 0);

    cluster.admin("quota remove --user alice");
    assert_eq!([(); 4].map(|()| celery.read())[3].items().len(), 2);
    assert_eq!([chord.read().integer(), worker.read().integer()], [1, 1]);
    assert_eq!([(); 2].map(|()| sidekiq.read().integer()), [1, 2]);
    let refused = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    popper
        .call(&["EVALSHA", refused, "0"])
        .expect_error("NOSCRIPT");
    wait_until("the abandoned pushes are stored", || {
        bob.run("LLEN queue:b").integer() == 2
    });
}

#[test]
#[ignore = "slow"]
fn the_records_that_a_closed_connection_leaves_behind_count_toward_its_limit() {
    if skips_long_check() {
        return;
    }
    let mut cluster = SecureCluster::start();
    let [alice, bob, reader] =
        ["alice", "bob", "reader"].map(|name| cluster.add_user(name, "--read-write resp/"));
    let [mut stopping, mut other, mut single] =
        [&alice, &alice, &bob].map(|token| cluster.logged_in(NODES[2], token));
    for user in ["alice", "bob"] {
        cluster.admin(&format!("quota set --user {user} --bytes-per-second 1KiB"));
    }
    cluster.wait_serving();
    cluster.kill(MASTER);
    cluster.kill(NODES[0]);
    other.run("SET probe 1").expect_error("UN");
    // The second is worth a quarter of an hour, and is never admitted as a command.
    let jobs = [String::new(), "j".repeat(1 << 20)]
        .map(|args| format!(r#"{{"jid":"a","created_at":1,"args":"{args}"}}"#));
    for job in &jobs {
        stopping.send(&["RPUSH", "queue:a", job]);
    }
    // This one counts at once, and must not wait for its own debt.
    single.send(&["RPUSH", "queue:b", &jobs[1]]);
    drop((stopping, single));
    wait_until("their connections have ended", || {
        cluster.metric(NODES[2], "resp_connections") == Some(1)
    });
    cluster.spawn(NODES[0]);
    wait_until("the limit applies", || {
        other.run("ECHO a").text().contains("per second")
    });
    let mut reader = cluster.logged_in(NODES[2], &reader);
    wait_until("all records are stored", || {
        ["LLEN queue:a", "LLEN queue:b"].map(|line| reader.run(line)) == [2, 1].map(Value::Integer)
    });
}

#[test]
#[ignore = "slow"]
fn a_record_counts_after_its_wait_and_a_node_that_stops_stores_an_abandoned_one() {
    if skips_long_check() {
        return;
    }
    let cluster = SecureCluster::start();
    let [alice, bob] = ["alice", "bob"].map(|name| cluster.add_user(name, "--read-write resp/"));
    let mut worker = cluster.logged_in(NODES[0], &alice);
    cluster.admin("quota set --user alice --bytes-per-second 1KiB");
    wait_until("the limit applies", || {
        let reply = worker.call(&["ECHO", &"e".repeat(2000)]);
        reply.is_error("UNAVAILABLE")
    });
    // A debt of a few seconds, and then one of a quarter of an hour.
    worker.call(&["ECHO", &"e".repeat(2000)]);
    let args = "j".repeat(1 << 20);
    let job = format!(r#"{{"jid":"a","created_at":1,"args":"{args}"}}"#);
    assert_eq!(worker.call(&["RPUSH", "queue:a", &job]).integer(), 1);
    for _ in 0..3 {
        worker.run("ECHO a").expect_error("UNAVAILABLE");
    }

    worker.send(&["RPUSH", "queue:a", &job]);
    drop(worker);
    wait_until("its connection has ended", || {
        cluster.metric(NODES[0], "resp_connections") == Some(0)
    });
    signal(cluster.pid(NODES[0]), Signal::TERM);
    wait_until("the record is stored", || {
        cluster.logged_in(NODES[1], &bob).run("LLEN queue:a") == Value::Integer(2)
    });
}
