//! The keys whose last get had a large response. Reading such a value is bulk work too, so the next
//! get waits before its read. A wrong entry affects only when and how a get is served.

use std::hash::{DefaultHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::runtime::server::bulk::SMALL_BYTES_MAX;

/// The medium values that heavy parties may have in flight for each worker: as much as a large one.
pub(crate) const HEAVY_GETS_KIB: usize = 1024;
/// More entries than the large values that a node usually has in memory.
const ENTRIES: usize = 16 << 10;

/// Each entry has the upper half of a key's hash, and the size of its response in the lower half.
pub(crate) struct LargeKeys(Box<[AtomicU64]>);

/// The entry for one key, which may hold another key.
pub(crate) struct Entry<'a> {
    cell: &'a AtomicU64,
    tag: u64,
}

impl Default for LargeKeys {
    fn default() -> Self {
        Self((0..ENTRIES).map(|_| AtomicU64::new(0)).collect())
    }
}

impl LargeKeys {
    pub(crate) fn entry(&self, key: &[u8]) -> Entry<'_> {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        let hash = hasher.finish();
        Entry {
            cell: &self.0[hash as usize % ENTRIES],
            tag: hash >> 32,
        }
    }
}

impl Entry<'_> {
    /// Returns the size of the key's last response, if that was large.
    pub(crate) fn expected_bytes(&self) -> Option<usize> {
        let entry = self.cell.load(Ordering::Relaxed);
        (entry >> 32 == self.tag).then_some(entry as u32 as usize)
    }

    pub(crate) fn remember(&self, bytes: usize) {
        if bytes > SMALL_BYTES_MAX {
            self.cell
                .store((self.tag << 32) | bytes as u64, Ordering::Relaxed);
        } else if self.expected_bytes().is_some() {
            self.cell.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_expected_to_be_large_until_its_response_is_small() {
        let keys = LargeKeys::default();
        keys.entry(b"a").remember(1 << 20);
        assert_eq!(keys.entry(b"a").expected_bytes(), Some(1 << 20));
        assert_eq!(keys.entry(b"b").expected_bytes(), None);
        keys.entry(b"a").remember(SMALL_BYTES_MAX);
        assert_eq!(keys.entry(b"a").expected_bytes(), None);
    }
}
