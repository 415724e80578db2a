//! Atomic, durable file replacement: write `NAME.new`, fsync it, rename it, fsync the directory.
//!
//! After a crash, the file has either its old or its new contents. Every function here blocks, and
//! assumes that the caller is the file's only writer. Only the owner can access the new file.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use self::temporary::write_temporary;
use crate::data_dir::create_private;

/// Replaces or creates the file `name` in `dir`. If the contents cannot be written, the temporary
/// file is removed, so that it does not keep its space on a full disk.
///
/// # Errors
/// The first I/O error. After a failed fsync of the directory, either version may survive a crash.
pub fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    if let Err(why) = write_temporary(dir, name, bytes) {
        let _ = std::fs::remove_file(temporary_path(dir, name));
        return Err(why);
    }
    commit(dir, name)
}

/// Like [`replace`], but leaves the temporary file after a failure, for callers whose recovery
/// validates and commits it.
///
/// # Errors
/// As [`replace`].
pub fn replace_keeping_temporary(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    write_temporary(dir, name, bytes)?;
    commit(dir, name)
}

/// Returns the path at which the new contents of `name` are written before the rename.
#[must_use]
pub fn temporary_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.new"))
}

/// Durably renames the temporary file to `name`. Its contents must already be synced.
///
/// # Errors
/// The rename or the fsync of the directory fails.
pub fn commit(dir: &Path, name: &str) -> io::Result<()> {
    std::fs::rename(temporary_path(dir, name), dir.join(name))?;
    File::open(dir)?.sync_all()
}

pub(crate) mod temporary {
    use super::{Path, Write, create_private, io, temporary_path};

    /// Writes and syncs the new contents of `name` at its [`temporary_path`].
    ///
    /// # Errors
    /// The first I/O error.
    pub fn write_temporary(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut file = create_private(&temporary_path(dir, name))?;
        file.write_all(bytes)?;
        file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_replacement_leaves_only_the_new_contents() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        replace(dir, "file", b"a longer old text").expect("created");
        replace(dir, "file", b"new").expect("replaced");
        assert_eq!(std::fs::read(dir.join("file")).expect("readable"), b"new");
        assert_eq!(std::fs::read_dir(dir).expect("listed").count(), 1);
    }

    #[test]
    fn a_failed_write_keeps_the_old_contents_and_the_temporary_file_only_on_request() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        replace(dir, "file", b"old").expect("created");
        // A link into a missing directory cannot be opened for writing.
        let temporary = temporary_path(dir, "file");
        symlink(dir.join("missing/file"), &temporary).expect("linked");

        assert!(replace_keeping_temporary(dir, "file", b"new").is_err());
        assert!(temporary.is_symlink());
        assert!(replace(dir, "file", b"new").is_err());
        assert!(!temporary.is_symlink());
        assert_eq!(std::fs::read(dir.join("file")).expect("readable"), b"old");
    }
}
