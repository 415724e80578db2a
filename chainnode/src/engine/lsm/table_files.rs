//! The directory of one table: its checks against the manifest, and its removal.
//!
//! The manifest has the size of the files and a checksum of the library's metadata, which in turn
//! has a checksum of each table file. An open table reads through its descriptor and so does not
//! notice a lost file by itself.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: inspects and removes the engine's files"
)]

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use xxhash_rust::xxh3::xxh3_64;

use super::super::table_list::TableList;
use super::error::Error;

/// A table's directory, removed on drop if it is obsolete.
pub(super) struct TableFiles {
    pub(super) path: PathBuf,
    is_obsolete: AtomicBool,
}

/// A hash of the names, inodes, lengths and modification times of a table's files. It changes when
/// a file is removed, replaced or written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp(u64);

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
        let files = files_in(&self.path)?;
        Ok(files.iter().map(|(_, file)| file.len()).sum())
    }

    /// Returns the current stamp; the default one if the directory is missing.
    pub(super) fn stamp(&self) -> io::Result<Stamp> {
        let files = match files_in(&self.path) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files?,
        };
        let hashes = files.iter().map(|(path, file)| {
            let name = xxh3_64(path.as_os_str().as_encoded_bytes());
            let (seconds, nanoseconds) = (file.mtime() as u64, file.mtime_nsec() as u64);
            let numbers = [name, file.ino(), file.len(), seconds, nanoseconds];
            xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
        });
        Ok(Stamp(hashes.fold(0, u64::wrapping_add)))
    }

    /// Returns a checksum of the files at the top of the directory, whatever their format.
    pub(super) fn metadata_checksum(&self) -> io::Result<u64> {
        let mut sum = 0_u64;
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                sum = sum.wrapping_add(xxh3_64(&fs::read(entry.path())?));
            }
        }
        Ok(sum)
    }

    /// Checks that the library's metadata is what the manifest recorded, and that the library will
    /// neither create nor remove anything when it opens the directory.
    pub(super) fn check_metadata(&self, checksum: u64) -> Result<TableList, Error> {
        if self.metadata_checksum()? != checksum {
            let why = "its metadata does not match the checksum";
            return Err(Error::Corrupt(why.into()));
        }
        // The library numbers the files of an ingestion from zero.
        let names = fs::read_dir(self.path.join("tables"))?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        let is_present = |id: usize| names.contains(&id.to_string().into());
        if names.is_empty() || !(0..names.len()).all(is_present) {
            return Err(Error::Corrupt("its data file is missing or renamed".into()));
        }
        Ok(TableList::read(&self.path)?)
    }

    /// Syncs the largest file, which is the one that is being written.
    pub(super) fn sync_data(&self) -> io::Result<()> {
        let files = files_in(&self.path)?;
        match files.iter().max_by_key(|(_, file)| file.len()) {
            Some((largest, _)) => fs::File::open(largest)?.sync_data(),
            None => Ok(()),
        }
    }
}

impl Drop for TableFiles {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut()
            && let Err(why) = fs::remove_dir_all(&self.path)
            && why.kind() != io::ErrorKind::NotFound
        {
            let path = self.path.display();
            tracing::warn!(%why, %path, "cannot remove an obsolete table; the next start retries");
        }
    }
}

/// Returns all files under `dir`.
fn files_in(dir: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.metadata()? {
            found if found.is_dir() => files.extend(files_in(&entry.path())?),
            found => files.push((entry.path(), found)),
        }
    }
    Ok(files)
}
