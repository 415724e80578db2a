//! Wall clocks that are wrong.
//!
//! libfaketime sits between a process and its libc. It reads the offset from a file, so a clock can jump while its
//! process runs. It leaves monotonic clocks alone, because they do not jump on a real machine either; and
//! `CLOCK_BOOTTIME`, which leases live by (rule R2), is read by a system call that no library sees.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: finds the library, writes the offsets"
)]

use std::path::{Path, PathBuf};

use super::TestbedError;
use super::member::Member;

/// The library for programs with threads.
const LIBRARY: &str = "libfaketimeMT.so.1";
/// Where distributions keep it.
const FOLDERS: [&str; 5] = [
    "/usr/lib/x86_64-linux-gnu/faketime",
    "/usr/lib/aarch64-linux-gnu/faketime",
    "/usr/lib64/faketime",
    "/usr/lib/faketime",
    "/usr/local/lib/faketime",
];

/// Offsets of wall clocks, one file each.
#[derive(Debug)]
pub(super) struct Clocks {
    library: PathBuf,
    dir: tempfile::TempDir,
}

/// The library, if there is one.
pub(crate) fn library() -> Option<PathBuf> {
    let paths = FOLDERS.iter().map(|dir| Path::new(dir).join(LIBRARY));
    paths.into_iter().find(|path| path.exists())
}

impl Clocks {
    pub(super) fn new() -> Result<Self, TestbedError> {
        let library = library().ok_or_else(|| TestbedError::Tool {
            what: LIBRARY.into(),
            why: "it is in none of its usual folders; Debian's package `faketime` has it".into(),
        })?;
        // In the harness's own `/run`, which goes away with it.
        let dir = tempfile::tempdir_in("/run");
        let dir = dir.map_err(TestbedError::system("making a folder for offsets"))?;
        Ok(Self { library, dir })
    }

    fn file(&self, member: Member) -> PathBuf {
        let name = member.to_string().replace(' ', "-");
        self.dir.path().join(name)
    }

    /// What gives a command such a clock; right at first.
    pub(super) fn prefix(&self, member: Member) -> Result<Vec<String>, TestbedError> {
        if !self.file(member).exists() {
            self.set(member, 0)?;
        }
        Ok(vec![
            "env".into(),
            format!("LD_PRELOAD={}", self.library.display()),
            format!("FAKETIME_TIMESTAMP_FILE={}", self.file(member).display()),
            // Seconds until a new offset is seen.
            "FAKETIME_CACHE_DURATION=1".into(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
        ])
    }

    pub(super) fn set(&self, member: Member, ahead_s: i64) -> Result<(), TestbedError> {
        let path = self.file(member);
        let beside = path.with_extension("new");
        // Renamed into place: half an offset would be another one.
        let written = std::fs::write(&beside, format!("{ahead_s:+}\n"))
            .and_then(|()| std::fs::rename(&beside, &path));
        written.map_err(TestbedError::system(format!(
            "setting the clock of {member}"
        )))
    }
}
