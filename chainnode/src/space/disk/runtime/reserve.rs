//! The reserve file: disk space that the node holds, so that other programs cannot take it.
//!
//! The file has no contents that matter and may be deleted at any time. `crate::space::disk` decides its
//! size.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::engine::EngineError;
use crate::space::disk::RESERVE_FLOOR_BYTES;

const FILE: &str = "reserve";
/// Space first released from the reserve for writing a small file: a few blocks for the file and
/// its directory entry.
const SMALL_FILE_BYTES: u64 = 16 << 10;
/// Minimum space released from the reserve for an engine call: enough for a small table and its
/// manifest.
const ENGINE_BYTES_MIN: u64 = 256 << 10;
/// Zeros written at a time where the file system cannot preallocate.
const ZEROS_BYTES: usize = 256 << 10;

/// The reserve of one data directory.
#[derive(Debug)]
pub(crate) struct Reserve {
    dir: PathBuf,
    /// Number of loans in progress. The lock also orders all changes of the file's size.
    loans: Mutex<usize>,
}

/// Returns true if an error means that the disk or a quota is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

impl Reserve {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            loans: Mutex::new(0),
        }
    }

    /// Returns the free and the total bytes of the file system, if it reports them.
    pub(crate) fn file_system_bytes(&self) -> Option<(u64, u64)> {
        let disk = rustix::fs::statvfs(&self.dir).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        (disk.f_blocks > 0).then(|| (bytes(disk.f_bavail), bytes(disk.f_blocks)))
    }

    /// Returns the space that the file holds. A sparse copy of it holds none.
    fn held_bytes(&self) -> u64 {
        let file = std::fs::metadata(self.dir.join(FILE));
        file.map_or(0, |file| file.len().min(file.blocks() * 512))
    }

    /// Calls `decide` with the space held, and gives the file the size that it returns. Returns
    /// false if the file could not grow because of a loan.
    pub(crate) fn resize(&self, decide: impl FnOnce(u64) -> u64) -> io::Result<bool> {
        let loans = self.loans.lock();
        let held = self.held_bytes();
        let wanted = decide(held);
        if wanted < held {
            self.open()?.set_len(wanted)?;
        } else if wanted > held && *loans == 0 {
            allocate(&self.open()?, wanted)?;
        }
        Ok(wanted <= held || *loans == 0)
    }

    /// Runs `write`, which writes a small file. If the disk is full, releases as much of the
    /// reserve as the write needs.
    pub(crate) fn lend_to_file(&self, write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        self.lend(SMALL_FILE_BYTES, 0, write, is_full)
    }

    /// Runs an engine call that writes about `bytes`, and releases as much of the reserve as the
    /// call needs, up to three quarters. The rest is kept for a later delete, since another program
    /// may take the released space.
    pub(crate) fn lend_to_engine<T>(
        &self,
        bytes: u64,
        mut call: impl FnMut() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let bytes = bytes + ENGINE_BYTES_MIN;
        let held = self.held_bytes();
        let floor = (held / 4).max(RESERVE_FLOOR_BYTES);
        let prepared = || {
            // An attempt that must fail would only waste its writes.
            let free = self.file_system_bytes().map_or(bytes, |(free, _)| free);
            if free < bytes {
                self.shrink_file(bytes - free, floor);
            }
            call()
        };
        let is_full = |why: &EngineError| matches!(why, EngineError::Full { .. });
        let result = self.lend(bytes, floor, prepared, is_full);
        if result.is_err() && self.held_bytes() < held {
            // The loan was of no use. If it cannot be taken back now, the monitor tries later.
            let _ = self.resize(|_| held);
        }
        result
    }

    /// Retries `write` while it finds the disk full, shrinking the reserve further each time, down
    /// to `floor` bytes.
    fn lend<T, E>(
        &self,
        mut bytes: u64,
        floor: u64,
        mut write: impl FnMut() -> Result<T, E>,
        is_full: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        *self.loans.lock() += 1;
        let result = loop {
            match write() {
                Err(why) if is_full(&why) && self.shrink_file(bytes, floor) => bytes *= 4,
                result => break result,
            }
        };
        *self.loans.lock() -= 1;
        result
    }

    /// Shrinks the file by up to `bytes`; returns false if it has nothing to give.
    fn shrink_file(&self, bytes: u64, floor: u64) -> bool {
        let _loans = self.loans.lock();
        let held = self.held_bytes();
        let shrink = |file: File| file.set_len(held.saturating_sub(bytes).max(floor));
        held > floor && self.open().and_then(shrink).is_ok()
    }

    fn open(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        options.open(self.dir.join(FILE))
    }
}

/// Backs the first `len` bytes of a file with blocks.
fn allocate(file: &File, len: u64) -> io::Result<()> {
    if !catena_platform::file::preallocate(file, len)? {
        let zeros = vec![0; ZEROS_BYTES];
        for at in (file.metadata()?.len()..len).step_by(ZEROS_BYTES) {
            file.write_all_at(&zeros[..ZEROS_BYTES.min((len - at) as usize)], at)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELD_BYTES: u64 = 4 << 20;

    fn reserve() -> (tempfile::TempDir, Reserve) {
        let dir = tempfile::tempdir().expect("a directory");
        let reserve = Reserve::new(dir.path());
        reserve.resize(|_| HELD_BYTES).expect("allocated");
        (dir, reserve)
    }

    #[test]
    fn small_file_borrows_what_it_needs_and_reserve_does_not_grow_meanwhile() {
        let (_dir, reserve) = reserve();
        let written = reserve.lend_to_file(|| {
            reserve.resize(|_| HELD_BYTES)?;
            if HELD_BYTES - reserve.held_bytes() < 50_000 {
                Err(io::ErrorKind::QuotaExceeded.into())
            } else {
                Ok(())
            }
        });
        written.expect("written");
        assert_eq!(reserve.held_bytes(), HELD_BYTES - 5 * SMALL_FILE_BYTES);
    }

    #[test]
    fn failing_engine_call_leaves_a_quarter_and_returns_its_loan() {
        let (_dir, reserve) = reserve();
        let (engine, what, mut least) = ("test", "flush", HELD_BYTES);
        let flushed = reserve.lend_to_engine(0, || {
            least = reserve.held_bytes();
            Err::<(), _>(EngineError::Full { engine, what })
        });
        assert!(matches!(flushed, Err(EngineError::Full { .. })));
        assert_eq!((least, reserve.held_bytes()), (HELD_BYTES / 4, HELD_BYTES));
    }

    #[test]
    fn a_sparse_copy_is_allocated_again() {
        let (_dir, reserve) = reserve();
        let file = reserve.open().expect("opened");
        let emptied = file.set_len(0).and_then(|()| file.set_len(HELD_BYTES));
        emptied.expect("made sparse");
        assert_eq!(reserve.held_bytes(), 0);
        reserve.resize(|_| HELD_BYTES).expect("allocated");
        assert_eq!(reserve.held_bytes(), HELD_BYTES);
    }
}
