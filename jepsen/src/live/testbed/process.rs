//! Spawns, signals and reaps the process of one member.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: starts processes and a thread, and reads their logs"
)]

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::process::{Child, Command};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;

use super::TestbedError;
use super::member::Member;

/// Bytes kept from the end of the log of a process that exited unexpectedly.
const LOG_TAIL_BYTES_MAX: u64 = 2_000;

/// The command and log file of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    /// The program and its arguments.
    pub cmd: Vec<String>,
    /// The file to which stdout and stderr are appended.
    pub log: PathBuf,
}

/// A process exit that was not requested, or whose status does not match the request.
#[derive(Clone, Debug)]
pub struct UnexpectedExit {
    /// The time at which the exit was observed.
    pub at: Instant,
    /// The member whose process exited.
    pub member: Member,
    /// The exit code or signal with which the process ended.
    pub status: ExitStatus,
    /// The last lines of the process's log.
    pub last_words: String,
}

/// The unexpected exits of all processes in a testbed.
pub(super) type UnexpectedExits = Arc<Mutex<Vec<UnexpectedExit>>>;

/// A spawned process.
#[derive(Debug)]
pub(super) struct Process {
    launch: Launch,
    pid: u32,
    /// A pidfd, so that a signal can never reach another process that reuses the pid.
    handle: Option<OwnedFd>,
    ended: watch::Receiver<Option<ExitStatus>>,
    /// The last signal sent to terminate the process.
    sent_signal: Arc<Mutex<Option<Signal>>>,
    supervisor: AbortHandle,
}

impl Drop for Process {
    fn drop(&mut self) {
        // The supervisor task owns the child, which is killed on drop.
        self.supervisor.abort();
    }
}

impl Process {
    pub(super) fn supervise(
        member: Member,
        child: Child,
        launch: Launch,
        unexpected_exits: UnexpectedExits,
    ) -> Self {
        let pid = child.id().unwrap_or(0);
        let handle = pid_of(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let (exit_sender, ended) = watch::channel(None);
        let sent_signal = Arc::<Mutex<Option<Signal>>>::default();
        let (log, requested) = (launch.log.clone(), sent_signal.clone());
        let supervisor = tokio::spawn(async move {
            let mut child = child;
            // A child that cannot be waited for counts as exited.
            let status = child.wait().await.unwrap_or_default();
            if !is_expected(*requested.lock(), status) {
                unexpected_exits.lock().push(UnexpectedExit {
                    at: Instant::now(),
                    member,
                    status,
                    last_words: log_tail(&log).unwrap_or_default(),
                });
            }
            exit_sender.send_replace(Some(status));
        });
        Self {
            launch,
            pid,
            handle,
            ended,
            sent_signal,
            supervisor: supervisor.abort_handle(),
        }
    }

    pub(super) const fn launch(&self) -> &Launch {
        &self.launch
    }

    pub(super) fn set_launch(&mut self, launch: Launch) {
        self.launch = launch;
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.ended.borrow().is_none().then_some(self.pid)
    }

    pub(super) fn signal(&self, signal: Signal) {
        if let Some(handle) = &self.handle {
            // The process may have exited meanwhile.
            let _ = pidfd_send_signal(handle, signal);
        }
    }

    /// Sends a terminating signal at once, and returns a future for the exit status.
    pub(super) fn end(&self, signal: Signal) -> impl Future<Output = Option<ExitStatus>> + use<> {
        if self.pid().is_some() {
            *self.sent_signal.lock() = Some(signal);
            self.signal(signal);
        }
        self.ended()
    }

    pub(super) fn ended(&self) -> impl Future<Output = Option<ExitStatus>> + use<> {
        let mut ended = self.ended.clone();
        async move {
            let status = ended.wait_for(Option::is_some).await.ok()?;
            *status
        }
    }
}

fn pid_of(pid: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(pid).ok()?)
}

/// Returns true if `status` is consistent with the signal that was sent.
fn is_expected(sent_signal: Option<Signal>, status: ExitStatus) -> bool {
    let by = |signal: Signal| status.signal() == Some(signal.as_raw());
    match sent_signal {
        Some(Signal::KILL) => by(Signal::KILL),
        // It exited cleanly, or had not installed its signal handler yet.
        Some(signal) => status.success() || by(signal),
        None => false,
    }
}

fn log_tail(log: &Path) -> std::io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES_MAX)))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

/// The thread that spawns all processes.
///
/// On loopback, the kernel kills a process when the *thread* that spawned it ends. That thread must
/// therefore live as long as the testbed, which a runtime worker may not.
#[derive(Debug)]
pub(super) struct Spawner(std::sync::mpsc::Sender<SpawnRequest>);

type SpawnRequest = (Command, oneshot::Sender<std::io::Result<Child>>);

impl Spawner {
    pub(super) fn start() -> Result<Self, TestbedError> {
        let (requests, receiver) = std::sync::mpsc::channel::<SpawnRequest>();
        let runtime = tokio::runtime::Handle::current();
        let thread = std::thread::Builder::new().name("spawner".into());
        let spawned = thread.spawn(move || {
            let _inside = runtime.enter();
            while let Ok((mut command, reply)) = receiver.recv() {
                // If the caller is gone, the child is dropped and thereby killed.
                let _ = reply.send(command.spawn());
            }
        });
        spawned.map_err(TestbedError::system("starting a thread"))?;
        Ok(Self(requests))
    }

    /// Spawns a command. If `bound` is true, the process is killed when the spawner thread ends,
    /// which ensures cleanup when there is no PID namespace.
    pub(super) async fn spawn(
        &self,
        mut argv: Vec<String>,
        log: &Path,
        bound: bool,
    ) -> Result<Child, TestbedError> {
        let what = format!("starting {}", argv.join(" "));
        if bound {
            argv.splice(0..0, die_with_parent());
        }
        let prepare = || -> std::io::Result<Command> {
            let log = File::options().create(true).append(true).open(log)?;
            let second = log.try_clone()?;
            let (program, arguments) =
                argv.split_first().ok_or(std::io::ErrorKind::InvalidInput)?;
            let mut command = Command::new(program);
            if std::env::var_os("CATENA_WORKERS").is_none() {
                // With the one worker of a small machine, no read would run beside the driver.
                command.env("CATENA_WORKERS", "4");
            }
            command
                .args(arguments)
                // The testbed's addresses are not loopback. A secured run overrides this with a flag.
                .env("CATENA_AUTH", "off")
                .stdin(Stdio::null())
                .stdout(log)
                .stderr(second)
                // Ctrl-C reaches only the harness, which stops the processes in its own order.
                .process_group(0)
                .kill_on_drop(true);
            Ok(command)
        };
        let spawned = async {
            let (reply, spawned) = oneshot::channel();
            // Neither channel fails while the thread is alive.
            let gone = || std::io::Error::from(std::io::ErrorKind::BrokenPipe);
            self.0.send((prepare()?, reply)).map_err(|_| gone())?;
            spawned.await.map_err(|_| gone())?
        };
        spawned.await.map_err(TestbedError::system(what))
    }
}

/// Returns a command prefix that requests SIGKILL on the parent's death, then checks that the
/// parent has not died already.
fn die_with_parent() -> Vec<String> {
    let parent = std::process::id();
    let script = format!("[ \"$PPID\" = {parent} ] && exec \"$@\"");
    let argv = ["setpriv", "--pdeathsig", "KILL", "sh", "-c", &script, "sh"];
    argv.map(String::from).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_requested_exit_is_expected() {
        let exit = |code: i32| ExitStatus::from_raw(code << 8);
        let by = |signal: Signal| ExitStatus::from_raw(signal.as_raw());
        assert!(is_expected(Some(Signal::KILL), by(Signal::KILL)));
        assert!(is_expected(Some(Signal::TERM), exit(0)));
        assert!(is_expected(Some(Signal::TERM), by(Signal::TERM)));
        // The process failed before the signal arrived, or during shutdown.
        assert!(!is_expected(Some(Signal::KILL), exit(101)));
        assert!(!is_expected(Some(Signal::TERM), exit(101)));
        assert!(!is_expected(None, exit(0)));
        assert!(!is_expected(None, by(Signal::KILL)));
    }
}
