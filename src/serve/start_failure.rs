//! Exit statuses and `help:` lines of startup errors, for nodes and masters alike.

use std::io;
use std::net::SocketAddr;

use crate::cli::exit::{DaemonExit, Failure};

/// The `help:` line for a process whose identity is already in use.
pub(super) const DUPLICATE_HELP: &str = "keep the other process; to add a member, give this one a new \
    ID and an empty directory; to move one, stop it before copying its directory";

/// Returns the failure for a condition that may end by itself, as while a machine boots. Supervisors
/// restart the process after its status.
pub(super) fn not_yet(what: impl Into<String>, why: impl Into<String>, help: &str) -> Failure {
    let help = format!("if the machine has just booted, start it again; otherwise {help}");
    Failure::daemon(DaemonExit::Failed, "failed", what, why, help)
}

/// Returns the failure if binding a port failed because no interface has its address.
pub(super) fn unassigned(addr: SocketAddr, why: &io::Error) -> Option<Failure> {
    (why.kind() == io::ErrorKind::AddrNotAvailable).then(|| {
        let what = format!("cannot listen on {addr}");
        not_yet(what, why.to_string(), "set an address of this machine")
    })
}

/// Converts a startup error, with the exit status that the server's crate assigned to it.
pub(super) fn start_failure(what: &str, status: u8, why: &dyn std::fmt::Display) -> Failure {
    let why = why.to_string();
    let (exit, code, mut help) = match status {
        2 => (
            DaemonExit::BadConfig,
            "bad_config",
            "fix the configuration key that the message names",
        ),
        3 => (
            DaemonExit::WrongIdentity,
            "wrong_identity",
            "check that the data directory belongs to this cluster and ID, and that this \
             version supports its format",
        ),
        4 => (
            DaemonExit::DiskFailed,
            "disk_failed",
            "check the disk and its free space, then restart the process",
        ),
        5 => (
            DaemonExit::AlreadyRunning,
            "already_running",
            DUPLICATE_HELP,
        ),
        _ => (DaemonExit::Failed, "failed", "see the log"),
    };
    // The servers' errors carry the cause only as text.
    let no_descriptor = io::Error::from(rustix::io::Errno::MFILE).to_string();
    if why.contains(&no_descriptor) || why.contains("no file descriptor is free") {
        help = "raise the limit on open files (`ulimit -n`, or `LimitNOFILE` under systemd)";
    }
    Failure::daemon(exit, code, format!("starting {what}"), why, help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_file_descriptors_is_not_blamed_on_the_disk() {
        let help = |errno| format!("{:?}", start_failure("node 1", 4, &io::Error::from(errno)));
        assert!(help(rustix::io::Errno::MFILE).contains("ulimit -n"));
        assert!(help(rustix::io::Errno::IO).contains("check the disk"));
    }
}
