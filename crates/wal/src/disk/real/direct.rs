//! Direct I/O (`O_DIRECT`) for appends.
//!
//! Appended data is synced at once and seldom read. Through the page cache, each append would
//! allocate pages and each fsync would have to walk them. The device sees the same writes either
//! way: whole blocks, the first of which starts with its previous contents.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Alignment of buffers, offsets and lengths: the largest sector size of common disks.
const BLOCK_BYTES: usize = 4 << 10;
/// Maximum size of one write.
const BUFFER_BYTES: usize = 1 << 20;

/// Appends to a file that holds only zeros after `end`.
#[derive(Debug)]
pub(super) struct Appender {
    file: File,
    end: u64,
    /// The write buffer. From its first aligned byte, it holds the written part of the block that
    /// contains `end`.
    memory: Box<[u8]>,
}

impl Appender {
    /// Opens a file for appending at `end`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`], here or from [`Appender::append`], if the file does not
    /// support direct I/O.
    pub(super) fn open(path: &Path, end: u64) -> io::Result<Self> {
        let file = catena_platform::file::open_direct(path)?;
        if !file.metadata()?.len().is_multiple_of(BLOCK_BYTES as u64) {
            // Writing the last block would extend the file.
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut memory = vec![0; BUFFER_BYTES + BLOCK_BYTES].into_boxed_slice();
        let partial = end % BLOCK_BYTES as u64;
        if partial > 0 {
            file.read_exact_at(&mut aligned(&mut memory)[..BLOCK_BYTES], end - partial)?;
        }
        Ok(Self { file, end, memory })
    }

    /// Returns the offset of the next append.
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Appends `bytes`. They are durable only after an fsync, because the device has its own cache.
    pub(super) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let buffer = aligned(&mut self.memory);
        while !bytes.is_empty() {
            let partial = (self.end % BLOCK_BYTES as u64) as usize;
            let (part, rest) = bytes.split_at(bytes.len().min(BUFFER_BYTES - partial));
            let used = partial + part.len();
            let blocks = &mut buffer[..used.next_multiple_of(BLOCK_BYTES)];
            blocks[partial..used].copy_from_slice(part);
            blocks[used..].fill(0);
            self.file.write_all_at(blocks, self.end - partial as u64)?;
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
