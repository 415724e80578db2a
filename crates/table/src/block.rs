//! Checksummed blocks, and the footer that locates them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use xxhash_rust::xxh3::xxh3_64;

pub(crate) const CHECKSUM_BYTES: usize = 8;
/// True under `cargo fuzz`. A fuzzer cannot guess checksums, and would never reach the parsers.
#[allow(unexpected_cfgs, reason = "`cargo fuzz` sets it")]
const IS_FUZZED: bool = cfg!(fuzzing);

/// The bytes that the search for a flipped bit may hash, which takes about half a second. Each try
/// hashes the entire block, so this covers every bit of a block with one dictionary.
const SEARCH_BYTES_MAX: u64 = 9 << 30;

/// A range of offsets in a table's file.
pub(crate) type Extent = Range<usize>;

/// Returns the error for a file that does not hold what a writer has put there.
#[cold]
pub(crate) fn corrupt(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(crate) fn checksum(table_id: u64, offset: usize, contents: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64(contents) ^ table_id ^ offset as u64).to_le_bytes()
}

/// The way to a table's bytes.
pub(crate) enum Source {
    Open(File),
    /// Each read opens the file.
    Closed(PathBuf),
}

/// The file of an open table.
pub(crate) struct BlockFile {
    pub(crate) source: Source,
    pub(crate) table_id: u64,
    pub(crate) bytes: usize,
}

impl BlockFile {
    /// Reads into the start of `buffer`, which only grows, so that a reused one is not zeroed
    /// again.
    pub(crate) fn read_raw<'a>(
        &self,
        extent: &Extent,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<&'a [u8]> {
        if extent.end > self.bytes {
            return Err(corrupt("a block lies beyond the end of the file"));
        }
        if buffer.len() < extent.len() {
            buffer.resize(extent.len(), 0);
        }
        let raw = &mut buffer[..extent.len()];
        match &self.source {
            Source::Open(file) => file.read_exact_at(raw, extent.start as u64)?,
            #[allow(clippy::disallowed_methods, reason = "runtime: opens the table's file")]
            Source::Closed(path) => File::open(path)?.read_exact_at(raw, extent.start as u64)?,
        }
        Ok(raw)
    }

    /// Reads one block into the start of `buffer`, and returns its verified contents.
    pub(crate) fn read<'a>(
        &self,
        extent: &Extent,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<&'a [u8]> {
        self.verify(extent.start, self.read_raw(extent, buffer)?)
    }

    /// Returns the contents of a block without which no entry can be found. If one bit of it has
    /// flipped, corrects that and sets `fault`.
    pub(crate) fn read_correcting(
        &self,
        extent: &Extent,
        fault: &mut Option<io::Error>,
    ) -> io::Result<Vec<u8>> {
        let mut block = Vec::new();
        self.read_raw(extent, &mut block)?;
        if let Err(why) = self.verify(extent.start, &block) {
            if !self.correct(extent.start, &mut block, 0..extent.len()) {
                return Err(why);
            }
            *fault = Some(why);
        }
        block.truncate(block.len() - CHECKSUM_BYTES);
        Ok(block)
    }

    /// Searches the bytes at the positions `suspects` for one flipped bit, for a bounded time.
    /// Returns true if it has corrected the block, which was read at `offset`.
    pub(crate) fn correct(
        &self,
        offset: usize,
        block: &mut [u8],
        suspects: impl Iterator<Item = usize>,
    ) -> bool {
        let suspects_max = SEARCH_BYTES_MAX / (8 * block.len().max(1) as u64);
        for position in suspects.take(suspects_max as usize) {
            for bit in 0..8 {
                block[position] ^= 1 << bit;
                if self.intact_contents(offset, block).is_some() {
                    return true;
                }
                block[position] ^= 1 << bit;
            }
        }
        false
    }

    /// Returns the contents of the block that was read at `offset`.
    pub(crate) fn verify<'a>(&self, offset: usize, block: &'a [u8]) -> io::Result<&'a [u8]> {
        self.intact_contents(offset, block).ok_or_else(|| {
            corrupt(format!(
                "the block at offset {offset} does not match its checksum"
            ))
        })
    }

    fn intact_contents<'a>(&self, offset: usize, block: &'a [u8]) -> Option<&'a [u8]> {
        let (contents, stored) = block.split_last_chunk()?;
        (*stored == checksum(self.table_id, offset, contents) || IS_FUZZED).then_some(contents)
    }
}

/// The sections of a file that follow its data blocks.
pub(crate) struct Footer {
    pub(crate) filter: Extent,
    pub(crate) leaves: Extent,
    pub(crate) root: Extent,
    pub(crate) dictionaries: Extent,
}

impl Footer {
    pub(crate) const BYTES: usize = 4 * size_of::<u32>() + CHECKSUM_BYTES;

    pub(crate) fn read(file: &BlockFile, fault: &mut Option<io::Error>) -> io::Result<Self> {
        let invalid = || corrupt("the footer is invalid");
        let start = file.bytes.checked_sub(Self::BYTES).ok_or_else(invalid)?;
        let mut offsets = [start; 5];
        let contents = file.read_correcting(&(start..file.bytes), fault)?;
        let (numbers, _) = contents.as_chunks();
        for (offset, number) in offsets.iter_mut().zip(numbers) {
            *offset = u32::from_le_bytes(*number) as usize;
        }
        if !offsets.is_sorted() {
            return Err(invalid());
        }
        let [filter, leaves, root, dictionaries, end] = offsets;
        Ok(Self {
            filter: filter..leaves,
            leaves: leaves..root,
            root: root..dictionaries,
            dictionaries: dictionaries..end,
        })
    }
}
