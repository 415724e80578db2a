//! Runs the `catena` program under test, as an operator does.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: runs processes and reads their files"
)]

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::process::{Child, Command};

/// Time after which a command is killed. Its own timeouts are far shorter.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// Time that a scratch cluster has to start, and to stop.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why an attempt produced no copy.
#[derive(Debug)]
pub(super) enum NoCopy {
    /// The command reported an error, which is allowed under faults.
    Failed(String),
    /// The command hung, crashed, or reported success with unreadable output.
    Broken(String),
}

impl NoCopy {
    pub(super) fn failed(why: impl std::fmt::Display) -> Self {
        Self::Failed(why.to_string())
    }

    pub(super) fn into_text(self) -> String {
        let (Self::Failed(why) | Self::Broken(why)) = self;
        why
    }
}

/// The path of a `catena` executable.
#[derive(Debug)]
pub(super) struct Program(pub(super) PathBuf);

impl Program {
    fn command(&self) -> Command {
        let mut command = Command::new(&self.0);
        // The user's variables could point the command at a real cluster or store.
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.filter(|name| name.as_encoded_bytes().starts_with(b"CATENA_")) {
            command.env_remove(name);
        }
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a command, and returns its stdout if it succeeds.
    pub(super) async fn run(&self, args: &[&str]) -> Result<Vec<u8>, NoCopy> {
        let output = self.command().args(args).output();
        let output = tokio::time::timeout(COMMAND_TIMEOUT, output).await;
        let hung = |_| NoCopy::Broken(format!("no result after {COMMAND_TIMEOUT:?}"));
        let output = output.map_err(hung)?.map_err(NoCopy::failed)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let error = stderr.find("error").map_or(&*stderr, |at| &stderr[at..]);
        let why = format!("{}: {}", output.status, error.trim());
        match output.status.code() {
            Some(0) => Ok(output.stdout),
            Some(1..=9) => Err(NoCopy::Failed(why)),
            _ => Err(NoCopy::Broken(why)),
        }
    }

    /// Starts an empty cluster with one node, in the empty directory `dir`.
    pub(super) async fn start_cluster(&self, dir: &Path) -> Result<ScratchCluster, NoCopy> {
        #[derive(Deserialize)]
        struct Ready {
            endpoints: Vec<String>,
        }
        let (file, mut command) = (dir.join("ready.json"), self.command());
        command.args([
            "dev",
            "--nodes",
            "1",
            "--masters",
            "1",
            "--memory-budget",
            "512MiB",
        ]);
        command.arg("--dir").arg(dir.join("cluster"));
        command.arg("--ready-file").arg(&file);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let process = process.map_err(NoCopy::failed)?;
        let ready = async {
            loop {
                let text = tokio::fs::read(&file).await.unwrap_or_default();
                match serde_json::from_slice::<Ready>(&text) {
                    Ok(ready) => return ready.endpoints.join(","),
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        let endpoints = tokio::time::timeout(CLUSTER_TIMEOUT, ready).await;
        let endpoints = endpoints.map_err(|_| NoCopy::failed("the new cluster did not start"))?;
        Ok(ScratchCluster { process, endpoints })
    }
}

/// The target of one restore.
pub(super) struct ScratchCluster {
    process: Child,
    pub(super) endpoints: String,
}

impl ScratchCluster {
    pub(super) async fn stop(mut self) {
        let pid = self
            .process
            .id()
            .and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        if pid.is_some_and(|pid| kill_process(pid, Signal::TERM).is_ok()) {
            // If it takes longer, it is killed on drop.
            let _ = tokio::time::timeout(CLUSTER_TIMEOUT, self.process.wait()).await;
        }
    }
}
