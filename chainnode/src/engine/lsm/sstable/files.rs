//! The files of one table: a fingerprint that shows any change to them, and their removal.
//!
//! A table is one file, or a directory in the legacy format. An open table reads through its
//! descriptor, and so does not notice a lost file by itself.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: inspects and removes the engine's files"
)]

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use xxhash_rust::xxh3::xxh3_64;

/// A table's path, removed on drop if the table is obsolete.
pub(super) struct TableFiles {
    pub(super) path: PathBuf,
    is_obsolete: AtomicBool,
}

/// A hash of the names, inodes, lengths and modification times of a table's files. It changes when
/// a file is removed, replaced or written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

impl TableFiles {
    pub(super) const fn new(path: PathBuf, is_obsolete: bool) -> Self {
        let is_obsolete = AtomicBool::new(is_obsolete);
        Self { path, is_obsolete }
    }

    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.is_obsolete.store(is_obsolete, Ordering::SeqCst);
    }

    /// Returns the total size of the files, in bytes.
    pub(super) fn bytes(&self) -> io::Result<u64> {
        let files = files_at(&self.path)?;
        Ok(files.iter().map(|(_, file)| file.len()).sum())
    }

    /// Returns the current fingerprint; the default one if the table is missing.
    pub(super) fn fingerprint(&self) -> io::Result<Fingerprint> {
        let files = match files_at(&self.path) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files?,
        };
        let hashes = files.iter().map(|(path, file)| {
            let name = xxh3_64(path.as_os_str().as_encoded_bytes());
            let (seconds, nanoseconds) = (file.mtime() as u64, file.mtime_nsec() as u64);
            let numbers = [name, file.ino(), file.len(), seconds, nanoseconds];
            xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
        });
        Ok(Fingerprint(hashes.fold(0, u64::wrapping_add)))
    }
}

impl Drop for TableFiles {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut()
            && let Err(why) = remove(&self.path)
            && why.kind() != io::ErrorKind::NotFound
        {
            let path = self.path.display();
            tracing::warn!(%why, %path, "cannot remove an obsolete table; the next start retries");
        }
    }
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}

/// Links the files of a table, or copies them on a file system without hard links.
pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(from)?.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            link(&from.join(&name), &to.join(&name))?;
        }
    } else if fs::hard_link(from, to).is_ok() {
        return Ok(());
    } else {
        io::copy(&mut File::open(from)?, &mut File::create_new(to)?)?;
    }
    File::open(to)?.sync_all()
}

/// Returns the file at `path`, or all files under it.
fn files_at(path: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let found = fs::symlink_metadata(path)?;
    if !found.is_dir() {
        return Ok(vec![(path.to_owned(), found)]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        files.extend(files_at(&entry?.path())?);
    }
    Ok(files)
}
