//! An index block, which maps keys to consecutive child blocks. It is searched as it is stored.
//!
//! ```text
//! count | prefix length | first child's start | count × (suffix end, child end) | prefix | suffixes
//! ```
//!
//! All numbers are u32. A child's key is the prefix followed by its suffix, whose end counts from
//! the start of the prefix. That key is above all keys of the previous child, and at most the
//! child's first one.

use std::cmp::Ordering;
use std::io;

use crate::block::{Extent, corrupt};
use crate::data::shared_bytes;

const SLOT_BYTES: usize = 8;

/// The children of an index block that is being written.
#[derive(Default)]
pub(crate) struct IndexBuilder {
    children: Vec<(Vec<u8>, Extent)>,
}

impl IndexBuilder {
    /// Adds a child that starts where the previous one ends.
    pub(crate) fn add(&mut self, key: Vec<u8>, child: Extent) {
        self.children.push((key, child));
    }

    pub(crate) const fn len(&self) -> usize {
        self.children.len()
    }

    /// Returns the first key and the block's contents, and starts another block.
    pub(crate) fn take(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let ((first, first_child), (last, _)) = (self.children.first()?, self.children.last()?);
        let prefix = &first[..shared_bytes(first, last)];
        let mut numbers = vec![self.children.len(), prefix.len(), first_child.start];
        let mut keys = prefix.to_vec();
        for (key, child) in &self.children {
            keys.extend_from_slice(&key[prefix.len()..]);
            numbers.extend([keys.len(), child.end]);
        }
        let numbers = numbers.into_iter().map(|number| number as u32);
        let contents = numbers.flat_map(u32::to_le_bytes).chain(keys).collect();
        let (first, _) = self.children.drain(..).next()?;
        Some((first, contents))
    }
}

/// The contents of an index block. Invalid offsets give empty keys and children, which fail later.
pub(crate) struct Index<'a> {
    prefix_bytes: usize,
    start: usize,
    slots: &'a [[u8; SLOT_BYTES]],
    keys: &'a [u8],
}

impl<'a> Index<'a> {
    #[inline]
    pub(crate) fn parse(mut contents: &'a [u8]) -> io::Result<Self> {
        let mut parse = || {
            let (header, _) = contents.split_off(..12)?.as_chunks();
            let [count, prefix_bytes, start] =
                [0, 1, 2].map(|no| u32::from_le_bytes(header[no]) as usize);
            let (slots, _) = contents
                .split_off(..count.checked_mul(SLOT_BYTES)?)?
                .as_chunks();
            (count > 0 && prefix_bytes <= contents.len()).then_some(Self {
                prefix_bytes,
                start,
                slots,
                keys: contents,
            })
        };
        parse().ok_or_else(|| corrupt("an index block is invalid"))
    }

    pub(crate) const fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the ends of the suffix and of the child in a slot.
    fn ends(&self, no: usize) -> (usize, usize) {
        let slot = u64::from_le_bytes(self.slots[no]);
        (slot as u32 as usize, (slot >> 32) as usize)
    }

    fn starts(&self, no: usize) -> (usize, usize) {
        let previous = no.checked_sub(1);
        previous.map_or((self.prefix_bytes, self.start), |no| self.ends(no))
    }

    pub(crate) fn child(&self, no: usize) -> Extent {
        self.starts(no).1..self.ends(no).1
    }

    /// Returns the number of the only child that can have `key`. Later children have only greater
    /// keys, and earlier ones only lesser keys.
    pub(crate) fn find(&self, key: &[u8]) -> usize {
        let (head, rest) = key.split_at(key.len().min(self.prefix_bytes));
        match head.cmp(&self.keys[..self.prefix_bytes]) {
            Ordering::Less => return 0,
            Ordering::Greater => return self.len() - 1,
            Ordering::Equal => {}
        }
        let (mut low, mut count) = (0, self.len());
        while count > 1 {
            let middle = low + count / 2;
            let suffix = self.keys.get(self.starts(middle).0..self.ends(middle).0);
            if suffix.unwrap_or_default() <= rest {
                low = middle;
            }
            count -= count / 2;
        }
        low
    }
}
