//! The last known config on disk: one line with a checksum, then JSON.
//!
//! The file holds hashes of API keys, never the keys, and only its owner can read it.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::config::{Known, sha256};

/// The state file in a directory that this process has locked.
#[derive(Debug)]
pub(crate) struct StateFile {
    dir: File,
    path: PathBuf,
}

impl StateFile {
    /// Creates the directory if necessary, and locks it.
    pub(crate) fn open(dir: &Path) -> Result<Self, String> {
        let failed = |why: &dyn std::fmt::Display| {
            let dir = dir.display();
            format!("cannot use the directory {dir}: {why}; choose another with --dir")
        };
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            // A new directory survives a power cut only once its parent is synced.
            File::open(dir.join(".."))?.sync_all()?;
            File::open(dir)
        };
        let (path, dir) = (dir.join("config"), open().map_err(|why| failed(&why))?);
        match dir.try_lock() {
            Ok(()) => Ok(Self { dir, path }),
            Err(TryLockError::WouldBlock) => Err(failed(&"another gateway is using it")),
            Err(TryLockError::Error(why)) => Err(failed(&why)),
        }
    }

    /// Returns the saved config, or the reason why there is none.
    pub(super) fn load(&self) -> Result<Known, String> {
        let path = self.path.display();
        let bytes = fs::read(&self.path).map_err(|why| match why.kind() {
            io::ErrorKind::NotFound => format!("no config has been saved in {path} yet"),
            _ => format!("cannot read the saved config {path}: {why}"),
        })?;
        decode(&bytes).ok_or_else(|| format!("the saved config {path} is corrupt"))
    }

    /// Replaces the file. A crash at any point leaves either the old or the new config.
    pub(super) fn save(&self, known: &Known) -> Result<(), String> {
        let replace = || -> io::Result<()> {
            let json = serde_json::to_string_pretty(known)? + "\n";
            let new = self.path.with_extension("new");
            let mut options = File::options();
            options.write(true).create(true).truncate(true).mode(0o600);
            let mut file = options.open(&new)?;
            write!(file, "{}\n{json}", sha256(json.as_bytes()))?;
            file.sync_all()?;
            fs::rename(&new, &self.path)?;
            self.dir.sync_all()
        };
        replace().map_err(|why| {
            let path = self.path.display();
            format!("cannot save {path}, so a restart would start from an older config: {why}")
        })
    }
}

fn decode(bytes: &[u8]) -> Option<Known> {
    let (checksum, json) = str::from_utf8(bytes).ok()?.split_once('\n')?;
    if checksum != sha256(json.as_bytes()) {
        return None;
    }
    serde_json::from_str(json).ok()
}
