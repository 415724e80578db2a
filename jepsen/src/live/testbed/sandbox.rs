//! The sandbox of the testbed: Linux namespaces that end with the harness, or loopback as a
//! fallback.
//!
//! The harness re-executes itself in new mount, network and PID namespaces, where it is PID 1. When
//! it exits, the kernel kills every process in them, which also removes their interfaces, rules and
//! mounts. This holds for SIGKILL too, because the kernel ties each process to its parent:
//!
//! ```text
//! outer harness  <-  unshare (killed with its parent)  <-  inner harness (likewise), PID 1
//! ```

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: re-executes this program and handles signals"
)]

use std::ffi::OsString;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::mount::{MountFlags, mount};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::TestbedError;

/// The environment variable that marks the inner harness.
const INSIDE_VARIABLE: &str = "CATENA_LAB_INSIDE";
/// Time that a run has after a stop request to heal the cluster, run its checks and write its
/// report.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Exit status of a run that had to be killed: the one that shells use for Ctrl-C.
const STOPPED: u8 = 130;
/// Arguments of `unshare`: the namespaces to create, and that its child dies with it.
const NAMESPACES: [&str; 6] = [
    "--mount",
    "--net",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
];
/// A preflight script that checks that the tools exist and that the kernel permits them.
const PREFLIGHT: &str = "\
for tool in nsenter ip tc nft; do command -v $tool >/dev/null || { echo no $tool >&2; exit 1; }; done
mount -t tmpfs tmpfs /run && ip link set lo up && \
nft 'add table ip lab; add chain ip lab c; add rule ip lab c numgen random mod 100 < 1 drop'";

/// The result of [`enter`]: the side of the sandbox that this process is on.
#[derive(Debug)]
pub enum Entered {
    /// The outer process. The run took place inside and ended with this exit status.
    Outside(u8),
    /// The inner process, or the only one if the sandbox fell back to loopback. It performs the
    /// run.
    Inside(Sandbox),
}

/// The environment that a testbed runs in: private namespaces, or loopback.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// The reason why namespaces are unavailable, if they are.
    why: Option<String>,
    outside_gone: watch::Receiver<bool>,
}

impl Sandbox {
    /// Returns true if each host has its own namespace, which network and clock faults require.
    #[must_use]
    pub const fn is_isolated(&self) -> bool {
        self.why.is_none()
    }

    /// Returns the reason why namespaces are unavailable, or an empty string if they are in use.
    #[must_use]
    pub fn fallback_reason(&self) -> &str {
        self.why.as_deref().unwrap_or_default()
    }

    /// Resolves when the run should end early: on SIGINT, SIGTERM or SIGHUP, or when the outer
    /// process is gone.
    pub async fn stop_requested(&self) {
        let any = async {
            let kinds = [
                SignalKind::interrupt(),
                SignalKind::terminate(),
                SignalKind::hangup(),
            ];
            let Ok(mut signals) = kinds.map(signal).into_iter().collect::<Result<Vec<_>, _>>()
            else {
                // Without a handler, the signal terminates the process anyway.
                return std::future::pending().await;
            };
            std::future::poll_fn(|context| {
                let mut polled = signals.iter_mut().map(|s| s.poll_recv(context).is_ready());
                if polled.any(|received| received) {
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

/// Enters the sandbox. In the outer process, runs the same command line inside and waits for it. In
/// the inner process, returns the sandbox.
///
/// Call it first, and outside any async runtime: everything before the call runs again inside.
///
/// # Errors
/// The inner process cannot be started, or cannot create its mounts.
pub fn enter() -> Result<Entered, TestbedError> {
    enter_with(std::env::args_os().skip(1), Stdio::inherit())
}

/// Like [`enter`], but with explicit arguments and stdout for the inner process.
///
/// # Errors
/// See [`enter`].
pub fn enter_with(
    arguments: impl IntoIterator<Item = OsString>,
    stdout: Stdio,
) -> Result<Entered, TestbedError> {
    if std::env::var_os(INSIDE_VARIABLE).is_some() {
        return inside().map(Entered::Inside);
    }
    let mut why = String::new();
    // A user namespace makes an unprivileged user root inside the sandbox.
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
        .args(["sh", "-c", PREFLIGHT])
        .stdin(Stdio::null())
        .output();
    let output = output.map_err(|why| format!("setpriv: {why}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(stderr.trim().replace('\n', "; "))
}

/// Runs the inner harness to completion. Its stdin is a pipe (the *lifeline*) that closes when this
/// process requests a stop or dies.
fn outside(
    user: &[&str],
    arguments: impl IntoIterator<Item = OsString>,
    stdout: Stdio,
) -> Result<u8, TestbedError> {
    let what = "starting the harness in its own namespaces";
    let program = std::env::current_exe().map_err(TestbedError::system(what))?;
    let mut command = unshare(user);
    command
        .arg(program)
        .args(arguments)
        .env(INSIDE_VARIABLE, "1")
        .stdin(Stdio::piped())
        .stdout(stdout);
    // Single-threaded, because the kernel ties the child to the thread that spawns it.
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
        // Ctrl-C reaches only this process, which forwards it by closing the lifeline.
        command.process_group(0).kill_on_drop(true);
        let mut child = command.spawn().map_err(TestbedError::system(what))?;
        let lifeline = child.stdin.take();
        tokio::select! {
            status = child.wait() => return ended(status),
            () = signals.stop_requested() => drop(lifeline),
        }
        tokio::select! {
            status = child.wait() => return ended(status),
            // A second signal means: do not wait.
            () = signals.stop_requested() => {}
            () = tokio::time::sleep(STOP_TIMEOUT) => {}
        }
        let killed = child.kill().await;
        killed.map_err(TestbedError::system("killing the inner harness"))?;
        Ok(STOPPED)
    })
}

fn ended(status: std::io::Result<std::process::ExitStatus>) -> Result<u8, TestbedError> {
    let status = status.map_err(TestbedError::system("waiting for the inner harness"))?;
    match status.code().map(u8::try_from) {
        Some(Ok(code)) => Ok(code),
        _ => Err(TestbedError::Tool {
            what: "the inner harness".into(),
            why: format!("terminated with {status}"),
        }),
    }
}

/// Sets up the inner harness: mounts a private tmpfs on each directory that the testbed writes to,
/// and watches stdin for the outer process's stop request or death.
fn inside() -> Result<Sandbox, TestbedError> {
    for dir in ["/run", "/dev/shm"] {
        let mounted = mount("tmpfs", dir, "tmpfs", MountFlags::empty(), None);
        let mounted = mounted.map_err(std::io::Error::from);
        mounted.map_err(TestbedError::system(format!("mounting a private {dir}")))?;
    }
    let (gone, outside_gone) = watch::channel(false);
    let thread = std::thread::Builder::new().name("lifeline".into());
    let listening = thread.spawn(move || {
        // No data is ever sent; the read ends when the outer process closes the pipe or dies.
        let _ = std::io::stdin().lock().read_to_end(&mut Vec::new());
        gone.send_replace(true);
    });
    listening.map_err(TestbedError::system("starting a thread"))?;
    Ok(Sandbox {
        why: None,
        outside_gone,
    })
}
