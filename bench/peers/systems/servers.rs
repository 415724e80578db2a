//! Starts and stops each system, on loopback and in temporary directories.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use catena_bench::process_stats::CpuSample;
use catena_platform::process::Process;
use serde_json::Value;
use tempfile::TempDir;

use super::System;
use super::process::{Child, command, free_port};
use crate::BoxError;

/// Time that a system may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that the children of `catena dev` may take to die after it.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Servers count as idle if they use less than a fifth of a core for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(200);

/// A running system. Dropping it kills its processes and removes its data.
pub(crate) struct Servers {
    pub(crate) system: System,
    /// The client addresses. For Redis, the first is the primary.
    pub(crate) endpoints: Vec<String>,
    /// The URL for Redis clients: that of Redis's primary, or of Catena's first node.
    pub(crate) resp_url: String,
    /// The server processes, whose CPU time is measured.
    pub(crate) pids: Vec<u32>,
    children: Vec<Child>,
    dir: TempDir,
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.children.clear();
        // A node that still runs could create a file while the directory is being removed.
        let is_running = |pid: &u32| Process::with_id(*pid).resident_memory_bytes().is_some();
        let started = Instant::now();
        while self.pids.iter().any(is_running) && started.elapsed() < STOP_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Servers {
    /// Starts a system from its binary, and waits until it accepts writes. `flags` are added to the
    /// command line of `catena dev` or Kvrocks.
    pub(crate) async fn start(
        system: System,
        binary: &Path,
        flags: &[&str],
    ) -> Result<Self, BoxError> {
        let mut servers = Self {
            system,
            endpoints: Vec::new(),
            resp_url: String::new(),
            pids: Vec::new(),
            children: Vec::new(),
            dir: tempfile::Builder::new().prefix("catena-peers-").tempdir()?,
        };
        match system {
            System::Catena => servers.start_catena(binary, flags).await?,
            System::Etcd => servers.start_etcd(binary)?,
            System::Redis | System::Valkey => servers.start_redis(binary)?,
            System::Kvrocks => servers.start_kvrocks(binary, flags)?,
        }
        let started = Instant::now();
        while let Err(why) = super::client::probe(&servers).await {
            servers.keep_waiting(started, &why.to_string()).await?;
        }
        Ok(servers)
    }

    /// Returns the directory with the data of all servers.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits until background work such as compaction has ended, for at most `limit`.
    pub(crate) async fn settle(&self, limit: Duration) {
        let started = Instant::now();
        while started.elapsed() < limit {
            let before = CpuSample::now(&self.pids);
            tokio::time::sleep(IDLE_WINDOW).await;
            let used = CpuSample::now(&self.pids).since(&before).servers;
            if used.is_none_or(|used| used < IDLE_WINDOW / 5) {
                return;
            }
        }
        eprintln!(
            "{} is still busy after {limit:?} without load",
            self.system.name()
        );
    }

    /// Pauses between two checks of readiness. Fails if a process has exited or the time is up.
    async fn keep_waiting(&mut self, started: Instant, why: &str) -> Result<(), BoxError> {
        let name = self.system.name();
        for child in &mut self.children {
            if let Some(status) = child.exit_status() {
                return Err(
                    format!("{name} did not start ({status}): {}", child.output().trim()).into(),
                );
            }
        }
        if started.elapsed() > START_TIMEOUT {
            return Err(format!("{name} is not ready after {START_TIMEOUT:?}: {why}").into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    fn spawn(&mut self, command: &mut Command) -> Result<(), BoxError> {
        let log = self.dir.path().join(format!("{}.log", self.children.len()));
        let child = Child::spawn(command, log)?;
        self.pids.push(child.id());
        self.children.push(child);
        Ok(())
    }

    async fn start_catena(&mut self, binary: &Path, flags: &[&str]) -> Result<(), BoxError> {
        let ready = self.dir.path().join("ready.json");
        let mut command = command(binary);
        command
            .args(["dev", "--nodes", "3", "--masters", "3"])
            .args(flags);
        command.arg("--dir").arg(self.dir.path().join("data"));
        self.spawn(command.arg("--ready-file").arg(&ready))?;
        let started = Instant::now();
        while !ready.exists() {
            self.keep_waiting(started, "`catena dev` wrote no ready file")
                .await?;
        }
        let ready: Value = serde_json::from_slice(&std::fs::read(ready)?)?;
        let list = |name: &str| ready[name].as_array().cloned().unwrap_or_default();
        let endpoint = |value: &Value| value.as_str().map(ToOwned::to_owned);
        self.endpoints = list("endpoints").iter().filter_map(endpoint).collect();
        if let Some(address) = ready["resp_endpoints"][0].as_str() {
            self.resp_url = format!("redis://{address}/");
        }
        let pid = |process: &Value| u32::try_from(process["pid"].as_u64()?).ok();
        let all = [list("nodes"), list("masters")].concat();
        self.pids = all.iter().filter_map(pid).collect();
        Ok(())
    }

    fn start_etcd(&mut self, binary: &Path) -> Result<(), BoxError> {
        let url = || free_port().map(|port| format!("http://127.0.0.1:{port}"));
        let peers = [url()?, url()?, url()?];
        let cluster = [0, 1, 2].map(|i| format!("m{i}={}", peers[i])).join(",");
        for (i, peer) in peers.iter().enumerate() {
            let clients = url()?;
            let mut command = command(binary);
            command.arg("--name").arg(format!("m{i}"));
            command
                .arg("--data-dir")
                .arg(self.dir.path().join(format!("m{i}")));
            for (flag, value) in [
                ("--listen-client-urls", clients.as_str()),
                ("--advertise-client-urls", &clients),
                ("--listen-peer-urls", peer),
                ("--initial-advertise-peer-urls", peer),
                ("--initial-cluster", &cluster),
                ("--quota-backend-bytes", "8000000000"),
                ("--log-level", "error"),
            ] {
                command.arg(flag).arg(value);
            }
            self.spawn(&mut command)?;
            self.endpoints.push(clients);
        }
        Ok(())
    }

    fn start_redis(&mut self, binary: &Path) -> Result<(), BoxError> {
        let ports = [free_port()?, free_port()?, free_port()?];
        for port in ports {
            let mut command = self.resp_server(binary, port)?;
            command.args([
                "--save",
                "",
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
            ]);
            // The default delays the start of replication by five seconds.
            command.args(["--repl-diskless-sync-delay", "0"]);
            if port != ports[0] {
                command.args(["--replicaof", "127.0.0.1", &ports[0].to_string()]);
            }
            self.spawn(&mut command)?;
        }
        Ok(())
    }

    fn start_kvrocks(&mut self, binary: &Path, flags: &[&str]) -> Result<(), BoxError> {
        let mut command = self.resp_server(binary, free_port()?)?;
        self.spawn(
            command
                .args(["--rocksdb.write_options.sync", "yes"])
                .args(flags),
        )
    }

    /// Adds an endpoint, and returns a command with the options that Redis and Kvrocks share.
    fn resp_server(&mut self, binary: &Path, port: u16) -> Result<Command, BoxError> {
        let dir = self.dir.path().join(port.to_string());
        std::fs::create_dir(&dir)?;
        self.endpoints.push(format!("redis://127.0.0.1:{port}/"));
        self.resp_url.clone_from(&self.endpoints[0]);
        let mut command = command(binary);
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string()]);
        command.arg("--dir").arg(dir);
        Ok(command)
    }
}
