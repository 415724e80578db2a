//! The child processes of a local cluster: starting, watching, restarting with backoff, and
//! stopping.
//!
//! Children exit with their parent, even if it is killed, because each requests a parent-death
//! signal. Linux ties that signal to the *thread* that started the child, so this module must be
//! called from the main thread and must not spawn tasks.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::task::Poll;
use std::time::Duration;

use catena_proto::backoff::Backoff;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::cli::exit::{DaemonExit, Failure};

/// Time that all children together get for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// Initial restart backoff. It doubles each time that a child exits soon after its start.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum restart backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Uptime after which a child's backoff is reset.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);
/// Bytes read from the end of a child's log for an error message.
const LOG_TAIL_BYTES_MAX: u64 = 2_000;

/// The variables that set a client's credentials or its view of the servers' certificates.
pub(super) const CLIENT_VARIABLES: [&str; 7] = [
    "CATENA_CA_FILE",
    "CATENA_CERT_FILE",
    "CATENA_KEY_FILE",
    "CATENA_SERVER_NAME",
    "CATENA_TOKEN",
    "CATENA_TOKEN_FILE",
    "CATENA_PROFILE",
];
/// The variables with the modes and certificates of a daemon.
const DAEMON_VARIABLES: [&str; 8] = [
    "CATENA_AUTH",
    "CATENA_TLS",
    "CATENA_TLS_CA",
    "CATENA_TLS_CERT",
    "CATENA_TLS_KEY",
    "CATENA_TLS_SERVER_CERT",
    "CATENA_TLS_SERVER_KEY",
    "CATENA_TLS_USER_CA",
];

/// One process of the cluster.
#[derive(Debug)]
pub(crate) struct Process {
    /// The display name, such as `node 1`.
    pub(crate) name: String,
    /// The command line that starts or restarts the process.
    pub(crate) cmd: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
    started: Instant,
    backoff: Backoff,
    restart_at: Option<Instant>,
}

/// An unexpected exit of a child.
#[derive(Debug)]
pub(crate) struct ChildExit {
    /// The child's index in the list of processes.
    pub(crate) index: usize,
    /// The child's PID.
    pub(crate) pid: u32,
    /// The exit code or signal with which the child ended.
    pub(crate) status: ExitStatus,
}

impl ChildExit {
    /// Returns true if a retry may succeed: the old process may still be running or holding its
    /// address.
    pub(crate) fn is_transient(&self) -> bool {
        let statuses = [DaemonExit::AlreadyRunning, DaemonExit::BadConfig];
        let status = self.status.code();
        statuses
            .iter()
            .any(|exit| status == Some(i32::from(*exit as u8)))
    }
}

impl Process {
    /// Creates an unstarted process whose stdout and stderr are appended to `log`.
    pub(crate) fn new(name: String, cmd: Vec<String>, log: PathBuf) -> Self {
        Self {
            name,
            cmd,
            log,
            child: None,
            started: Instant::now(),
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            restart_at: None,
        }
    }

    /// Returns the PID while the process is running.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Starts the process.
    pub(crate) fn start(&mut self) -> Result<(), Failure> {
        let failed = |why: std::io::Error| {
            Failure::local(
                format!("starting {}", self.name),
                why,
                "check the cluster directory and the process limit",
            )
        };
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .map_err(failed)?;
        let stderr = log.try_clone().map_err(failed)?;
        let (program, args) = self
            .cmd
            .split_first()
            .ok_or_else(|| failed(std::io::ErrorKind::InvalidInput.into()))?;
        let mut command = Command::new(program);
        // These were set for another cluster.
        for variable in CLIENT_VARIABLES.into_iter().chain(DAEMON_VARIABLES) {
            command.env_remove(variable);
        }
        // The service manager of `dev` does not supervise its children.
        command.env_remove(catena_platform::service::SOCKET_VARIABLE);
        let child = command
            .args(args)
            // Not part of `cmd`, which the user may run by hand under another parent.
            .arg("--parent-pid")
            .arg(std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(stderr)
            // Keep Ctrl-C from reaching the children, which `stop` shuts down in order.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        self.child = Some(child);
        self.started = Instant::now();
        self.restart_at = None;
        Ok(())
    }

    /// Returns the last lines of the process's log.
    pub(crate) fn log_tail(&self) -> String {
        let read = || -> std::io::Result<String> {
            let mut file = File::open(&self.log)?;
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES_MAX)))?;
            let mut tail = Vec::new();
            file.read_to_end(&mut tail)?;
            Ok(String::from_utf8_lossy(&tail).into_owned())
        };
        let tail = read().unwrap_or_default();
        let lines: Vec<&str> = tail.lines().rev().take(6).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join("\n")
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = self
            .pid()
            .and_then(|pid| Pid::from_raw(pid.try_into().ok()?))
        {
            // The process may have exited already.
            let _ = kill_process(pid, signal);
        }
    }

    /// Schedules a restart with exponential backoff, and returns the delay.
    fn schedule_restart(&mut self, now: Instant) -> Duration {
        if now.duration_since(self.started) >= HEALTHY_AFTER {
            self.backoff.reset();
        }
        let delay = self.backoff.next_delay();
        self.restart_at = Some(now + delay);
        delay
    }
}

/// An event that the supervisor has to handle.
#[derive(Debug)]
pub(crate) enum Event {
    /// A child exited.
    Exited(ChildExit),
    /// The restart of the child with this index is due.
    RestartDue(usize),
}

/// Waits for the next event. Never returns while all children are running.
pub(crate) async fn next_event(processes: &mut [Process]) -> Event {
    let planned = processes
        .iter()
        .enumerate()
        .filter_map(|(index, p)| Some((p.restart_at?, index)));
    match planned.min() {
        None => Event::Exited(next_exit(processes).await),
        Some((due, index)) => tokio::select! {
            exit = next_exit(processes) => Event::Exited(exit),
            () = tokio::time::sleep_until(due) => Event::RestartDue(index),
        },
    }
}

/// Waits until a child exits.
async fn next_exit(processes: &mut [Process]) -> ChildExit {
    std::future::poll_fn(|context| {
        for (index, process) in processes.iter_mut().enumerate() {
            let Some(child) = &mut process.child else {
                continue;
            };
            let Some(pid) = child.id() else { continue };
            let polled = std::pin::pin!(child.wait()).poll(context);
            if let Poll::Ready(status) = polled {
                // Treat a child that cannot be waited for as exited.
                let status = status.unwrap_or_default();
                process.child = None;
                return Poll::Ready(ChildExit { index, pid, status });
            }
        }
        Poll::Pending
    })
    .await
}

/// Schedules the restart of a child that exited, and returns the delay.
pub(crate) fn schedule_restart(processes: &mut [Process], index: usize) -> Duration {
    processes[index].schedule_restart(Instant::now())
}

/// Sends SIGTERM to all children, and kills those that remain after a timeout or once `force`
/// completes.
pub(crate) async fn stop(processes: &mut [Process], force: impl Future<Output = ()>) {
    let graceful = async {
        // Stop the masters first, so that the nodes' shutdown reconfigures no chain.
        let is_master = |process: &Process| process.name.starts_with("master ");
        for masters in [true, false] {
            for process in processes.iter().filter(|p| is_master(p) == masters) {
                process.signal(Signal::TERM);
            }
            for process in processes.iter_mut().filter(|p| is_master(p) == masters) {
                if let Some(child) = &mut process.child {
                    // An error means that there is nothing to wait for.
                    let _ = child.wait().await;
                }
            }
        }
    };
    tokio::select! {
        () = graceful => {}
        () = tokio::time::sleep(STOP_TIMEOUT) => {}
        () = force => {}
    }
    for process in processes.iter_mut() {
        if let Some(mut child) = process.child.take() {
            let _ = child.kill().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backoff_doubles_up_to_a_maximum() {
        let mut process = Process::new("x".into(), Vec::new(), PathBuf::new());
        let start = process.started;
        let backoffs: Vec<u128> = (0..8)
            .map(|_| process.schedule_restart(start).as_millis())
            .collect();
        assert_eq!(backoffs, [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000]);
        assert_eq!(process.schedule_restart(start + HEALTHY_AFTER), BACKOFF_MIN);
    }

    #[tokio::test]
    async fn exit_is_reported_with_status_and_log_tail() {
        let dir = tempfile::tempdir().expect("a directory");
        let script = "echo one; echo two >&2; exit 7";
        let cmd = ["sh", "-c", script].map(String::from).to_vec();
        let mut processes = [Process::new("x".into(), cmd, dir.path().join("log"))];
        processes[0].start().expect("started");
        let exit = next_exit(&mut processes).await;
        assert_eq!((exit.index, exit.status.code()), (0, Some(7)));
        assert_eq!(processes[0].log_tail(), "one\ntwo");
        assert_eq!(processes[0].pid(), None);
    }

    #[tokio::test]
    async fn child_that_ignores_sigterm_is_killed() {
        let dir = tempfile::tempdir().expect("a directory");
        let script = "trap '' TERM; echo ready; while :; do sleep 0.05; done";
        let cmd = ["sh", "-c", script].map(String::from).to_vec();
        let mut processes = [Process::new("x".into(), cmd, dir.path().join("log"))];
        processes[0].start().expect("started");
        while processes[0].log_tail() != "ready" {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let pid = processes[0].pid().expect("running");
        stop(&mut processes, std::future::ready(())).await;
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
    }
}
