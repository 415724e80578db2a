//! The parts of a data directory that nodes and masters share: its lock, and access to its identity
//! file.
//!
//! The identity's fields and their validation differ, so each daemon defines its own. The functions
//! that access files block.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::private_dir::FILE_MODE;

/// The name of the file that records which process of which cluster owns a data directory.
pub const IDENTITY_FILE: &str = "identity.json";
const LOCK_FILE: &str = "lock";

/// An exclusive lock on a directory, released on drop or when the process exits.
#[derive(Debug)]
pub struct DirLock {
    file: File,
}

impl Drop for DirLock {
    /// Unlocks explicitly. Closing the file would not release the lock while a child process that
    /// is being spawned has a copy of the descriptor.
    fn drop(&mut self) {
        drop(self.file.unlock());
    }
}

/// Creates `dir` if necessary and locks it. Returns `None` if it is already locked.
///
/// # Errors
/// The directory or its lock file cannot be created, or the file system does not support locks.
pub fn try_lock(dir: &Path) -> io::Result<Option<DirLock>> {
    std::fs::create_dir_all(dir)?;
    let file = create_private(&dir.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(DirLock { file })),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(why)) => Err(why),
    }
}

/// Like [`File::create`], but only the owner can access a new file.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    options.mode(FILE_MODE).open(path)
}

/// Reads the file `name` in `dir`. Returns `None` if it does not exist.
///
/// # Errors
/// Any other I/O error.
pub fn read_if_exists(dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(dir.join(name)) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Returns 128 bits from the operating system's random source, for ids in the identity file.
///
/// # Errors
/// The random source is unavailable.
pub fn random_u128() -> Result<u128, getrandom::Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)?;
    Ok(u128::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_lock_holder_at_a_time() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("new");
        let first = try_lock(&dir).expect("no I/O error");
        let first = first.expect("the directory is free");
        let _inherited = first.file.try_clone().expect("a second descriptor");
        assert!(try_lock(&dir).expect("no I/O error").is_none());
        drop(first);
        assert!(try_lock(&dir).expect("no I/O error").is_some());
    }

    #[test]
    fn only_a_missing_file_reads_as_none() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        assert_eq!(read_if_exists(dir, "file").expect("no I/O error"), None);
        std::fs::write(dir.join("file"), b"x").expect("written");
        assert_eq!(read_if_exists(dir, "file").ok(), Some(Some(b"x".into())));
        assert!(read_if_exists(dir, ".").is_err());
    }
}
