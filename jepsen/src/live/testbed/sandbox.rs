//! What the lab stands on: namespaces that end with the harness, or loopback.
//!
//! The harness starts itself again inside new mount, network and process-id namespaces. There it is process 1, so
//! when it ends, the kernel ends every process in there, and with the last of them go interfaces, rules and mounts.
//! The chain that makes this hold for SIGKILL as well, each link tied to the one before by the kernel:
//!
//! ```text
//! harness outside  <-  unshare (killed when its parent ends)  <-  harness inside (the same), process 1
//! ```

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: starts itself again, listens for signals"
)]

use std::ffi::OsString;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::mount::{MountFlags, mount};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::TestbedError;

/// Tells the harness that it is inside already.
const INSIDE: &str = "CATENA_LAB_INSIDE";
/// How long a run that was asked to stop may take to end by itself: it heals, checks and writes its report.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Exit status of a run that had to be ended, as shells give it to one that Ctrl-C ended.
const STOPPED: u8 = 130;
/// What `unshare` shall make new. The child's end is tied to its own.
const NAMESPACES: [&str; 6] = [
    "--mount",
    "--net",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
];
/// Tried before anything is started: whether the tools are there, and whether the kernel lets them.
const TRIAL: &str = "\
for tool in nsenter ip tc nft; do command -v $tool >/dev/null || { echo no $tool >&2; exit 1; }; done
mount -t tmpfs tmpfs /run && ip link set lo up && \
nft 'add table ip lab; add chain ip lab c; add rule ip lab c numgen random mod 100 < 1 drop'";

/// On which side of the wall this process is.
#[derive(Debug)]
pub enum Entered {
    /// Outside. The run took place inside and ended with this status; there is nothing more to do.
    Outside(u8),
    /// Inside, or on loopback where there is no inside. Run.
    Inside(Sandbox),
}

/// What the lab stands on.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// Why there are no namespaces, if there are none.
    why: Option<String>,
    outside_gone: watch::Receiver<bool>,
}

impl Sandbox {
    /// Whether hosts are namespaces of their own, which all faults need that are not a process's.
    #[must_use]
    pub const fn is_isolated(&self) -> bool {
        self.why.is_none()
    }

    /// Why there are no namespaces; empty if there are.
    #[must_use]
    pub fn fallback_reason(&self) -> &str {
        self.why.as_deref().unwrap_or_default()
    }

    /// Returns when the run shall end early: at Ctrl-C, at SIGTERM, or when the outer process is gone.
    pub async fn stop_requested(&self) {
        let any = async {
            let kinds = [
                SignalKind::interrupt(),
                SignalKind::terminate(),
                SignalKind::hangup(),
            ];
            let Ok(mut signals) = kinds.map(signal).into_iter().collect::<Result<Vec<_>, _>>()
            else {
                // Without a handler the signal itself ends us.
                return std::future::pending().await;
            };
            std::future::poll_fn(|context| {
                let mut polled = signals.iter_mut().map(|s| s.poll_recv(context).is_ready());
                if polled.any(|came| came) {
                    std::task::Poll::Ready(())
                } else {
                    std::task::Poll::Pending
                }
            })
            .await;
        };
        let mut outside_gone = self.outside_gone.clone();
        tokio::select! {
            () = any => {}
            Ok(_) = outside_gone.wait_for(|gone| *gone) => {}
        }
    }
}

/// Enters the lab: starts this very command line again inside, or says that this is the inside.
///
/// To be called before anything else, and from no runtime: what was done before is done again inside.
///
/// # Errors
/// The system refused a process, or the inside its mounts.
pub fn enter() -> Result<Entered, TestbedError> {
    enter_with(std::env::args_os().skip(1), Stdio::inherit())
}

/// As [`enter`], with other arguments for the inner process, and another place for what it writes to stdout.
///
/// # Errors
/// As [`enter`].
pub fn enter_with(
    arguments: impl IntoIterator<Item = OsString>,
    stdout: Stdio,
) -> Result<Entered, TestbedError> {
    if std::env::var_os(INSIDE).is_some() {
        return inside().map(Entered::Inside);
    }
    let mut why = String::new();
    // A user namespace makes an ordinary user root of what is inside.
    for user in [&[][..], &["--user", "--map-root-user"][..]] {
        match try_namespaces(user) {
            Ok(()) => return outside(user, arguments, stdout).map(Entered::Outside),
            Err(failed) if why.is_empty() => why = failed,
            Err(_) => {}
        }
    }
    let (_, outside_gone) = watch::channel(false);
    Ok(Entered::Inside(Sandbox {
        why: Some(why),
        outside_gone,
    }))
}

fn unshare(user: &[&str]) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "unshare"])
        .args(user)
        .args(NAMESPACES);
    command
}

fn try_namespaces(user: &[&str]) -> Result<(), String> {
    let output = unshare(user)
        .args(["sh", "-c", TRIAL])
        .stdin(Stdio::null())
        .output();
    let output = output.map_err(|why| format!("setpriv: {why}"))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(said.trim().replace('\n', "; "))
}

/// Runs the inner harness to its end. Its stdin is our lifeline: it is closed when we want it to stop, and when we
/// are gone.
fn outside(
    user: &[&str],
    arguments: impl IntoIterator<Item = OsString>,
    stdout: Stdio,
) -> Result<u8, TestbedError> {
    let what = "starting the harness in namespaces of its own";
    let program = std::env::current_exe().map_err(TestbedError::system(what))?;
    let mut command = unshare(user);
    command
        .arg(program)
        .args(arguments)
        .env(INSIDE, "1")
        .stdin(Stdio::piped())
        .stdout(stdout);
    // Of one thread: the kernel ties the child to the thread that starts it.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(TestbedError::system(what))?;
    runtime.block_on(async {
        let (_, outside_gone) = watch::channel(false);
        let signals = Sandbox {
            why: None,
            outside_gone,
        };
        let mut command = tokio::process::Command::from(command);
        // Ctrl-C goes to us alone, and reaches the inside as a closed lifeline.
        command.process_group(0).kill_on_drop(true);
        let mut child = command.spawn().map_err(TestbedError::system(what))?;
        let lifeline = child.stdin.take();
        tokio::select! {
            status = child.wait() => return ended(status),
            () = signals.stop_requested() => drop(lifeline),
        }
        tokio::select! {
            status = child.wait() => return ended(status),
            // Whoever asks twice does not want to wait.
            () = signals.stop_requested() => {}
            () = tokio::time::sleep(STOP_TIMEOUT) => {}
        }
        let killed = child.kill().await;
        killed.map_err(TestbedError::system("ending the harness inside"))?;
        Ok(STOPPED)
    })
}

fn ended(status: std::io::Result<std::process::ExitStatus>) -> Result<u8, TestbedError> {
    let status = status.map_err(TestbedError::system("waiting for the harness inside"))?;
    match status.code().map(u8::try_from) {
        Some(Ok(code)) => Ok(code),
        _ => Err(TestbedError::Tool {
            what: "the harness inside its namespaces".into(),
            why: format!("it ended: {status}"),
        }),
    }
}

/// Makes private what a lab writes into the file system, and holds on to the lifeline.
fn inside() -> Result<Sandbox, TestbedError> {
    for dir in ["/run", "/dev/shm"] {
        let mounted = mount("tmpfs", dir, "tmpfs", MountFlags::empty(), None);
        let mounted = mounted.map_err(std::io::Error::from);
        mounted.map_err(TestbedError::system(format!("mounting a private {dir}")))?;
    }
    let (gone, outside_gone) = watch::channel(false);
    let thread = std::thread::Builder::new().name("lifeline".into());
    let listening = thread.spawn(move || {
        // Nothing is ever sent; it ends when the outside closes it, or ends.
        let _ = std::io::stdin().lock().read_to_end(&mut Vec::new());
        gone.send_replace(true);
    });
    listening.map_err(TestbedError::system("starting a thread"))?;
    Ok(Sandbox {
        why: None,
        outside_gone,
    })
}
