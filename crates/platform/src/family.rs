//! The descendants of this process, and access to its parent.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

use crate::process::{Process, all_ids};

/// The result of [`reap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaped {
    /// A child has ended.
    Child {
        /// The child's process id.
        pid: u32,
        /// The child's exit status as a shell reports it: 128 + N after signal N.
        status: u8,
    },
    /// Every child is still running.
    Running,
    /// There are no children.
    NoChildren,
}

/// Makes this process the parent of its orphaned descendants, so that none can leave its tree.
///
/// # Errors
/// The kernel refuses the request.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Returns the ids of this process's descendants, without the trees of the processes in `except`.
#[must_use]
pub fn descendants(except: &[u32]) -> Option<Vec<u32>> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for pid in all_ids()?.into_iter().filter(|pid| !except.contains(pid)) {
        if let Some(parent) = Process::with_id(pid).parent_id() {
            children.entry(parent).or_default().push(pid);
        }
    }
    let mut found = children.remove(&std::process::id()).unwrap_or_default();
    let mut visited = 0;
    while let Some(pid) = found.get(visited) {
        let next = children.remove(pid).unwrap_or_default();
        found.extend(next);
        visited += 1;
    }
    Some(found)
}

/// Sends a signal. A process that has ended, or belongs to another user, is skipped.
pub fn send(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Collects one child that has ended, without waiting.
#[must_use]
pub fn reap() -> Reaped {
    match wait(WaitOptions::NOHANG) {
        Ok(Some((pid, status))) => {
            let signaled = status.terminating_signal().map(|signal| 128 + signal);
            let status = status.exit_status().or(signaled);
            Reaped::Child {
                pid: pid.as_raw_pid().unsigned_abs(),
                status: status
                    .and_then(|status| status.try_into().ok())
                    .unwrap_or(u8::MAX),
            }
        }
        Ok(None) => Reaped::Running,
        Err(_) => Reaped::NoChildren,
    }
}

/// Returns a path that opens the pipe behind a descriptor of another process of this user.
#[must_use]
pub fn descriptor_path(pid: u32, descriptor: RawFd) -> PathBuf {
    format!("/proc/{pid}/fd/{descriptor}").into()
}

/// Returns a path that runs this process's program, even if its file has been replaced.
#[must_use]
pub fn own_program() -> &'static Path {
    Path::new("/proc/self/exe")
}
