//! The filter, which spares a get the tables that lack its key.
//!
//! It is one split-block Bloom filter as Apache Parquet specifies it, over the XXH3-64 of the keys.
//! A probe touches 32 bytes. The file has the filter in pages with a checksum each, so that a probe
//! can read just one if the filter is not in memory.

use std::io;

use sbbf_rs_safe::Filter;
use xxhash_rust::xxh3::xxh3_64;

use crate::block::{BlockFile, CHECKSUM_BYTES, Extent, corrupt};

/// This gives 0.5% false positives, so a get in twelve runs reads at most 1.06 blocks.
const BITS_PER_KEY: usize = 12;
pub(crate) const PAGE_BYTES: usize = 1 << 10;
const STORED_PAGE_BYTES: usize = PAGE_BYTES + CHECKSUM_BYTES;
/// Pages that are loaded with one read.
const PAGES_AT_ONCE: usize = 128;

/// A key with its hash, which the filters of all tables share.
#[derive(Clone, Copy, Debug)]
pub struct HashedKey<'a> {
    /// The key.
    pub bytes: &'a [u8],
    pub(crate) hash: u64,
}

impl<'a> HashedKey<'a> {
    /// Hashes a key.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        let hash = xxh3_64(bytes);
        Self { bytes, hash }
    }
}

fn empty(pages: usize) -> Filter {
    Filter::new(u8::BITS as usize, pages * PAGE_BYTES)
}

pub(crate) fn build(hashes: &[u64]) -> Filter {
    let mut filter = empty((hashes.len() * BITS_PER_KEY).div_ceil(8 * PAGE_BYTES));
    for hash in hashes {
        filter.insert_hash(*hash);
    }
    filter
}

fn pages(section: &Extent) -> io::Result<usize> {
    if section.is_empty() || !section.len().is_multiple_of(STORED_PAGE_BYTES) {
        return Err(corrupt("the filter has an invalid size"));
    }
    Ok(section.len() / STORED_PAGE_BYTES)
}

pub(crate) fn load(file: &BlockFile, section: &Extent) -> io::Result<Filter> {
    let (mut filter, mut buffer) = (empty(pages(section)?), Vec::new());
    let mut offset = section.start;
    for part in filter.as_bytes_mut().chunks_mut(PAGES_AT_ONCE * PAGE_BYTES) {
        let end = offset + part.len() / PAGE_BYTES * STORED_PAGE_BYTES;
        let stored = file.read_raw(&(offset..end), &mut buffer)?;
        let pages = part.chunks_mut(PAGE_BYTES);
        for (page, block) in pages.zip(stored.chunks(STORED_PAGE_BYTES)) {
            page.copy_from_slice(file.verify(offset, block)?);
            offset += STORED_PAGE_BYTES;
        }
    }
    Ok(filter)
}

/// Probes a filter that is not in memory.
pub(crate) fn probe_stored(
    file: &BlockFile,
    section: &Extent,
    hash: u64,
    buffer: &mut Vec<u8>,
) -> io::Result<bool> {
    // The hash's upper half is the position in the filter, as a fraction. Times the number of
    // pages, its integer part is the page, and its fraction the position in that page.
    let position = (hash >> 32) * pages(section)? as u64;
    let start = section.start + (position >> 32) as usize * STORED_PAGE_BYTES;
    let page = Filter::from_bytes(file.read(&(start..start + STORED_PAGE_BYTES), buffer)?);
    let hash_in_page = position << 32 | u64::from(hash as u32);
    Ok(page.is_none_or(|page| page.contains_hash(hash_in_page)))
}
