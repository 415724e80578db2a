//! The file system interface of the log: a flat directory of files, real or simulated.
//!
//! Calls are positional and synchronous, and the interface adds no cache. Written data is durable
//! after `sync` of its file, and names are durable after `sync_folder`. Callers may rely on nothing
//! else.

mod real;
mod sim;

pub use self::real::RealDisk;
pub use self::sim::{Fault, SECTOR_BYTES, SimDisk};

/// A failed disk operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// The disk is full. Nothing was changed.
    #[error("cannot {op} {file}: the disk is full; free some space (stored data is safe)")]
    Full {
        /// The operation, as a verb.
        op: &'static str,
        /// The file name.
        file: String,
    },
    /// Any other failure. The file's contents are now unknown.
    #[error("cannot {op} {file}: {why}")]
    Failed {
        /// The operation, as a verb.
        op: &'static str,
        /// The file name.
        file: String,
        /// The operating system's error message.
        why: String,
    },
}

/// A directory of files, used by one thread. Offsets are in bytes from the start of a file.
pub trait Disk {
    /// Returns the name and length of each file, sorted by name.
    ///
    /// # Errors
    /// [`DiskError::Failed`].
    fn list(&self) -> Result<Vec<(String, u64)>, DiskError>;

    /// Creates a file of `len` zero bytes and allocates its blocks, so that later writes cannot
    /// fail for lack of space.
    ///
    /// # Errors
    /// [`DiskError::Full`] if there is no space; the file then does not exist.
    fn create(&mut self, file: &str, len: u64) -> Result<(), DiskError>;

    /// Reads exactly `buf.len()` bytes.
    ///
    /// # Errors
    /// [`DiskError::Failed`], including for a read past the end of the file.
    fn read_at(&self, file: &str, at: u64, buf: &mut [u8]) -> Result<(), DiskError>;

    /// Hints that parts of a range of a file will be read soon.
    fn prefetch(&self, _file: &str, _range: std::ops::Range<u64>) {}

    /// Overwrites bytes within a file. They are not durable until [`Disk::sync`].
    ///
    /// # Errors
    /// [`DiskError::Failed`]: the contents of the range are now unknown.
    fn write_at(&mut self, file: &str, at: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Like [`Disk::write_at`], but may also zero the bytes that follow. The caller must need
    /// nothing from `at` onward.
    ///
    /// # Errors
    /// As [`Disk::write_at`].
    fn append_at(&mut self, file: &str, at: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.write_at(file, at, bytes)
    }

    /// Makes a file's contents durable (fsync).
    ///
    /// # Errors
    /// [`DiskError::Failed`]: it must never be retried (fsyncgate), and the process must stop.
    fn sync(&mut self, file: &str) -> Result<(), DiskError>;

    /// Makes creations, removals and renames durable (fsync of the directory).
    ///
    /// # Errors
    /// [`DiskError::Failed`].
    fn sync_folder(&mut self) -> Result<(), DiskError>;

    /// Renames a file.
    ///
    /// # Errors
    /// [`DiskError::Failed`].
    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError>;

    /// Removes a file.
    ///
    /// # Errors
    /// [`DiskError::Failed`].
    fn remove(&mut self, file: &str) -> Result<(), DiskError>;
}
