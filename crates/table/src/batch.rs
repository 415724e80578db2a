//! Entries in memory, which another thread can compress before a writer adds them to its table.

use std::io;
use std::sync::Arc;

use crate::compression::{Compression, Compressor, Dictionary, Value};

/// Copies of consecutive entries.
#[derive(Default)]
pub struct Batch {
    /// The key and the stored value of each entry.
    contents: Vec<u8>,
    entries: Vec<Entry>,
}

struct Entry {
    key_bytes: usize,
    /// `None` for a tombstone.
    value_bytes: Option<usize>,
    dictionary: Option<Arc<Dictionary>>,
}

impl Batch {
    /// Returns an empty batch with room for keys and values of `bytes`.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            contents: Vec::with_capacity(bytes),
            entries: Vec::new(),
        }
    }

    /// Appends an entry. A `value` of `None` is a tombstone.
    pub fn add(&mut self, key: &[u8], value: Option<Value<'_>>) {
        self.contents.extend_from_slice(key);
        self.contents
            .extend_from_slice(value.map_or(&[], |value| value.stored));
        self.entries.push(Entry {
            key_bytes: key.len(),
            value_bytes: value.map(Value::stored_bytes),
            dictionary: value.and_then(|value| value.dictionary.cloned()),
        });
    }

    /// Returns the memory that the entries take.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.contents.len() + self.entries.len() * size_of::<Entry>()
    }

    /// Iterates over the entries, in the order in which they were added.
    pub fn entries(&self) -> impl Iterator<Item = (&[u8], Option<Value<'_>>)> {
        let mut rest = &self.contents[..];
        self.entries.iter().map(move |entry| {
            let (key, after_key) = rest.split_at(entry.key_bytes);
            let (stored, after) = after_key.split_at(entry.value_bytes.unwrap_or(0));
            rest = after;
            let dictionary = entry.dictionary.as_ref();
            (key, entry.value_bytes.map(|_| Value { stored, dictionary }))
        })
    }

    /// Returns the entries with their plain values compressed, where that gains enough.
    ///
    /// # Errors
    /// Zstandard cannot prepare a dictionary.
    pub fn compressed(&self, compression: &Compression) -> io::Result<Self> {
        let mut compressor = Compressor::new(compression);
        let mut output = Self::with_capacity(self.contents.len());
        for (key, value) in self.entries() {
            if let Some(plain) = value.and_then(Value::plain)
                && let Some((stored, dictionary)) = compressor.compress(plain, false)?
            {
                let dictionary = Some(&dictionary);
                output.add(key, Some(Value { stored, dictionary }));
            } else {
                output.add(key, value);
            }
        }
        Ok(output)
    }
}
