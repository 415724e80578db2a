//! Handshakes on a node that cannot serve. A worker's must succeed, because it may have no other node for
//! its jobs. Others must fail, because some clients try the next node only then.

use std::io::Write;

use catena_testkit::wait_until;

use super::requeues::{assert_queue, begin_restore, end_restore, job, push};
use crate::harness::Cluster;
use crate::harness::wire::{Connection, Value};

const ADDRESS_QUERY: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME catena";

/// The start of Sidekiq's heartbeat, which makes a worker known.
pub(super) const HEARTBEAT: &str = "MULTI;SADD processes host:1;EXISTS host:1;EXEC";

/// The first commands of client libraries.
const HANDSHAKES: [&str; 6] = [
    "HELLO 3",
    "HELLO 3 AUTH default any",
    "AUTH default any",
    "SELECT 1",
    "CLIENT SETNAME app",
    "CLIENT SETINFO LIB-NAME any",
];

/// Connects from the host with that number.
fn open(cluster: &Cluster, host: u8) -> Connection {
    Connection::open_from([127, 0, 0, host].into(), cluster.resp_addr(1))
}

/// Returns the reply, or `None` if the node closes the connection instead.
fn reply_to(client: &mut Connection, line: &str) -> Option<Value> {
    let sent = client.stream().write_all(format!("{line}\n").as_bytes());
    sent.and_then(|()| client.try_read()).ok()
}

fn accepts(client: &mut Connection, line: &str) -> bool {
    let is_accepted = reply_to(client, line).is_some_and(|reply| !reply.is_error(""));
    assert!(is_accepted || client.is_closed(), "{line}");
    is_accepted
}

/// Runs commands that are separated by semicolons.
pub(super) fn run_all(client: &mut Connection, lines: &str) {
    for line in lines.split_terminator(';') {
        assert!(accepts(client, line), "{line}");
    }
}

#[test]
#[ignore = "slow"]
fn a_held_node_accepts_only_the_handshakes_of_workers_also_after_a_restart() {
    // Each host has sent these commands.
    let pop = format!("RPUSH queue:a '{}';BRPOP queue:a 0", job("a", 0));
    let record = "MULTI;ZADD unacked_index 1 a;HSET unacked a job;EXEC";
    let hosts = [
        (pop.as_str(), true),
        (HEARTBEAT, true),
        (record, true),
        ("RPUSH queue:a other;BRPOP queue:a 0", false),
        ("MULTI;SADD processes a;HSET a b c;EXEC", false),
        ("MULTI;SADD subprocesses a;EXISTS a;EXEC", false),
        ("SADD _kombu.binding.celery a;LPUSH celery a", false),
        ("SET key 1", false),
        (ADDRESS_QUERY, false),
        ("", false),
    ];
    let mut cluster = Cluster::start_with_resp(1);
    let file = cluster.node(1).dir.join("redis-workers.json");
    std::fs::write(&file, "corrupt").expect("written");
    cluster.kill(1);
    cluster.restart(1);
    drop(Connection::open_when_serving(cluster.resp_addr(1)));
    cluster.wait_logged(1, "ignoring the unusable file");
    // A directory in the place of the temporary file fails the first writes.
    let obstacle = file.with_extension("json.new");
    std::fs::create_dir(&obstacle).expect("created");
    for (host, (lines, _)) in (2..).zip(hosts) {
        run_all(&mut open(&cluster, host), lines);
    }
    let check = |cluster: &Cluster| {
        begin_restore(cluster);
        for (host, (lines, is_worker)) in (2..).zip(hosts) {
            for handshake in HANDSHAKES {
                let is_accepted = accepts(&mut open(cluster, host), handshake);
                assert_eq!(is_accepted, is_worker, "{handshake} after {lines:?}");
            }
            assert!(!accepts(&mut open(cluster, host), "PING"));
        }
        drop(end_restore(cluster));
    };
    check(&cluster);

    cluster.wait_logged(1, "cannot write redis-workers.json");
    std::fs::remove_dir(&obstacle).expect("removed");
    wait_until("the workers are saved", || {
        let text = std::fs::read_to_string(&file).expect("the file");
        text.starts_with(r#"[[["127.0.0.2","default"],"#) && text.contains("127.0.0.4")
    });
    cluster.kill(1);
    cluster.restart(1);
    drop(Connection::open_when_serving(cluster.resp_addr(1)));
    check(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_worker_and_the_clients_of_a_held_sentinel_can_share_a_host_and_a_user() {
    let cluster = Cluster::start_with_resp(1);
    let mut earlier = Connection::open_when_serving(cluster.resp_addr(1));
    run_all(&mut earlier, HEARTBEAT);
    assert_eq!(earlier.run(ADDRESS_QUERY).items().len(), 2);
    drop(earlier);
    begin_restore(&cluster);
    let [mut lettuce, mut ruby, mut python, mut sidekiq] = [(); 4].map(|()| {
        let mut client = open(&cluster, 1);
        assert!(accepts(&mut client, "HELLO 3"));
        client
    });
    assert_eq!(
        reply_to(&mut lettuce, "CLIENT SETINFO lib-name Lettuce"),
        None
    );
    assert!(ruby.run(ADDRESS_QUERY).is_nil());
    assert_eq!(python.run("SENTINEL MASTERS"), Value::Array(Vec::new()));
    let jobs = [job("a", 0)];
    sidekiq.send_raw(&push("queue:a", &jobs));
    assert!(sidekiq.is_closed());
    drop([lettuce, ruby, python, sidekiq]);
    assert_queue(&mut end_restore(&cluster), "queue:a", &jobs);
}

#[test]
#[ignore = "slow"]
fn a_held_node_gives_clients_no_error_that_ends_their_retries() {
    let cluster = Cluster::start_with_resp(1);
    begin_restore(&cluster);
    assert_eq!(open(&cluster, 1).run(ADDRESS_QUERY), Value::NullArray);
    for line in ["SENTINEL MASTERS", "SENTINEL", "CLIENT", "PING"] {
        open(&cluster, 1).run(line).expect_error("UNAVAILABLE");
    }
    for line in HANDSHAKES.into_iter().chain([
        "AUTH nobody any",
        "ROLE",
        "SENTINEL SENTINELS catena",
        "ZCARD dead",
        "SET process_cleanup 1 NX EX 60",
    ]) {
        assert_eq!(reply_to(&mut open(&cluster, 1), line), None, "{line}");
    }
}
