//! Direct I/O, preallocation and prefetching. Callers work on file systems that lack them.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;

use rustix::fs::{Advice, FallocateFlags, Mode, OFlags, fadvise, fallocate};
use rustix::io::Errno;

/// Opens an existing file for reads and writes that bypass the page cache (`O_DIRECT`).
///
/// # Errors
/// [`io::ErrorKind::InvalidInput`] if the file does not support direct I/O.
pub fn open_direct(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    Ok(File::from(rustix::fs::open(path, flags, Mode::empty())?))
}

/// Backs the first `len` bytes of a file with blocks, and extends the file if it is shorter.
/// Returns false, with the file unchanged, if the file system cannot preallocate.
///
/// # Errors
/// The disk is full or has failed.
pub fn preallocate(file: &File, len: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::empty(), 0, len) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        Err(why) => Err(why.into()),
    }
}

/// Starts to read a range of a file into the page cache.
///
/// # Errors
/// The file does not support it.
pub fn prefetch(file: &File, range: Range<u64>) -> io::Result<()> {
    match NonZeroU64::new(range.end.saturating_sub(range.start)) {
        // No length would mean the rest of the file.
        None => Ok(()),
        len => Ok(fadvise(file, range.start, len, Advice::WillNeed)?),
    }
}
