//! Direct I/O and preallocation. Callers have a fallback for file systems that lack either.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate};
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
