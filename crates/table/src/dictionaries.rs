//! Reads a table's list of dictionaries. Corruption in it must not keep the table from opening.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Buf;

use crate::block::{BlockFile, CHECKSUM_BYTES, Extent, corrupt};
use crate::compression::{Compression, Dictionary};

/// More dictionaries than the kind of an entry can name.
const DICTIONARIES_MAX: usize = u8::MAX as usize;

/// Returns the dictionaries of the block at `extent`. Sets `fault` if that block is corrupt.
pub(crate) fn read(
    file: &BlockFile,
    extent: &Extent,
    compression: &Compression,
    fault: &mut Option<io::Error>,
) -> io::Result<Vec<Arc<Dictionary>>> {
    let mut block = Vec::new();
    file.read_raw(extent, &mut block)?;
    let list = ..block.len().saturating_sub(CHECKSUM_BYTES);
    if let Err(why) = file.verify(extent.start, &block) {
        *fault = Some(why);
        let suspects = headers_first(entries(&block));
        if !file.correct(extent.start, &mut block, suspects) {
            return suspect_dictionaries(&block[list]);
        }
    }
    intact_dictionaries(&block[list], compression)
}

/// Divides a block by the lengths in it. The entries up to the first corrupt length start at their
/// true positions, and so does the one with that length.
fn entries(block: &[u8]) -> Vec<Extent> {
    let (mut entries, mut rest, mut start) = (Vec::new(), block, 0);
    while entries.len() < DICTIONARIES_MAX && take_dictionary(&mut rest).is_some() {
        let end = block.len() - rest.len();
        entries.push(start..end);
        start = end;
    }
    entries.push(start..block.len());
    entries
}

/// Iterates over the first byte of each entry, then the second of each, and so on. That is the order
/// of their importance: a length locates all later dictionaries, the header after it serves all
/// values of its dictionary, and any other byte serves only the values that copy it.
fn headers_first(entries: Vec<Extent>) -> impl Iterator<Item = usize> {
    let mut queue = VecDeque::from(entries);
    std::iter::from_fn(move || {
        loop {
            let mut entry = queue.pop_front()?;
            if let Some(position) = entry.next() {
                queue.push_back(entry);
                return Some(position);
            }
        }
    })
}

fn take_dictionary<'a>(list: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = list.try_get_u32_le().ok()?;
    list.split_off(..length as usize)
}

fn intact_dictionaries(
    mut list: &[u8],
    compression: &Compression,
) -> io::Result<Vec<Arc<Dictionary>>> {
    let mut dictionaries = Vec::new();
    while !list.is_empty() {
        let bytes = take_dictionary(&mut list).filter(|_| dictionaries.len() < DICTIONARIES_MAX);
        let bytes = bytes.ok_or_else(|| corrupt("the list of dictionaries is invalid"))?;
        dictionaries.push(compression.dictionary(bytes)?);
    }
    Ok(dictionaries)
}

/// Returns the dictionaries of a corrupt list. A value copies only a few pieces of its dictionary,
/// so most values still decode. An empty dictionary stands in for each unusable or missing one.
fn suspect_dictionaries(mut list: &[u8]) -> io::Result<Vec<Arc<Dictionary>>> {
    let empty = Arc::new(Dictionary::new(&[], true)?);
    let found = std::iter::from_fn(|| take_dictionary(&mut list));
    let usable = found
        .map(|bytes| Dictionary::new(bytes, true).map_or_else(|_| Arc::clone(&empty), Arc::new));
    let mut dictionaries: Vec<_> = usable.take(DICTIONARIES_MAX).collect();
    dictionaries.resize(DICTIONARIES_MAX, empty);
    Ok(dictionaries)
}
