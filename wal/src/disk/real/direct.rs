//! Writes that go past the page cache (`O_DIRECT`).
//!
//! What a log appends is synced at once and seldom read. In the page cache each append would take new memory, and its sync
//! a walk through it (`docs/decisions/044-a-shorter-trip.md`). The disk sees the same either way: whole blocks, of which
//! the first begins with what it held before.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// Memory, positions and lengths are multiples of this: the largest sector of usual disks.
const BLOCK_BYTES: usize = 4 << 10;
/// The longest single write.
const BUFFER_BYTES: usize = 1 << 20;

/// The end of a file behind which there are only zeros.
#[derive(Debug)]
pub(super) struct Appender {
    file: File,
    end: u64,
    /// From its first aligned byte on it holds what the file has of the block in which `end` lies.
    memory: Box<[u8]>,
}

impl Appender {
    /// Goes on at `end`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`], here or from [`Appender::append`], if the file cannot be written in this way.
    pub(super) fn open(path: &Path, end: u64) -> io::Result<Self> {
        let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        if !file.metadata()?.len().is_multiple_of(BLOCK_BYTES as u64) {
            // Its last block would make it longer.
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut memory = vec![0; BUFFER_BYTES + BLOCK_BYTES].into_boxed_slice();
        let held = end % BLOCK_BYTES as u64;
        if held > 0 {
            file.read_exact_at(&mut aligned(&mut memory)[..BLOCK_BYTES], end - held)?;
        }
        Ok(Self { file, end, memory })
    }

    /// Where the next bytes go.
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Writes at the end. It is durable only after a sync of the file: the disk has a cache too.
    pub(super) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let buffer = aligned(&mut self.memory);
        while !bytes.is_empty() {
            let held = (self.end % BLOCK_BYTES as u64) as usize;
            let (part, rest) = bytes.split_at(bytes.len().min(BUFFER_BYTES - held));
            let used = held + part.len();
            let blocks = &mut buffer[..used.next_multiple_of(BLOCK_BYTES)];
            blocks[held..used].copy_from_slice(part);
            blocks[used..].fill(0);
            self.file.write_all_at(blocks, self.end - held as u64)?;
            blocks.copy_within(used - used % BLOCK_BYTES..used, 0);
            self.end += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let address = memory.as_ptr().addr();
    &mut memory[address.next_multiple_of(BLOCK_BYTES) - address..]
}
