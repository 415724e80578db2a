//! Wall-clock skew, using libfaketime.
//!
//! libfaketime is preloaded between a process and libc. It reads the offset from a file, so a clock
//! can jump while the process runs. Monotonic clocks are left alone, because they do not jump on a
//! real machine either. `CLOCK_BOOTTIME`, which leases depend on (rule R2), is read by a direct
//! system call that the library cannot intercept.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: finds the library and writes the offset files"
)]

use std::path::{Path, PathBuf};

use super::TestbedError;
use super::member::Member;

/// The file name of libfaketime's thread-safe build.
const LIBRARY: &str = "libfaketimeMT.so.1";
/// The directories in which Linux distributions install libfaketime.
const LIBRARY_DIRS: [&str; 5] = [
    "/usr/lib/x86_64-linux-gnu/faketime",
    "/usr/lib/aarch64-linux-gnu/faketime",
    "/usr/lib64/faketime",
    "/usr/lib/faketime",
    "/usr/local/lib/faketime",
];

/// The wall-clock offsets, one file per member.
#[derive(Debug)]
pub(super) struct Clocks {
    library: PathBuf,
    dir: tempfile::TempDir,
}

/// Returns the path of libfaketime, if it is installed.
pub(crate) fn library() -> Option<PathBuf> {
    let paths = LIBRARY_DIRS.iter().map(|dir| Path::new(dir).join(LIBRARY));
    paths.into_iter().find(|path| path.exists())
}

impl Clocks {
    pub(super) fn new() -> Result<Self, TestbedError> {
        let library = library().ok_or_else(|| TestbedError::Tool {
            what: LIBRARY.into(),
            why: "not found in the usual directories; install the Debian package `faketime`".into(),
        })?;
        // `/run` is private to the sandbox and disappears with it.
        let dir = tempfile::tempdir_in("/run");
        let dir = dir.map_err(TestbedError::system(
            "creating a directory for clock offsets",
        ))?;
        Ok(Self { library, dir })
    }

    fn file(&self, member: Member) -> PathBuf {
        let name = member.to_string().replace(' ', "-");
        self.dir.path().join(name)
    }

    /// Returns the command prefix that gives a process an adjustable clock, initially correct.
    pub(super) fn prefix(&self, member: Member) -> Result<Vec<String>, TestbedError> {
        if !self.file(member).exists() {
            self.set(member, 0)?;
        }
        Ok(vec![
            "env".into(),
            format!("LD_PRELOAD={}", self.library.display()),
            format!("FAKETIME_TIMESTAMP_FILE={}", self.file(member).display()),
            // A new offset takes effect within this many seconds.
            "FAKETIME_CACHE_DURATION=1".into(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
        ])
    }

    pub(super) fn set(&self, member: Member, ahead_s: i64) -> Result<(), TestbedError> {
        let path = self.file(member);
        let temporary = path.with_extension("new");
        // Write and rename, because a partly written offset would parse as another value.
        let written = std::fs::write(&temporary, format!("{ahead_s:+}\n"))
            .and_then(|()| std::fs::rename(&temporary, &path));
        written.map_err(TestbedError::system(format!(
            "setting the clock of {member}"
        )))
    }
}
