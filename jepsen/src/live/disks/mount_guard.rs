//! A mount that is taken away also when its maker is killed.
//!
//! A small shell looks once a second whether this process lives, and unmounts
//! when it does not. A pipe that ends with the process would not do: one that
//! is killed while it waits for a disk of its own cannot end, and keeps its pipes,
//! until the disk's connection is cut; that is what the forced unmount does. The shell is in a
//! process group of its own, so that Ctrl-C does not end it first.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: it starts the process that outlives this one"
)]

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The state of a process follows its name, which may hold anything; `Z` is one that was killed and cannot end.
const SCRIPT: &str = r#"trap "" HUP INT TERM
while read -r stat <"/proc/$1/stat"; do
    case "${stat##*) }" in [ZX]*) break ;; esac
    sleep 1
done
umount -f -l "$2""#;

/// Whoever cleans up after us.
#[derive(Debug)]
pub(super) struct MountGuard(Child);

impl MountGuard {
    /// Watches over what is, or will be, mounted on this folder.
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
        // The mount is gone already: there is nothing left to watch over.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
