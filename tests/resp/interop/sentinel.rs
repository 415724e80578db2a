//! Client libraries that have every node as a sentinel.

use std::path::Path;

use catena_testkit::wait_until;
use rustix::process::Signal;

use super::{path, port};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, signal, tools, write};

const CLIENTS: [&str; 8] = [
    "redis-py",
    "redis-py/replica",
    "django-redis",
    "ioredis",
    "ioredis/one-sentinel",
    "ioredis/replica",
    "node-redis/2",
    "node-redis/3",
];

/// One client of each kind, all with the same sentinels.
struct Clients {
    ports: Vec<String>,
    programs: [Daemon; 2],
}

impl Clients {
    fn start(cluster: &Cluster, dir: &Path, nodes: &[u64]) -> Self {
        let ports = Vec::from_iter(nodes.iter().map(|node| port(cluster, *node)));
        let programs = [(tools::python(), "py"), (tools::node(), "cjs")].map(|(command, kind)| {
            let mut command = command.expect("an interpreter");
            command.arg(path(&format!("scripts/follow_sentinels.{kind}")));
            command.args(["certs/ca.pem", "certs/app.token"].map(|file| dir.join(file)));
            let log = dir.join(format!("{kind}.log"));
            Daemon::start(command.args(&ports), log)
        });
        Self { ports, programs }
    }

    /// Waits until every client writes at a node after the first `failed`.
    fn wait_for_writes_after(&self, failed: usize) {
        let ports = &self.ports[failed..];
        // The last node has no replica, and ioredis does not fall back on the master.
        let has_node = |client: &&str| ports.len() > 1 || *client != "ioredis/replica";
        for client in CLIENTS.into_iter().filter(has_node) {
            wait_until(&format!("{client} writes at one of {ports:?}"), || {
                let log: String = self.programs.iter().map(Daemon::log).collect();
                let start = format!("{client} wrote at ");
                let last = log.lines().rev().find_map(|line| line.strip_prefix(&start));
                ports.iter().any(|port| Some(port.as_str()) == last)
            });
        }
    }
}

#[test]
#[ignore = "slow"]
fn clients_leave_a_killed_a_silent_and_a_cut_off_node_with_every_master_dead() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    if tools::python().is_none() || tools::node().is_none() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let flags = "--secure --masters 1 --nodes 4 --replicas 1 --dir".split(' ');
    let flags = flags.chain(dir.path().to_str());
    let mut cluster = Cluster::start(&Vec::from_iter(flags));
    wait_until("dev has printed everything", || {
        cluster.dev_output().contains("Ctrl-C")
    });
    let status = cluster.run_as_printed(false, &["status", "--output", "json"]);
    let member = status.ended(0).json()["chains"][0]["members"][0]["node"].as_u64();
    let member = member.expect("a node ID");
    // Without masters a chain cannot lose a member, so the other nodes fail.
    let others = Vec::from_iter((1..=4).filter(|node| *node != member));
    let [killed, silent, cut_off] = others[..] else {
        panic!("{others:?}");
    };
    for node in 1..=4 {
        wait_until("the node knows the users", || {
            cluster.http_get(node, "/readyz").status == 200
        });
    }
    cluster.kill_master(1);
    // The oldest listener is the master, so each failure below hits the current one.
    let nodes = [killed, silent, cut_off, member];
    for node in &nodes[1..] {
        cluster.kill(*node);
        cluster.restart(*node);
        wait_until("the node is ready", || {
            cluster.http_get(*node, "/readyz").status == 200
        });
    }

    let clients = Clients::start(&cluster, dir.path(), &nodes);
    clients.wait_for_writes_after(0);
    cluster.kill(killed);
    clients.wait_for_writes_after(1);
    signal(cluster.pid(silent), Signal::STOP);
    clients.wait_for_writes_after(2);
    // Its clients would otherwise wait for it once more after the next failure.
    cluster.kill(silent);
    // Clients still reach this node, but the member no longer accepts it.
    let denied = format!("node/{cut_off}\n");
    write(&cluster.node(member).dir, "deny.txt", &denied);
    clients.wait_for_writes_after(3);
}
