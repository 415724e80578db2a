//! One process: started, signalled, waited for.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: starts processes and a thread, reads their logs"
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

/// How much of a dead process's last words is kept, in bytes.
const LAST_WORDS_BYTES_MAX: u64 = 2_000;

/// How a process is started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    /// Its command line.
    pub cmd: Vec<String>,
    /// What it says goes to the end of this file.
    pub log: PathBuf,
}

/// A process that ended without having been told to, or not as it was told.
#[derive(Clone, Debug)]
pub struct UnexpectedExit {
    /// When that was seen.
    pub at: Instant,
    /// Whose process it was.
    pub member: Member,
    /// How it ended.
    pub status: ExitStatus,
    /// The last lines of its log.
    pub last_words: String,
}

/// The deaths of all processes of a lab.
pub(super) type UnexpectedExits = Arc<Mutex<Vec<UnexpectedExit>>>;

/// A process that was started.
#[derive(Debug)]
pub(super) struct Process {
    launch: Launch,
    pid: u32,
    /// Names the process itself, so that no signal can reach a later one with the same number.
    handle: Option<OwnedFd>,
    ended: watch::Receiver<Option<ExitStatus>>,
    /// The last signal that was meant to end it.
    told: Arc<Mutex<Option<Signal>>>,
    attendant: AbortHandle,
}

impl Drop for Process {
    fn drop(&mut self) {
        // The attendant owns the child, which is killed when it is dropped.
        self.attendant.abort();
    }
}

impl Process {
    pub(super) fn attend(
        member: Member,
        child: Child,
        launch: Launch,
        unexpected_exits: UnexpectedExits,
    ) -> Self {
        let pid = child.id().unwrap_or(0);
        let handle = pid_of(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let (tell, ended) = watch::channel(None);
        let told = Arc::<Mutex<Option<Signal>>>::default();
        let (log, ask) = (launch.log.clone(), told.clone());
        let attendant = tokio::spawn(async move {
            let mut child = child;
            // A child that cannot be waited for is as good as dead.
            let status = child.wait().await.unwrap_or_default();
            if !is_expected(*ask.lock(), status) {
                unexpected_exits.lock().push(UnexpectedExit {
                    at: Instant::now(),
                    member,
                    status,
                    last_words: last_words(&log).unwrap_or_default(),
                });
            }
            tell.send_replace(Some(status));
        });
        Self {
            launch,
            pid,
            handle,
            ended,
            told,
            attendant: attendant.abort_handle(),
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
            // It may have ended meanwhile; then there is nobody left to tell.
            let _ = pidfd_send_signal(handle, signal);
        }
    }

    /// Sends a signal that is meant to end it, and waits for that.
    pub(super) fn end(&self, signal: Signal) -> impl Future<Output = Option<ExitStatus>> + use<> {
        if self.pid().is_some() {
            *self.told.lock() = Some(signal);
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

/// Whether a process did what it was told.
fn is_expected(told: Option<Signal>, status: ExitStatus) -> bool {
    let by = |signal: Signal| status.signal() == Some(signal.as_raw());
    match told {
        Some(Signal::KILL) => by(Signal::KILL),
        // It leaves by itself, or it had not come to listen yet.
        Some(signal) => status.success() || by(signal),
        None => false,
    }
}

fn last_words(log: &Path) -> std::io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LAST_WORDS_BYTES_MAX)))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

/// The thread that starts all processes.
///
/// On loopback the kernel kills them when the *thread* that started them ends, so it has to be one that lives as long
/// as the lab does; a worker of the runtime may not.
#[derive(Debug)]
pub(super) struct Spawner(std::sync::mpsc::Sender<Order>);

type Order = (Command, oneshot::Sender<std::io::Result<Child>>);

impl Spawner {
    pub(super) fn start() -> Result<Self, TestbedError> {
        let (orders, todo) = std::sync::mpsc::channel::<Order>();
        let runtime = tokio::runtime::Handle::current();
        let thread = std::thread::Builder::new().name("spawner".into());
        let spawned = thread.spawn(move || {
            let _inside = runtime.enter();
            while let Ok((mut command, answer)) = todo.recv() {
                // Whoever asked may have gone; then the child goes, too.
                let _ = answer.send(command.spawn());
            }
        });
        spawned.map_err(TestbedError::system("starting a thread"))?;
        Ok(Self(orders))
    }

    /// Starts a command. `bound`: it ends with this thread, for want of a namespace that ends.
    pub(super) async fn spawn(
        &self,
        mut words: Vec<String>,
        log: &Path,
        bound: bool,
    ) -> Result<Child, TestbedError> {
        let what = format!("starting {}", words.join(" "));
        if bound {
            words.splice(0..0, binding());
        }
        let prepare = || -> std::io::Result<Command> {
            let log = File::options().create(true).append(true).open(log)?;
            let second = log.try_clone()?;
            let (program, arguments) = words
                .split_first()
                .ok_or(std::io::ErrorKind::InvalidInput)?;
            let mut command = Command::new(program);
            command
                .args(arguments)
                .stdin(Stdio::null())
                .stdout(log)
                .stderr(second)
                // Ctrl-C goes to us alone; we tell them in our own order.
                .process_group(0)
                .kill_on_drop(true);
            Ok(command)
        };
        let spawned = async {
            let (answer, spawned) = oneshot::channel();
            // Neither fails while the thread lives.
            let gone = || std::io::Error::from(std::io::ErrorKind::BrokenPipe);
            self.0.send((prepare()?, answer)).map_err(|_| gone())?;
            spawned.await.map_err(|_| gone())?
        };
        spawned.await.map_err(TestbedError::system(what))
    }
}

/// Asks for SIGKILL on the parent's death, then looks whether the parent is still there: it may have died before.
fn binding() -> Vec<String> {
    let parent = std::process::id();
    let script = format!("[ \"$PPID\" = {parent} ] && exec \"$@\"");
    let words = ["setpriv", "--pdeathsig", "KILL", "sh", "-c", &script, "sh"];
    words.map(String::from).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_end_that_was_asked_for_is_expected() {
        let exit = |code: i32| ExitStatus::from_raw(code << 8);
        let by = |signal: Signal| ExitStatus::from_raw(signal.as_raw());
        assert!(is_expected(Some(Signal::KILL), by(Signal::KILL)));
        assert!(is_expected(Some(Signal::TERM), exit(0)));
        assert!(is_expected(Some(Signal::TERM), by(Signal::TERM)));
        // It had failed before the signal came, or while it left.
        assert!(!is_expected(Some(Signal::KILL), exit(101)));
        assert!(!is_expected(Some(Signal::TERM), exit(101)));
        assert!(!is_expected(None, exit(0)));
        assert!(!is_expected(None, by(Signal::KILL)));
    }
}
