//! Runs the binary under test on unpacked directories of masters and nodes, at the addresses that
//! those have stored.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use catena_proto::level::Level;
use catena_testkit::poll_until;
use serde_json::Value;
use tempfile::TempDir;

use crate::compat::nodes::identity;
use crate::compat::one_node::{assert_nothing_set_aside, printed};
use crate::harness::daemon::Daemon;
use crate::harness::{Finished, catena, finish};

/// The ports of master 1 and node 1 in `generate/cluster.py`. Further processes count up from them.
const FIRST_MASTER_PORT: usize = 17533;
const FIRST_NODE_PORT: usize = 17433;
/// The test that holds a lock goes through all releases, which can outlast one wait.
const LOCK_WAITS_MAX: usize = 5;

/// The exclusive use of a loopback address. The fixtures of all releases have the same ones.
#[derive(Debug)]
pub(crate) struct HostLock {
    _socket: UdpSocket,
}

impl HostLock {
    /// Waits until no other test, in any process, uses `host`.
    #[track_caller]
    pub(crate) fn take(host: &str) -> Self {
        let mut socket = None;
        let mut is_taken = || {
            socket = UdpSocket::bind(format!("{host}:{FIRST_MASTER_PORT}")).ok();
            socket.is_some()
        };
        let is_free = (0..LOCK_WAITS_MAX).any(|_| poll_until(&mut is_taken));
        assert!(is_free, "another test still uses {host}");
        let socket = socket.expect("a bound socket");
        Self { _socket: socket }
    }
}

/// A cluster whose directories are named like `master-1` and `node-1`.
#[derive(Debug)]
pub(crate) struct StoredCluster {
    /// The running processes, by name. They stop before `root` is removed.
    daemons: BTreeMap<String, Daemon>,
    root: TempDir,
    host: &'static str,
    id: String,
    masters: Vec<String>,
    nodes: Vec<String>,
    /// The ID of each node's disk, as the release left it.
    disks: Vec<Value>,
    has_tls: bool,
}

impl StoredCluster {
    /// Describes a cluster of that many masters and nodes, and starts nothing.
    pub(crate) fn without_tls(
        root: TempDir,
        host: &'static str,
        masters: usize,
        nodes: usize,
    ) -> Self {
        let addrs = |first, count| (first..first + count).map(|port| format!("{host}:{port}"));
        let identity_of = |id: usize| identity(&root.path().join(format!("node-{id}")));
        let id = identity_of(1)["cluster_id"].as_str().map(str::to_owned);
        Self {
            daemons: BTreeMap::new(),
            host,
            id: id.expect("a cluster ID"),
            masters: addrs(FIRST_MASTER_PORT, masters).collect(),
            nodes: addrs(FIRST_NODE_PORT, nodes).collect(),
            disks: Vec::from_iter((1..=nodes).map(|id| identity_of(id)["disk_id"].clone())),
            has_tls: false,
            root,
        }
    }

    /// Like [`Self::without_tls`], with TLS. The CA is new, because a stored one would expire.
    pub(crate) fn new(root: TempDir, host: &'static str, masters: usize, nodes: usize) -> Self {
        let mut cluster = Self::without_tls(root, host, masters, nodes);
        cluster.has_tls = true;
        let ids = |count| Vec::from_iter((1..=count).map(|id: usize| id.to_string())).join(" ");
        for line in [
            format!("cert ca --cluster-id {}", cluster.id),
            format!("cert master {} --host {host}", ids(masters)),
            format!("cert node {} --host {host}", ids(nodes)),
            "cert admin root".to_owned(),
        ] {
            let mut command = catena();
            command.current_dir(cluster.root.path());
            finish(command.args(line.split(' ')), b"").ended(0);
        }
        cluster
    }

    /// Returns the path of a file or directory beside those of the processes.
    pub(crate) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn start_master(&mut self, id: usize, flags: &[&str]) {
        let listen = self.masters[id - 1].clone();
        self.start("master", id, &listen, flags);
    }

    pub(crate) fn start_node(&mut self, id: usize, flags: &[&str]) {
        let listen = self.nodes[id - 1].clone();
        self.start("node", id, &listen, flags);
    }

    fn start(&mut self, kind: &str, id: usize, listen: &str, flags: &[&str]) {
        let name = format!("{kind}-{id}");
        let line = format!(
            "serve {kind} --{kind}-id {id} --cluster-id {} --dir {name} --listen {listen} \
             --http {}:0 --masters {} --parent-pid {}",
            self.id,
            self.host,
            self.masters.join(","),
            std::process::id()
        );
        let mut serve = catena();
        serve.current_dir(self.root.path());
        serve.args(line.split(' ')).args(flags);
        if self.has_tls {
            serve.args("--tls require --auth enforce --tls-dir certs".split(' '));
        }
        let daemon = Daemon::start(&mut serve, self.path(format!("{name}.log")));
        self.daemons.insert(name, daemon);
    }

    /// Runs a command with JSON output, whose words are separated by spaces. It has only the
    /// credentials that `line` names.
    pub(crate) fn run_as_user(&self, line: &str) -> Finished {
        let endpoints = [&self.nodes[..], &self.masters].concat().join(",");
        let mut command = catena();
        command.current_dir(self.root.path()).args(line.split(' '));
        command.args(["--endpoints", &endpoints]);
        if self.has_tls {
            command.args(["--ca-file", "certs/ca.pem"]);
        }
        finish(command.args(["--output", "json"]), b"")
    }

    /// Like [`Self::run_as_user`], as an admin.
    fn run(&self, line: &str) -> Finished {
        if !self.has_tls {
            return self.run_as_user(line);
        }
        let files = "--cert-file certs/admin-root.pem --key-file certs/admin-root.key";
        self.run_as_user(&format!("{line} {files}"))
    }

    /// Runs a command of an admin that must succeed, and returns its lines.
    #[track_caller]
    pub(crate) fn lines(&self, line: &str) -> Vec<Value> {
        printed(self.run(&format!("{line} --timeout 60s")))
    }

    /// Waits until the masters and all chains are healthy, at the newest level.
    #[track_caller]
    pub(crate) fn wait_healthy(&self) {
        let mut status = Value::Null;
        let is_healthy = poll_until(|| {
            status = self.run("status").lines().pop().unwrap_or_default();
            let chains = status["chains"].as_array().map_or(&[][..], Vec::as_slice);
            status["control_plane"] == "healthy"
                && status["level"] == Level::NEWEST.get()
                && !chains.is_empty()
                && chains.iter().all(|chain| chain["state"] == "healthy")
        });
        assert!(is_healthy, "{status:#}");
    }

    /// Asserts that no node has discarded its files, which its log or a peer could have replaced.
    #[track_caller]
    pub(crate) fn assert_directories_kept(&self) {
        for (id, disk) in (1..).zip(&self.disks) {
            let dir = self.path(format!("node-{id}"));
            assert_nothing_set_aside(&dir);
            assert_eq!(identity(&dir)["disk_id"], *disk, "node {id}");
        }
    }
}
