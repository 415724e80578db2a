//! A process that a test starts without `catena dev`.

use catena_testkit::wait_until;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A running process with a log file. Dropping it kills the process, and prints the log if the test
/// is failing.
#[derive(Debug)]
pub(crate) struct Daemon {
    child: Child,
    log: PathBuf,
}

fn append_to(log: &Path) -> File {
    let file = File::options().create(true).append(true).open(log);
    file.expect("a log file")
}

impl Daemon {
    /// Starts `command`, and appends its stderr to `log`.
    pub(crate) fn start(command: &mut Command, log: PathBuf) -> Self {
        Self::spawn(command.stdout(Stdio::null()), log)
    }

    /// Like [`Self::start`], with stdout in the log too.
    pub(crate) fn start_with_stdout(command: &mut Command, log: PathBuf) -> Self {
        Self::spawn(command.stdout(append_to(&log)), log)
    }

    fn spawn(command: &mut Command, log: PathBuf) -> Self {
        let child = command.stdin(Stdio::null()).stderr(append_to(&log)).spawn();
        let child = child.expect("the process starts");
        Self { child, log }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the process exits by itself, and returns its exit code.
    #[track_caller]
    pub(crate) fn wait_exit(&mut self) -> Option<i32> {
        wait_until("the process exits", || {
            self.child.try_wait().is_ok_and(|status| status.is_some())
        });
        self.child.wait().ok()?.code()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), self.log());
        }
    }
}
