//! The liveness, signals and sockets of processes that need not be children of the test.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use catena_testkit::wait_until;
use rustix::process::{Pid, Signal, kill_process};

/// Returns the state letter from the contents of a `/proc` `stat` file.
fn state(stat: &str) -> Option<char> {
    // The state follows the name, which is in parentheses.
    stat.rsplit(')').next()?.trim_start().chars().next()
}

/// Returns true if the process exists and is not a zombie.
pub(crate) fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    !matches!(state(&stat), None | Some('Z' | 'X'))
}

/// Sends a signal, ignoring a process that has exited. For SIGSTOP, waits until it takes effect.
pub(crate) fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
    if signal == Signal::STOP {
        // A thread on another core can keep running for a moment.
        wait_until("the process is stopped", || is_stopped(pid));
    }
}

/// Returns true if every thread of the process is stopped, or the process no longer exists.
fn is_stopped(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    let mut stats = { threads.into_iter().flatten().flatten() }
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    stats.all(|stat| state(&stat) == Some('T'))
}

/// Returns the inodes of the sockets that the process has connected to `addr`.
pub(crate) fn sockets_to(pid: u32, addr: &str) -> BTreeSet<String> {
    let addr: SocketAddrV4 = addr.parse().expect("an address");
    let host = u32::from_ne_bytes(addr.ip().octets());
    let remote = format!("{host:08X}:{:04X}", addr.port());
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("the process runs");
    let targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    let open = BTreeSet::from_iter(targets.map(|target| target.display().to_string()));
    let table = std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets");
    let rows = table
        .lines()
        .map(|line| Vec::from_iter(line.split_whitespace()));
    rows.filter(|row| row[2] == remote)
        .map(|row| format!("socket:[{}]", row[9]))
        .filter(|socket| open.contains(socket))
        .collect()
}
