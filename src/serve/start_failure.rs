//! Exit statuses and `help:` lines of startup errors, for nodes and masters alike.

use crate::cli::exit::{DaemonExit, Failure};

/// The `help:` line for a process whose identity is already in use.
pub(super) const DUPLICATE_HELP: &str = "keep the other process; to add a member, give this one a new \
    ID and an empty directory; to move one, stop it before copying its directory";

/// Converts a startup error, with the exit status that the server's crate assigned to it.
pub(super) fn start_failure(what: &str, status: u8, why: &dyn std::fmt::Display) -> Failure {
    let (exit, code, help) = match status {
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
    Failure::daemon(
        exit,
        code,
        format!("starting {what}"),
        why.to_string(),
        help,
    )
}
