//! Ties a process's lifetime to its parent's, so that a killed `catena dev` leaves no children
//! behind.

use rustix::process::{Pid, getppid};

use crate::cli::exit::Failure;

/// Requests SIGKILL for this process when its parent exits.
///
/// SIGTERM would not end a process whose graceful shutdown hangs, and SIGKILL is safe because
/// servers must survive a crash at any point.
pub(crate) fn exit_with(parent: u32) -> Result<(), Failure> {
    let what = "binding this process to its parent";
    catena_platform::process::kill_when_parent_exits()
        .map_err(|why| Failure::local(what, why, "start the process without --parent-pid"))?;
    // The parent may have exited before the signal was requested.
    let now = getppid().map(Pid::as_raw_pid);
    if now.and_then(|pid| u32::try_from(pid).ok()) == Some(parent) {
        Ok(())
    } else {
        Err(Failure::local(
            what,
            format!("process {parent} is not the parent of this process"),
            "start the process without --parent-pid",
        ))
    }
}
