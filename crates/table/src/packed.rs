//! A packed block: entries in their stored form, with the dictionaries that they need. It carries
//! rows from the tables of one store to those of another, and no value is compressed on the way.
//!
//! ```text
//! dictionary count (1) | dictionaries, each after its length (u32) | entries
//! ```
//!
//! The entries are those of a data block, without tombstones. The block has no checksum, because the
//! message around it has one.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Buf;

use crate::block::corrupt;
use crate::compression::{Compression, Dictionary, Value};
use crate::data::{self, FIRST_DICTIONARY, PLAIN, TOMBSTONE};

/// The limit of a block's dictionaries, which an entry's kind must be able to name.
const DICTIONARIES_MAX: usize = 128;
/// The limit of a block's keys together. Shared prefixes make them far larger than the block.
const KEYS_BYTES_MAX: usize = 16 << 20;

/// A packed block that is being built.
#[derive(Default)]
pub struct Packer {
    entries: Vec<u8>,
    last_key: Vec<u8>,
    keys_bytes: usize,
    dictionaries: Vec<Arc<Dictionary>>,
    dictionary_bytes: usize,
}

impl Packer {
    /// Appends an entry. Keys must ascend, and the block must not [be full](Self::is_full).
    pub fn add(&mut self, key: &[u8], value: Value<'_>) {
        let kind = value.dictionary.map_or(PLAIN, |own| self.kind_of(own));
        let shared = data::shared_bytes(&self.last_key, key);
        data::put_entry(&mut self.entries, kind, shared, key, value.stored);
        self.keys_bytes += key.len();
        key.clone_into(&mut self.last_key);
    }

    fn kind_of(&mut self, dictionary: &Arc<Dictionary>) -> u8 {
        let is_same = |known: &Arc<Dictionary>| Arc::ptr_eq(known, dictionary);
        let known = self.dictionaries.iter().position(is_same);
        let no = known.unwrap_or_else(|| {
            self.dictionary_bytes += dictionary.bytes.len();
            self.dictionaries.push(Arc::clone(dictionary));
            self.dictionaries.len() - 1
        });
        FIRST_DICTIONARY + no as u8
    }

    /// Returns true if one more entry could exceed a limit of the format.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.dictionaries.len() == DICTIONARIES_MAX
            || self.keys_bytes + data::KEY_BYTES_MAX > KEYS_BYTES_MAX
    }

    /// Returns the size of the entries and dictionaries.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.entries.len() + self.dictionary_bytes
    }

    /// Returns the size of the dictionaries.
    #[must_use]
    pub const fn dictionary_bytes(&self) -> usize {
        self.dictionary_bytes
    }

    /// Returns the key of the last entry.
    #[must_use]
    pub fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    /// Returns the block.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let mut block = Vec::with_capacity(1 + 4 * self.dictionaries.len() + self.bytes());
        block.push(self.dictionaries.len() as u8);
        for dictionary in &self.dictionaries {
            block.extend_from_slice(&(dictionary.bytes.len() as u32).to_le_bytes());
            block.extend_from_slice(&dictionary.bytes);
        }
        block.extend_from_slice(&self.entries);
        block
    }
}

/// A parsed packed block, whose keys ascend.
pub struct Packed<'a> {
    block: &'a [u8],
    dictionaries: Vec<Arc<Dictionary>>,
    keys: Vec<u8>,
    /// The kind of each entry, and its positions in `keys` and `block`.
    entries: Vec<(u8, Range<u32>, Range<u32>)>,
}

impl<'a> Packed<'a> {
    /// Parses a block, and shares its dictionaries with the tables of `compression`.
    ///
    /// # Errors
    /// The block is corrupt.
    pub fn parse(mut block: &'a [u8], compression: &Compression) -> io::Result<Self> {
        let invalid = || corrupt("the header of a packed block is invalid");
        u32::try_from(block.len()).map_err(|_| invalid())?;
        let mut dictionaries = Vec::new();
        for _ in 0..block.try_get_u8().map_err(|_| invalid())? {
            let length = block.try_get_u32_le().map_err(|_| invalid())?;
            let bytes = block.split_off(..length as usize).ok_or_else(invalid)?;
            dictionaries.push(compression.dictionary(bytes)?);
        }
        let (mut keys, mut entries, mut offset, mut key) = (Vec::new(), Vec::new(), 0, 0..0);
        let narrow = |range: &Range<usize>| range.start as u32..range.end as u32;
        while offset < block.len() {
            let entry = data::Entry::at(block, offset)?;
            let replaced = keys[key.clone()].get(entry.shared..);
            if replaced.is_none_or(|replaced: &[u8]| entry.suffix.first() <= replaced.first())
                || entry.kind == TOMBSTONE
                || usize::from(entry.kind) >= usize::from(FIRST_DICTIONARY) + dictionaries.len()
                || keys.len() + entry.shared + entry.suffix.len() > KEYS_BYTES_MAX
            {
                return Err(data::invalid_entry());
            }
            keys.extend_from_within(key.start..key.start + entry.shared);
            keys.extend_from_slice(entry.suffix);
            (offset, key) = (entry.value.end, key.end..keys.len());
            entries.push((entry.kind, narrow(&key), narrow(&entry.value)));
        }
        Ok(Self {
            block,
            dictionaries,
            keys,
            entries,
        })
    }

    /// Iterates over the keys and values.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], Value<'_>)> {
        let widen = |range: &Range<u32>| range.start as usize..range.end as usize;
        self.entries.iter().map(move |(kind, key, value)| {
            let no = kind.checked_sub(FIRST_DICTIONARY);
            let dictionary = no.map(|no| &self.dictionaries[usize::from(no)]);
            let stored = &self.block[widen(value)];
            (&self.keys[widen(key)], Value { stored, dictionary })
        })
    }
}
