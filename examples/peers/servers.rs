//! Starts three replicas of each system, on loopback and in temporary directories.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use crate::BoxError;

/// Time that a system may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum System {
    /// This project.
    Catena,
    /// etcd: Raft, linearizable reads.
    Etcd,
    /// Redis: every write synced on all three (`appendfsync always`, `WAIT 2`), reads from the
    /// primary alone.
    Redis,
}

impl System {
    /// Returns the name for tables.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Catena => "Catena",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
        }
    }
}

/// A running system. Dropping it kills its processes.
pub(crate) struct Servers {
    pub(crate) system: System,
    /// The client addresses. For Redis, the first is the primary.
    pub(crate) endpoints: Vec<String>,
    /// The server processes, whose CPU time is measured.
    pub(crate) pids: Vec<u32>,
    children: Vec<Child>,
    _dir: TempDir,
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in &mut self.children {
            // An error means that the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Servers {
    /// Starts a system from its binary; `port` and the 19 after it must be free.
    pub(crate) fn start(system: System, binary: &Path, port: u16) -> Result<Self, BoxError> {
        let dir = tempfile::tempdir()?;
        let (children, endpoints) = match system {
            System::Catena => return catena(binary, dir),
            System::Etcd => etcd(binary, dir.path(), port)?,
            System::Redis => redis(binary, dir.path(), port)?,
        };
        let pids = children.iter().map(Child::id).collect();
        Ok(Self {
            system,
            endpoints,
            pids,
            children,
            _dir: dir,
        })
    }
}

fn spawn(command: &mut Command, log: PathBuf) -> Result<Child, BoxError> {
    let log = std::fs::File::create(log)?;
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    let name = command.get_program().to_string_lossy().into_owned();
    command
        .spawn()
        .map_err(|why| format!("cannot start {name}: {why}").into())
}

fn catena(binary: &Path, dir: TempDir) -> Result<Servers, BoxError> {
    let ready = dir.path().join("ready.json");
    let mut command = Command::new(binary);
    command.args(["dev", "--nodes", "3", "--masters", "3", "--dir"]);
    command.arg(dir.path().join("data"));
    command.arg("--ready-file").arg(&ready);
    let child = spawn(&mut command, dir.path().join("log"))?;
    // Wrap the child now, so that every early return kills it.
    let mut servers = Servers {
        system: System::Catena,
        endpoints: Vec::new(),
        pids: Vec::new(),
        children: vec![child],
        _dir: dir,
    };
    let started = Instant::now();
    while !ready.exists() {
        if started.elapsed() > START_TIMEOUT {
            return Err("`catena dev` did not become ready in time".into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let ready: Value = serde_json::from_slice(&std::fs::read(ready)?)?;
    let list = |name: &str| ready[name].as_array().cloned().unwrap_or_default();
    let endpoint = |value: &Value| value.as_str().map(ToOwned::to_owned);
    servers.endpoints = list("endpoints").iter().filter_map(endpoint).collect();
    let pid = |process: &Value| u32::try_from(process["pid"].as_u64()?).ok();
    let all = [list("nodes"), list("masters")].concat();
    servers.pids = all.iter().filter_map(pid).collect();
    Ok(servers)
}

type Started = (Vec<Child>, Vec<String>);

fn etcd(binary: &Path, dir: &Path, port: u16) -> Result<Started, BoxError> {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let peers: Vec<String> = (0..3)
        .map(|i| format!("m{i}={}", url(port + 10 + i)))
        .collect();
    let mut children = Vec::new();
    for i in 0..3 {
        let (clients, peer) = (url(port + i), url(port + 10 + i));
        let mut command = Command::new(binary);
        command.arg("--name").arg(format!("m{i}"));
        command.arg("--data-dir").arg(dir.join(format!("m{i}")));
        for (flag, value) in [
            ("--listen-client-urls", clients.as_str()),
            ("--advertise-client-urls", &clients),
            ("--listen-peer-urls", &peer),
            ("--initial-advertise-peer-urls", &peer),
            ("--initial-cluster", &peers.join(",")),
            ("--quota-backend-bytes", "8000000000"),
            ("--log-level", "error"),
        ] {
            command.arg(flag).arg(value);
        }
        children.push(spawn(&mut command, dir.join(format!("m{i}.log")))?);
    }
    Ok((children, (0..3).map(|i| url(port + i)).collect()))
}

fn redis(binary: &Path, dir: &Path, port: u16) -> Result<Started, BoxError> {
    let mut children = Vec::new();
    for i in 0..3 {
        let data_dir = dir.join(format!("r{i}"));
        std::fs::create_dir(&data_dir)?;
        let mut command = Command::new(binary);
        command.arg("--port").arg((port + i).to_string());
        command.args(["--bind", "127.0.0.1", "--save", ""]);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--dir"]);
        command.arg(&data_dir);
        if i > 0 {
            command.args(["--replicaof", "127.0.0.1"]);
            command.arg(port.to_string());
        }
        children.push(spawn(&mut command, dir.join(format!("r{i}.log")))?);
    }
    let endpoint = |i| format!("redis://127.0.0.1:{}/", port + i);
    Ok((children, (0..3).map(endpoint).collect()))
}
