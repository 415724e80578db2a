//! Redis clients whose user has a limit on its rates.

use std::io::{Read, Write};

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::signal;
use crate::harness::wire::{Connection, Value};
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
fn clients_that_are_refused_again_and_again_do_not_keep_their_user_above_its_limit() {
    let (cluster, _) = cluster_with_large_value();
    let block = format!("MULTI\n{}EXEC\n", "ECHO a\n".repeat(2000));
    // The `excess` is worth minutes of one limit, and the other limit shows what the attempts cost.
    for (user, excess) in [("bytes", "GET large\n"), ("requests", &block)] {
        let token = cluster.add_user(user, "--read-write resp/");
        let [mut client, mut watcher] = [(); 2].map(|()| cluster.logged_in(NODES[0], &token));
        let set_limits = |limits: &str| cluster.admin(&format!("quota set --user {user} {limits}"));
        set_limits("--requests-per-second 5 --bytes-per-second 4KiB");
        cluster.wait_serving();
        wait_until("the limit applies", || {
            client.send_raw(excess.as_bytes());
            excess.lines().for_each(|_| drop(client.read()));
            client.run("ECHO a").is_error("UNAVAILABLE")
        });
        watcher.run("WATCH key").expect_error("UNAVAILABLE");
        let handshake = format!("AUTH {token}\nCLIENT SETNAME a\nSELECT 1\nPING\n");
        let writes = "INCR key\n".repeat(9);
        let attempt = format!("{handshake}MULTI\nINCR key\nEXEC\n{writes}");
        client.send_raw(attempt.repeat(500).as_bytes());
        let replies = Vec::from_iter((0..16 * 500).map(|_| client.read()));
        assert_eq!(replies[..3], [(); 3].map(|()| Value::ok()));
        assert_eq!(replies[3], Value::simple("PONG"));
        replies[6].expect_error("UNAVAILABLE");

        set_limits(&format!("--{user}-per-second none"));
        wait_until("the user is within its other limit", || {
            client.run("ECHO a") == Value::bulk("a")
        });
        cluster.admin(&format!("quota remove --user {user}"));
        watcher.send_raw(b"MULTI\nINCR key\nEXEC\n");
        [(); 3].map(|()| watcher.read())[2].expect_error("EXECABORT");
    }
}

/// Takes the user of `client` a quarter of an hour above its limit, and waits for a refusal.
fn exceed_limit(client: &mut Connection<impl Read + Write>) {
    wait_until("the limit applies", || {
        client.run("GET large").text().contains("per second")
    });
}

/// Makes `client` get refusals even though its user has workers, so that it shows the user's debt.
fn keep_refusing(client: &mut Connection<impl Read + Write>) {
    assert_eq!(client.run("CLIENT TRACKING on"), Value::ok());
}

/// Returns a cluster with a key whose value is worth a quarter of an hour, and a client without limits.
fn cluster_with_large_value() -> (SecureCluster, Connection<impl Read + Write>) {
    let cluster = SecureCluster::start();
    let token = cluster.add_user("free", "--read-write resp/");
    let mut client = cluster.logged_in(NODES[0], &token);
    client.call(&["SET", "large", &"v".repeat(1 << 20)]);
    (cluster, client)
}

#[test]
#[ignore = "slow"]
fn any_command_of_a_user_with_workers_waits_for_the_limit_while_its_client_does() {
    let (cluster, mut free) = cluster_with_large_value();
    // Each kind of command shows a worker, both below the limit and above it.
    let signs = ["BRPOP jobs 0.01", "HSET rq:job:a status started"];
    let names = ["early0", "early1", "late0", "late1", "plain"];
    let [early0, early1, late0, late1, [mut plain, ..]] = names.map(|name| {
        let token = cluster.add_user(name, "--read-write resp/");
        [(); 4].map(|()| cluster.logged_in(NODES[0], &token))
    });
    let (mut early, mut late) = ([early0, early1], [late0, late1]);
    for ([worker, ..], sign) in early.iter_mut().zip(signs) {
        worker.run(sign);
    }
    for name in names {
        cluster.admin(&format!("quota set --user {name} --bytes-per-second 1KiB"));
    }
    exceed_limit(&mut plain);
    for [worker, ..] in &mut early {
        assert_eq!(worker.run("GET large").text().len(), 1 << 20);
    }
    for ([worker, ..], sign) in late.iter_mut().zip(signs) {
        exceed_limit(worker);
        worker.send_raw(format!("{sign}\n").as_bytes());
    }
    // A small command would stop waiting by itself.
    let push = format!("RPUSH runs {}\n", "r".repeat(40_000));
    let mut waiting = Vec::new();
    for [worker, mut single, mut block, mut gone] in early.into_iter().chain(late) {
        single.send_raw(push.as_bytes());
        block.send_raw(format!("WATCH key\nMULTI\n{push}EXEC\n").as_bytes());
        gone.send_raw(push.repeat(2).as_bytes());
        waiting.push((worker, single, block));
    }
    wait_until("the closed connections have ended", || {
        cluster.metric(NODES[0], "resp_connections") == Some(2 + 3 * 4)
    });
    plain.run("RPUSH runs r").expect_error("UNAVAILABLE");
    assert_eq!(free.run("LLEN runs").integer(), 0);

    for name in names {
        cluster.admin(&format!("quota remove --user {name}"));
    }
    for (_, single, block) in &mut waiting {
        assert!(single.read().integer() > 0);
        assert_eq!([(); 4].map(|()| block.read())[3].items().len(), 1);
    }
    assert_eq!(waiting[2].0.read(), Value::NullArray);
    assert_eq!(waiting[3].0.read(), Value::Integer(0));
    assert_eq!(free.run("LLEN runs").integer(), 8);
}

#[test]
#[ignore = "slow"]
fn a_running_job_gets_its_small_commands_through_while_pops_and_large_ones_wait() {
    let (cluster, mut free) = cluster_with_large_value();
    let token = cluster.add_user("alice", "--read-write resp/");
    let [mut job, mut popper, mut fetcher, mut large, mut block] =
        [(); 5].map(|()| cluster.logged_in(NODES[0], &token));
    free.run("RPUSH rq:queue:a one two");
    cluster.admin("quota set --user alice --bytes-per-second 1KiB");
    exceed_limit(&mut job);
    popper.send_raw(b"BRPOP rq:queue:a 0\n");
    fetcher.send_raw(b"LPOP rq:queue:a\n");
    let set = format!("SET written {}\n", "w".repeat(40_000));
    large.send_raw(set.as_bytes());
    block.send_raw(format!("MULTI\n{set}EXEC\n").as_bytes());
    for runs in 1..=2 {
        assert_eq!(job.run("INCR runs").integer(), runs);
    }
    assert_eq!(free.run("LLEN rq:queue:a").integer(), 2);
    assert_eq!(free.run("EXISTS written").integer(), 0);
}

#[test]
#[ignore = "slow"]
fn a_workers_wait_ends_with_its_replies_a_revocation_or_a_closed_connection() {
    let (cluster, _) = cluster_with_large_value();
    let names = ["piped", "revoked", "stopped", "plain"];
    let [mut piped, mut revoked, mut stopped, mut plain] = names.map(|name| {
        let token = cluster.add_user(name, "--read-write resp/");
        cluster.logged_in(NODES[0], &token)
    });
    for worker in [&mut piped, &mut revoked, &mut stopped] {
        worker.run("BRPOP jobs 0.01");
    }
    for name in names {
        cluster.admin(&format!("quota set --user {name} --bytes-per-second 1KiB"));
    }
    exceed_limit(&mut plain);
    // All are admitted before the first replies take their user above the limit.
    piped.send_raw("GET large\n".repeat(40).as_bytes());
    assert_eq!(piped.read().text().len(), 1 << 20);
    piped.send_raw(b"ECHO last\n");
    for worker in [&mut revoked, &mut stopped] {
        worker.run("GET large");
        worker.send_raw(b"BRPOP jobs 0\n");
    }
    (0..2).for_each(|_| drop(plain.run("ECHO a").expect_error("UNAVAILABLE")));

    cluster.admin("quota remove --user piped");
    (1..40).for_each(|_| assert_eq!(piped.read().text().len(), 1 << 20));
    assert_eq!(piped.read(), Value::bulk("last"));
    cluster.admin("user token revoke revoked --all");
    revoked.read().expect_error("NOAUTH");
    // An error would keep the worker from sending its command to another node.
    signal(cluster.pid(NODES[0]), Signal::TERM);
    assert!(stopped.is_closed());
}

#[test]
#[ignore = "slow"]
fn the_writes_that_hold_a_job_wait_for_the_limit_with_or_without_their_client() {
    let (cluster, mut free) = cluster_with_large_value();
    let [alice, bob] = ["alice", "bob"].map(|name| cluster.add_user(name, "--read-write resp/"));
    let [mut celery, mut sidekiq, mut gone, mut retry] =
        [(); 4].map(|()| cluster.logged_in(NODES[0], &alice));
    let mut plain = cluster.logged_in(NODES[0], &bob);
    for (user, client) in [("alice", &mut celery), ("bob", &mut plain)] {
        cluster.admin(&format!("quota set --user {user} --bytes-per-second 1KiB"));
        exceed_limit(client);
    }
    celery.send_raw(b"MULTI\nZADD unacked_index 1 a\nHSET unacked a job\nEXEC\n");
    for (connection, id) in [(&mut sidekiq, "a"), (&mut gone, "b")] {
        let push = format!("RPUSH queue:{id} '{{\"jid\":\"{id}\",\"created_at\":1}}'\n");
        let others = format!("SADD queues {id}\n").repeat(3);
        connection.send_raw(format!("{others}{push}{push}").as_bytes());
    }
    retry.send(&["LPUSH", "celery", r#"{"body": "a", "retries": 1}"#]);
    drop((gone, retry));
    wait_until("their connections have ended", || {
        cluster.metric(NODES[0], "resp_connections") == Some(4)
    });
    // These outlast the wait of an abandoned push for its resend. A small script would not wait at all.
    for _ in 0..3 {
        let refused = plain.call(&["EVAL", "return 1", "0", &"a".repeat(5000)]);
        refused.expect_error("UNAVAILABLE");
    }
    let stored = "EXISTS unacked queue:a queue:b celery";
    assert_eq!(free.run(stored).integer(), 0);

    for user in ["alice", "bob"] {
        cluster.admin(&format!("quota remove --user {user}"));
    }
    assert_eq!([(); 4].map(|()| celery.read())[3].items().len(), 2);
    assert_eq!([(); 5].map(|()| sidekiq.read().integer()), [1, 0, 0, 1, 2]);
    let refused = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    plain
        .call(&["EVALSHA", refused, "0"])
        .expect_error("NOSCRIPT");
    wait_until("the abandoned pushes are stored", || {
        ["LLEN queue:b", "LLEN celery"].map(|line| free.run(line)) == [2, 1].map(Value::Integer)
    });
}

#[test]
#[ignore = "slow"]
fn a_further_pop_that_waits_for_the_limit_shows_that_the_first_job_needs_no_put_back() {
    let (mut cluster, mut free) = cluster_with_large_value();
    let token = cluster.add_user("alice", "--read-write resp/");
    free.wait_for_other_sentinels(2);
    cluster.kill(NODES[2]);
    free.wait_for_other_sentinels(1);
    let [mut recorded, mut unrecorded, mut other] =
        [(); 3].map(|()| cluster.logged_in(NODES[0], &token));
    let message = |tag: &str| {
        format!(r#"{{"headers": {{"task": "t"}}, "properties": {{"delivery_tag": "{tag}"}}}}"#)
    };
    let pop = ["BRPOP", "celery", "0"];
    for (worker, tag) in [(&mut recorded, "recorded"), (&mut unrecorded, "unrecorded")] {
        free.call(&["LPUSH", "celery", &message(tag)]);
        assert_eq!(worker.call(&pop).items().len(), 2);
    }
    keep_refusing(&mut other);
    cluster.admin("quota set --user alice --bytes-per-second 1KiB");
    exceed_limit(&mut other);
    recorded.send(&pop);
    for (worker, left) in [(recorded, 3), (unrecorded, 2)] {
        drop(worker);
        wait_until("its connection has ended", || {
            cluster.metric(NODES[0], "resp_connections") == Some(left)
        });
    }
    wait_until("no abandoned write is left", || {
        cluster.metric(NODES[0], "resp_buffered_bytes") == Some(0)
    });
    let queue = free.run("LRANGE celery 0 -1");
    assert_eq!(queue, Value::bulks(&[&message("unrecorded")]));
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
    keep_refusing(&mut other);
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
    let [mut worker, mut other] = [(); 2].map(|()| cluster.logged_in(NODES[0], &alice));
    keep_refusing(&mut other);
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
        other.run("ECHO a").expect_error("UNAVAILABLE");
    }
    drop(other);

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
