//! The sequencer of contended keys, and what its failure means to clients.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use catena_testkit::{WAIT_TIMEOUT, wait_until};
use rustix::process::Signal;

use crate::harness::{Cluster, signal};
use crate::wire::{Connection, encode};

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

/// Waits until one of `nodes` is the sequencer, and each of their clients gets many replies with
/// few conflicts. Returns that node.
fn wait_sequenced(cluster: &Cluster, nodes: &[u64], clients: &[Client]) -> u64 {
    let mut elected = None;
    wait_until("a sequencer is elected", || {
        let row = cluster.run(&["get", "resp/internal/sequencer"]).text();
        let is_named = |node: &u64| row.starts_with(&format!("{} ", cluster.resp_addr(*node)));
        elected = nodes.iter().copied().find(is_named);
        elected.is_some()
    });
    let total = |name| -> f64 { nodes.iter().map(|node| cluster.gauge(*node, name)).sum() };
    let batches = || ["catena_resp_commits_total", "catena_resp_conflicts_total"].map(total);
    // Some remain, because a busy head may receive two batches out of order.
    wait_until("conflicts are rare", || {
        let [commits, conflicts] = batches();
        let live = clients.iter().filter(|client| nodes.contains(&client.node));
        let counts = Vec::from_iter(live.map(|it| (it, it.replies.load(Ordering::Relaxed))));
        wait_until("every client makes progress", || {
            let mut counts = counts.iter();
            counts.all(|(client, count)| client.replies.load(Ordering::Relaxed) > count + 20)
        });
        let after = batches();
        6.0 * (after[1] - conflicts) < after[0] - commits
    });
    elected.expect("a node")
}

#[test]
#[ignore = "slow"]
fn a_silent_or_dead_sequencer_is_replaced_and_other_nodes_count_exactly_without_errors() {
    // The listeners are in no chain, so that nothing but the sequencer fails.
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "5", "--replicas", "1"]);
    let member = cluster.with_role(1, "solo");
    let mut nodes = Vec::from_iter((1..=5).filter(|node| *node != member));
    let (is_done, mut clients) = (Arc::new(AtomicBool::new(false)), Vec::new());
    let script = &["EVAL", SCRIPT, "1", "hot"][..];
    for &node in &nodes {
        let addr = cluster.resp_addr(node);
        drop(Connection::open_when_serving(addr));
        let commands = [script, script, &["INCR", "hot"]];
        clients.extend(commands.map(|command| Client::start(node, addr, command, &is_done)));
    }
    cluster.kill_master(1);

    let silent = wait_sequenced(&cluster, &nodes, &clients);
    signal(cluster.pid(silent), Signal::STOP);
    nodes.retain(|node| *node != silent);
    let killed = wait_sequenced(&cluster, &nodes, &clients);
    cluster.kill(killed);
    nodes.retain(|node| *node != killed);
    wait_sequenced(&cluster, &nodes, &clients);
    signal(cluster.pid(silent), Signal::CONT);
    // A node that only increments takes no tickets, so its writes make forecasts wrong.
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
