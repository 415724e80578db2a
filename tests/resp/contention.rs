//! Contended keys, and keys that are blocked: what they mean to other clients.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use catena_testkit::{WAIT_TIMEOUT, wait_until};
use rustix::process::Signal;

use crate::harness::wire::{Connection, Value, encode};
use crate::harness::{Cluster, signal};

const SCRIPT: &str = "local n = (redis.call('get', KEYS[1]) or 0) + 1 \
    redis.call('set', KEYS[1], n) return n";

/// A connection that counts up one key without rest.
struct Client {
    node: u64,
    replies: Arc<AtomicU64>,
    /// Returns the counts that it received, and the errors.
    thread: JoinHandle<(Vec<u64>, Vec<String>)>,
}

impl Client {
    fn start(node: u64, addr: SocketAddr, command: &[&str], is_done: &Arc<AtomicBool>) -> Self {
        let replies = Arc::new(AtomicU64::new(0));
        let (command, is_done, counter) = (encode(command), is_done.clone(), replies.clone());
        let thread = thread::spawn(move || {
            let socket = TcpStream::connect(addr).expect("the node listens");
            socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
            let (mut socket, mut counts, mut errors) = (BufReader::new(socket), vec![], vec![]);
            while !is_done.load(Ordering::Relaxed) {
                let mut line = String::new();
                let sent = socket.get_mut().write_all(&command);
                let Ok(1..) = sent.and_then(|()| socket.read_line(&mut line)) else {
                    errors.push("closed".to_owned());
                    break;
                };
                match line.strip_prefix(':') {
                    Some(count) => counts.push(count.trim().parse().expect("a count")),
                    None => errors.push(line),
                }
                counter.fetch_add(1, Ordering::Relaxed);
            }
            (counts, errors)
        });
        Self {
            node,
            replies,
            thread,
        }
    }
}

/// Waits until each client of `nodes` gets many replies, with few conflicts.
fn wait_in_turns(cluster: &Cluster, nodes: &[u64], clients: &[Client]) {
    let total = |name| -> f64 { nodes.iter().map(|node| cluster.gauge(*node, name)).sum() };
    let batches = || ["catena_resp_commits_total", "catena_resp_conflicts_total"].map(total);
    // Some remain, because a lane tries without a turn from time to time.
    wait_until("conflicts are rare", || {
        let [commits, conflicts] = batches();
        let live = clients.iter().filter(|client| nodes.contains(&client.node));
        let counts =
            Vec::from_iter(live.map(|client| (client, client.replies.load(Ordering::Relaxed))));
        wait_until("every client makes progress", || {
            let mut counts = counts.iter();
            counts.all(|(client, count)| client.replies.load(Ordering::Relaxed) > count + 20)
        });
        let after = batches();
        4.0 * (after[1] - conflicts) < after[0] - commits
    });
}

#[test]
#[ignore = "slow"]
fn beside_a_silent_or_dead_holder_other_nodes_count_exactly_without_errors() {
    // The listeners are in no chain, so that nothing but a holder of turns fails.
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "4", "--replicas", "1"]);
    let member = cluster.with_role(1, "solo");
    let mut nodes = Vec::from_iter((1..=4).filter(|node| *node != member));
    let (is_done, mut clients) = (Arc::new(AtomicBool::new(false)), Vec::new());
    let script = &["EVAL", SCRIPT, "1", "hot"][..];
    for &node in &nodes {
        let addr = cluster.resp_addr(node);
        drop(Connection::open_when_serving(addr));
        let commands = [script, script, &["INCR", "hot"]];
        clients.extend(commands.map(|command| Client::start(node, addr, command, &is_done)));
    }
    cluster.kill_master(1);

    wait_in_turns(&cluster, &nodes, &clients);
    let silent = nodes.remove(0);
    signal(cluster.pid(silent), Signal::STOP);
    wait_in_turns(&cluster, &nodes, &clients);
    cluster.kill(nodes.remove(0));
    wait_in_turns(&cluster, &nodes, &clients);
    signal(cluster.pid(silent), Signal::CONT);
    // A node that only increments takes no turns, and waits in the same queue.
    let addr = cluster.resp_addr(member);
    let outsider = Client::start(member, addr, &["INCR", "hot"], &is_done);
    wait_until("the outsider counts too", || {
        outsider.replies.load(Ordering::Relaxed) > 30
    });
    nodes.push(member);
    clients.push(outsider);
    is_done.store(true, Ordering::Relaxed);

    let (mut counts, mut unknown) = (BTreeSet::new(), 0);
    for client in clients {
        let (own, errors) = client.thread.join().expect("no panic");
        let has_failed = !nodes.contains(&client.node);
        assert!(has_failed || errors.is_empty(), "{errors:?}");
        assert!(own.is_sorted() && own.into_iter().all(|count| counts.insert(count)));
        unknown += errors.len();
    }
    let total = Connection::open(cluster.resp_addr(member)).run("GET hot");
    let (total, replied) = (total.text().parse().expect("a count"), counts.len());
    assert!(
        (replied..=replied + unknown).contains(&total) && counts.last() <= Some(&(total as u64)),
        "{total} after {replied} replies and {unknown} errors"
    );
}

#[test]
#[ignore = "slow"]
fn a_pipeline_waits_only_once_for_a_shard_that_is_down() {
    let flags = [
        "--nodes",
        "2",
        "--replicas",
        "1",
        "--split-keys",
        "resp/0/m",
    ];
    let mut cluster = Cluster::start(&flags);
    let [up, down] = [1, 2].map(|shard| cluster.with_role(shard, "solo"));
    let mut connection = Connection::open_when_serving(cluster.resp_addr(up));
    assert_eq!(connection.run("MSET a 0 z 0"), Value::ok());
    cluster.kill(down);
    // With a timeout for each, these would take ten minutes.
    let lines = (1..=200).map(|no| format!("INCR z{no}\nINCR a\n"));
    connection.send_raw(String::from_iter(lines).as_bytes());
    for no in 1..=200 {
        connection.read().expect_error("UN");
        assert_eq!(connection.read(), Value::Integer(no));
    }
    // The listener runs these apart from the commands around them.
    connection.send_raw("DBSIZE\nMULTI\nINCR z\nEXEC\n".repeat(200).as_bytes());
    for _ in 0..200 {
        connection.read().expect_error("UN");
        assert_eq!(connection.read(), Value::ok());
        connection.read();
        connection.read().expect_error("UN");
    }
    cluster.restart(down);
    wait_until("the shard is back", || {
        connection.run("GET z") == Value::bulk("0")
    });
}
