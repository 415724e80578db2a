//! The entries of a data block.
//!
//! ```text
//! kind (1) | shared | suffix length | value length | key suffix | value
//! ```
//!
//! A key is the first `shared` bytes of the block's previous key, followed by its suffix. The three
//! numbers are LEB128. Kind 0 is a tombstone, and 1 a plain value. Kind 2 + n is a Zstandard frame
//! that needs the table's dictionary n.

use std::io;
use std::ops::Range;

use crate::block::corrupt;

/// The limits of a key and of a block's entries. They bound the memory for the keys of one block,
/// which can be far more than the block itself.
pub(crate) const KEY_BYTES_MAX: usize = u16::MAX as usize;
pub(crate) const BLOCK_ENTRIES_MAX: usize = 256;

pub(crate) const TOMBSTONE: u8 = 0;
pub(crate) const PLAIN: u8 = 1;
pub(crate) const FIRST_DICTIONARY: u8 = 2;

/// Returns the length of the prefix that two keys share.
pub(crate) fn shared_bytes(one: &[u8], other: &[u8]) -> usize {
    let (words, other_words) = (one.as_chunks::<8>().0, other.as_chunks::<8>().0);
    let equal = 8 * std::iter::zip(words, other_words)
        .take_while(|(word, other)| word == other)
        .count();
    let rest = std::iter::zip(&one[equal..], &other[equal..]);
    equal + rest.take_while(|(byte, other)| byte == other).count()
}

pub(crate) fn put_entry(block: &mut Vec<u8>, kind: u8, shared: usize, key: &[u8], value: &[u8]) {
    block.push(kind);
    for mut number in [shared, key.len() - shared, value.len()] {
        while number >= 0x80 {
            block.push(number as u8 | 0x80);
            number >>= 7;
        }
        block.push(number as u8);
    }
    block.extend_from_slice(&key[shared..]);
    block.extend_from_slice(value);
}

/// An entry as it is stored.
pub(crate) struct Entry<'a> {
    pub(crate) kind: u8,
    pub(crate) shared: usize,
    pub(crate) suffix: &'a [u8],
    /// The position of the value in the block. The next entry starts at its end.
    pub(crate) value: Range<usize>,
}

impl<'a> Entry<'a> {
    /// Parses the entry that starts at `offset`.
    #[inline]
    pub(crate) fn at(block: &'a [u8], offset: usize) -> io::Result<Self> {
        let parse = || {
            let mut rest = block.get(offset..)?;
            let kind = *rest.split_off_first()?;
            let shared = take_number(&mut rest)?;
            let (suffix_bytes, value_bytes) = (take_number(&mut rest)?, take_number(&mut rest)?);
            let suffix = rest.split_off(..suffix_bytes)?;
            let start = block.len() - rest.len();
            (value_bytes <= rest.len()).then(|| Self {
                kind,
                shared,
                suffix,
                value: start..start + value_bytes,
            })
        };
        parse().ok_or_else(invalid_entry)
    }
}

pub(crate) fn invalid_entry() -> io::Error {
    corrupt("a data block has an invalid entry")
}

#[inline]
fn take_number(rest: &mut &[u8]) -> Option<usize> {
    let mut number = 0_u32;
    for shift in [0, 7, 14, 21, 28] {
        let byte = *rest.split_off_first()?;
        number |= u32::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number as usize);
        }
    }
    None
}

/// Returns the entry of `key`, without building any key.
pub(crate) fn find<'a>(block: &'a [u8], key: &[u8]) -> io::Result<Option<Entry<'a>>> {
    // The previous key is less than `key`, and shares `matched` bytes with it.
    let (mut offset, mut matched) = (0, 0);
    while offset < block.len() {
        let entry = Entry::at(block, offset)?;
        offset = entry.value.end;
        // An entry that shares more repeats the byte that made the previous key less.
        if entry.shared > matched {
            continue;
        }
        let wanted = &key[entry.shared..];
        let shared = shared_bytes(entry.suffix, wanted);
        match entry.suffix.get(shared).cmp(&wanted.get(shared)) {
            std::cmp::Ordering::Less => matched = entry.shared + shared,
            std::cmp::Ordering::Equal => return Ok(Some(entry)),
            std::cmp::Ordering::Greater => break,
        }
    }
    Ok(None)
}
