//! The harness for end-to-end tests: starts a cluster with `catena dev`, kills and restarts its
//! processes, and runs the CLI against it.
//!
//! No process outlives its test: `dev` and every restarted daemon exit with the *thread* that
//! started them. Call [`Cluster::start`] and [`Cluster::restart`] on the test's own thread, and
//! generate load from other threads.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the harness drives processes"
)]

pub(crate) mod collections;
mod command;
pub(crate) mod contents;
pub(crate) mod daemon;
pub(crate) mod load;
mod masters;
pub(crate) mod nodes;
pub(crate) mod previous_release;
mod processes;
mod resp;
mod sdk;
pub(crate) mod segments;
pub(crate) mod small_disk;
pub(crate) mod standby;
pub(crate) mod tools;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use catena_testkit::{poll_until, ports, wait_until};
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::Value;

pub(crate) use self::command::{Finished, catena, finish, run};
pub(crate) use self::processes::{is_alive, signal, sockets_to};
pub(crate) use self::sdk::TurnHolder;

/// The ready file of `catena dev`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Ready {
    pub(crate) cluster_id: String,
    pub(crate) endpoints: Vec<String>,
    /// Absent in catena 0.2.
    #[serde(default)]
    pub(crate) console: String,
    pub(crate) snapshot_store: String,
    pub(crate) masters: Vec<Process>,
    pub(crate) nodes: Vec<Process>,
}

/// A process listed in the ready file.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Process {
    pub(crate) id: u64,
    pub(crate) addr: String,
    pub(crate) http: String,
    /// A node's address for Redis clients. Absent in catena 0.2.
    #[serde(default)]
    pub(crate) resp: Option<std::net::SocketAddr>,
    /// A node's address for etcd clients. Absent before catena 0.4.
    #[serde(default)]
    pub(crate) etcd: Option<std::net::SocketAddr>,
    pub(crate) pid: u32,
    pub(crate) dir: PathBuf,
    pub(crate) cmd: Vec<String>,
}

/// A running cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    dev: Child,
    ready: Ready,
    /// The time that `dev` took to become ready.
    pub(crate) started_in: Duration,
    /// Nodes that this test restarted, by id.
    restarted: BTreeMap<u64, Child>,
    /// Masters that this test restarted, by id.
    masters_restarted: BTreeMap<u64, Child>,
    /// True if `dev` keeps its directory, so that the test may start it again on the same ports.
    is_kept: bool,
    scratch: tempfile::TempDir,
}

impl Cluster {
    /// Starts `catena dev` with these flags and waits until it is ready. Without `--masters` there
    /// are no masters, so killed nodes are not replaced.
    #[track_caller]
    pub(crate) fn start(flags: &[&str]) -> Self {
        if flags.contains(&"--masters") {
            return Self::start_dev(flags);
        }
        Self::start_dev(&[&["--masters", "0"], flags].concat())
    }

    /// Like [`Self::start`], with three masters.
    #[track_caller]
    pub(crate) fn start_with_masters(flags: &[&str]) -> Self {
        Self::start_dev(&[&["--masters", "3"], flags].concat())
    }

    /// Like [`Self::start_with_masters`], with a custom binary, wrapper or environment.
    #[track_caller]
    pub(crate) fn start_with_program(mut program: Command, flags: &[&str]) -> Self {
        program.arg("dev").args(flags);
        if !flags.contains(&"--masters") {
            program.args(["--masters", "3"]);
        }
        Self::start_command(program)
    }

    #[track_caller]
    fn start_dev(flags: &[&str]) -> Self {
        let mut dev = catena();
        dev.arg("dev").args(flags);
        Self::start_command(dev)
    }

    #[track_caller]
    fn start_command(mut command: Command) -> Self {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let ready_file = scratch.path().join("ready.json");
        let file = |name| std::fs::File::create(scratch.path().join(name)).expect("a file");
        let began = Instant::now();
        let mut dev = command
            .arg("--ready-file")
            .arg(&ready_file)
            .arg("--parent-pid")
            .arg(std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(file("dev.out"))
            .stderr(file("dev.err"))
            .spawn()
            .expect("the binary starts");
        let mut ended = None;
        let ready = poll_until(|| {
            ended = dev.try_wait().expect("the exit status is available");
            let shown = std::fs::metadata(scratch.path().join("dev.out"));
            ended.is_some() || (ready_file.exists() && shown.is_ok_and(|out| out.len() > 0))
        });
        let read = |name| std::fs::read_to_string(scratch.path().join(name)).unwrap_or_default();
        if !ready || ended.is_some() {
            let (out, err) = (read("dev.out"), read("dev.err"));
            let _ = dev.kill();
            let _ = dev.wait();
            panic!("{command:?} did not become ready ({ended:?}):\n{out}{err}");
        }
        let text = std::fs::read_to_string(&ready_file).expect("a ready file");
        let ready = serde_json::from_str(&text).expect("a ready file as documented");
        Self {
            dev,
            ready,
            started_in: began.elapsed(),
            restarted: BTreeMap::new(),
            masters_restarted: BTreeMap::new(),
            is_kept: command.get_args().any(|arg| arg == "--dir"),
            scratch,
        }
    }

    /// Returns the ready file as read at startup.
    pub(crate) fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns the pid of `dev`.
    pub(crate) fn dev_pid(&self) -> u32 {
        self.dev.id()
    }

    /// Returns the stdout and stderr of `dev` so far.
    pub(crate) fn dev_output(&self) -> String {
        let read = |name| std::fs::read_to_string(self.scratch.path().join(name));
        read("dev.out").unwrap_or_default() + &read("dev.err").unwrap_or_default()
    }

    /// Returns the ready-file entry of a node.
    #[track_caller]
    pub(crate) fn node(&self, id: u64) -> &Process {
        let mut nodes = self.ready.nodes.iter();
        nodes
            .find(|node| node.id == id)
            .unwrap_or_else(|| panic!("there is no node {id}"))
    }

    /// Returns a node's current pid, also after [`Cluster::restart`].
    #[track_caller]
    pub(crate) fn pid(&self, id: u64) -> u32 {
        self.restarted
            .get(&id)
            .map_or_else(|| self.node(id).pid, Child::id)
    }

    /// Returns the value for `CATENA_ENDPOINTS`.
    pub(crate) fn endpoints(&self) -> String {
        self.ready.endpoints.join(",")
    }

    /// Returns a CLI command that targets this cluster.
    pub(crate) fn command(&self, args: &[impl AsRef<OsStr>]) -> Command {
        let mut command = catena();
        command.env("CATENA_ENDPOINTS", self.endpoints()).args(args);
        command
    }

    /// Runs a CLI command against this cluster to completion.
    pub(crate) fn run(&self, args: &[&str]) -> Finished {
        finish(&mut self.command(args), b"")
    }

    /// Runs a CLI command that must succeed, and returns its single line of JSON.
    #[track_caller]
    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let args = [args, &["--output", "json"]].concat();
        self.run(&args).ended(0).json()
    }

    /// Returns `catena status` as JSON, or `None` if the command fails.
    pub(crate) fn status(&self) -> Option<Value> {
        let finished = self.run(&["status", "--output", "json"]);
        (finished.status == 0).then(|| finished.json())
    }

    /// Returns the node that has a role (`head`, `middle`, `tail`, `solo`) in a shard's chain.
    #[track_caller]
    pub(crate) fn with_role(&self, shard: u64, role: &str) -> u64 {
        let status = self.status().expect("status succeeds");
        let chains = status["chains"].as_array().expect("chains").clone();
        let chain = chains
            .iter()
            .find(|chain| chain["shard"] == shard)
            .expect("the shard's chain");
        let members = chain["members"].as_array().expect("members");
        let member = members.iter().find(|member| member["role"] == role);
        let member = member.unwrap_or_else(|| panic!("shard {shard} has no {role}: {chain}"));
        member["node"].as_u64().expect("a node id")
    }

    /// Kills a node (SIGKILL), and waits until it is gone.
    #[track_caller]
    pub(crate) fn kill(&mut self, id: u64) {
        let pid = self.pid(id);
        signal(pid, Signal::KILL);
        if let Some(mut child) = self.restarted.remove(&id) {
            let _ = child.wait();
        }
        wait_until(&format!("node {id} (pid {pid}) is gone"), || !is_alive(pid));
    }

    /// Stops a node gracefully (SIGTERM), and waits until it has exited.
    #[track_caller]
    pub(crate) fn stop_node(&mut self, id: u64) {
        let pid = self.pid(id);
        signal(pid, Signal::TERM);
        if let Some(mut child) = self.restarted.remove(&id) {
            let ended = child.wait().expect("the exit status is available");
            assert!(ended.success(), "node {id} exited with {ended}");
        }
        wait_until(&format!("node {id} (pid {pid}) has exited"), || {
            !is_alive(pid)
        });
    }

    /// Kills all nodes (SIGKILL) as simultaneously as possible, and waits until they have exited.
    #[track_caller]
    pub(crate) fn kill_all(&mut self) {
        let ids = self.node_ids();
        for id in &ids {
            signal(self.pid(*id), Signal::KILL);
        }
        for id in ids {
            self.kill(id);
        }
    }

    /// Returns the ready-file entry of a master.
    #[track_caller]
    pub(crate) fn master(&self, id: u64) -> &Process {
        let mut masters = self.ready.masters.iter();
        masters
            .find(|master| master.id == id)
            .unwrap_or_else(|| panic!("there is no master {id}"))
    }

    /// Kills a master (SIGKILL), and waits until it is gone.
    #[track_caller]
    pub(crate) fn kill_master(&mut self, id: u64) {
        let restarted = self.masters_restarted.remove(&id);
        let pid = restarted.as_ref().map_or(self.master(id).pid, Child::id);
        signal(pid, Signal::KILL);
        if let Some(mut child) = restarted {
            let _ = child.wait();
        }
        wait_until(&format!("master {id} (pid {pid}) is gone"), || {
            !is_alive(pid)
        });
    }

    /// Restarts a killed master. Does not wait.
    #[track_caller]
    pub(crate) fn restart_master(&mut self, id: u64) {
        let child = recorded_command(self.master(id), &[])
            .spawn()
            .expect("the master's command starts");
        assert!(
            self.masters_restarted.insert(id, child).is_none(),
            "master {id} was started twice"
        );
    }

    /// Waits until there is a leader, and returns its id.
    #[track_caller]
    pub(crate) fn leader(&self) -> u64 {
        let mut leader = None;
        wait_until("a master leads", || {
            let status = self.status().unwrap_or(Value::Null);
            let masters = status["masters"].as_array().cloned().unwrap_or_default();
            let found = masters.iter().find(|m| m["role"] == "leader");
            leader = found.and_then(|m| m["id"].as_u64());
            leader.is_some()
        });
        leader.expect("a leader was found")
    }

    /// Returns the ids of all nodes.
    pub(crate) fn node_ids(&self) -> Vec<u64> {
        self.ready.nodes.iter().map(|node| node.id).collect()
    }

    /// Waits until a node accepts connections.
    #[track_caller]
    pub(crate) fn wait_listening(&self, id: u64) {
        let addr = &self.node(id).addr;
        wait_until(&format!("node {id} listens"), || {
            std::net::TcpStream::connect(addr).is_ok()
        });
    }

    /// Restarts a killed node. Does not wait.
    #[track_caller]
    pub(crate) fn restart(&mut self, id: u64) {
        self.restart_changed(id, &[]);
    }

    /// Like [`Self::restart`], with changed flag values.
    #[track_caller]
    pub(crate) fn restart_changed(&mut self, id: u64, changes: &[(&str, &str)]) {
        self.restart_with_env(id, changes, &[]);
    }

    /// Like [`Self::restart_changed`], with extra environment variables.
    #[track_caller]
    pub(crate) fn restart_with_env(
        &mut self,
        id: u64,
        changes: &[(&str, &str)],
        variables: &[(String, String)],
    ) {
        let child = self
            .changed_command(id, changes)
            .envs(variables.iter().cloned())
            .spawn()
            .expect("the node's command starts");
        assert!(
            self.restarted.insert(id, child).is_none(),
            "node {id} was started twice"
        );
    }

    /// Waits until a restarted node exits, and returns its exit code.
    #[track_caller]
    pub(crate) fn wait_exit(&mut self, id: u64) -> Option<i32> {
        let mut child = self
            .restarted
            .remove(&id)
            .expect("the test restarted this node");
        let mut ended = None;
        wait_until(&format!("node {id} exits"), || {
            ended = child.try_wait().expect("the exit status is available");
            ended.is_some()
        });
        ended.and_then(|status| status.code())
    }

    /// Returns the command that restarts a node. Its output is appended to the node's log.
    #[track_caller]
    pub(crate) fn restart_command(&self, id: u64) -> Command {
        self.changed_command(id, &[])
    }

    /// Like [`Self::restart_command`], with changed flag values.
    #[track_caller]
    pub(crate) fn changed_command(&self, id: u64, changes: &[(&str, &str)]) -> Command {
        recorded_command(self.node(id), changes)
    }

    /// Restarts a stopped node with the binary under test, whichever binary it ran before.
    #[track_caller]
    pub(crate) fn upgrade(&mut self, id: u64) {
        self.restart_as(Path::new(env!("CARGO_BIN_EXE_catena")), id);
    }

    /// Restarts a stopped node with another binary.
    #[track_caller]
    pub(crate) fn restart_as(&mut self, program: &Path, id: u64) {
        let at = self.ready.nodes.iter().position(|node| node.id == id);
        self.ready.nodes[at.expect("a node")].cmd[0] = program.display().to_string();
        self.restart(id);
    }

    /// Returns a node's command with another binary.
    #[track_caller]
    pub(crate) fn command_of(&self, program: &Path, id: u64) -> Command {
        let mut node = self.node(id).clone();
        node.cmd[0] = program.display().to_string();
        recorded_command(&node, &[])
    }

    /// Waits until every chain is healthy.
    #[track_caller]
    pub(crate) fn wait_healthy(&self) {
        let mut last = None;
        let healthy = poll_until(|| {
            last = self.status();
            let chains = last.as_ref().and_then(|status| status["chains"].as_array());
            chains.is_some_and(|all| {
                !all.is_empty() && all.iter().all(|chain| chain["state"] == "healthy")
            })
        });
        assert!(healthy, "not healthy: {last:#?}\n{}", self.diagnostics());
    }

    /// Returns the output of `dev` and the last log lines of every daemon, for failure messages.
    pub(crate) fn diagnostics(&self) -> String {
        let mut text = self.dev_output();
        for node in self.ready.nodes.iter().chain(&self.ready.masters) {
            let log = std::fs::read_to_string(node.dir.with_extension("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().rev().take(15).collect();
            text += &format!("--- {}\n", node.dir.display());
            for line in lines.iter().rev() {
                text += line;
                text += "\n";
            }
        }
        text
    }

    /// Sends a signal to `dev`, waits until it exits, and returns its exit status.
    #[track_caller]
    pub(crate) fn stop(&mut self, with: Signal) -> ExitStatus {
        signal(self.dev.id(), with);
        let mut ended = None;
        wait_until("dev exits", || {
            ended = self.dev.try_wait().expect("the exit status is available");
            ended.is_some()
        });
        self.claim_ports();
        ended.expect("the process has exited")
    }

    /// Takes over the claims of a `dev` that has exited, so that no other cluster gets its ports.
    fn claim_ports(&self) {
        let processes = self.ready.nodes.iter().chain(&self.ready.masters);
        for process in processes.filter(|_| self.is_kept) {
            let addrs = [&process.addr, &process.http].map(|addr| addr.parse().ok());
            for addr in addrs
                .into_iter()
                .chain([process.resp, process.etcd])
                .flatten()
            {
                ports::claim(addr);
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let again = self.restarted.values_mut();
        for child in again.chain(self.masters_restarted.values_mut()) {
            let _ = child.kill();
            let _ = child.wait();
        }
        // A second signal makes `dev` kill its children, which saves the 1.5 s of their graceful
        // shutdown. It still removes its temporary directory.
        let ended = poll_until(|| {
            let is_running = matches!(self.dev.try_wait(), Ok(None));
            if is_running {
                signal(self.dev.id(), Signal::TERM);
            }
            !is_running
        });
        if !ended {
            let _ = self.dev.kill();
            let _ = self.dev.wait();
        }
        self.claim_ports();
    }
}

/// Returns the command of a process from the ready file, with changed flag values. Its output is
/// appended to the process's log.
#[track_caller]
pub(crate) fn recorded_command(process: &Process, changes: &[(&str, &str)]) -> Command {
    let mut args = process.cmd[1..].to_vec();
    for (flag, value) in changes {
        let at = args.iter().position(|arg| arg == flag);
        let at = at.unwrap_or_else(|| panic!("the command has no {flag}: {args:?}"));
        args[at + 1] = (*value).to_owned();
    }
    let log = process.dir.with_extension("log");
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(log)
        .expect("a log");
    let mut command = Command::new(&process.cmd[0]);
    self::command::set_workers(&mut command);
    command
        .args(&args)
        .arg("--parent-pid")
        .arg(std::process::id().to_string())
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a log"))
        .stderr(log);
    command
}

/// Writes a file in `dir`, and returns its path as a string.
#[track_caller]
pub(crate) fn write(dir: &Path, name: &str, content: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, content).expect("the file can be written");
    path.display().to_string()
}
