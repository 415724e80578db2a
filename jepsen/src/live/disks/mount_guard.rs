//! Unmounts a file system even if the process that mounted it is killed.
//!
//! A small shell checks once a second whether this process is alive, and unmounts when it is not.
//! Watching a pipe would not work: a process that is killed while blocked on its own FUSE disk
//! cannot exit, and keeps its pipes open, until a forced unmount aborts the FUSE connection. The
//! shell has its own process group, so that Ctrl-C does not kill it first.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: starts a process that outlives this one"
)]

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The watchdog's shell script, which unmounts `$2` once process `$1` is gone or a zombie. In
/// `/proc/PID/stat` the state follows the name, which may contain any character; `Z` is a killed
/// process that cannot finish exiting.
const SCRIPT: &str = r#"trap "" HUP INT TERM
while read -r stat <"/proc/$1/stat"; do
    case "${stat##*) }" in [ZX]*) break ;; esac
    sleep 1
done
umount -f -l "$2""#;

/// The watchdog process of one mount.
#[derive(Debug)]
pub(super) struct MountGuard(Child);

impl MountGuard {
    /// Starts a watchdog for the current or future mount on `dir`.
    pub(super) fn watch(dir: &Path) -> io::Result<Self> {
        let mut command = Command::new("sh");
        command
            .args(["-c", SCRIPT, "sh"])
            .arg(std::process::id().to_string())
            .arg(dir)
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0);
        Ok(Self(command.spawn()?))
    }
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        // The file system is already unmounted.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
