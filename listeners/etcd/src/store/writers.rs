//! The keys that this listener's calls are writing. A write that finds another there would conflict
//! with it, and so asks the head for a turn at once (K5). Nothing waits here.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// The number of writes in flight, by the hash of their key. A collision only costs a turn.
#[derive(Debug, Default)]
pub(crate) struct Writers(Mutex<HashMap<u64, usize>>);

/// One call's entries. Dropping it removes them.
pub(crate) struct Writing<'a> {
    writers: &'a Writers,
    hashes: Vec<u64>,
    /// True if another call was writing one of the keys when this one began.
    pub(crate) has_rival: bool,
}

impl Writers {
    pub(crate) fn begin(&self, keys: &[&[u8]]) -> Writing<'_> {
        let hashes = Vec::from_iter(keys.iter().map(|key| xxh3_64(key)));
        let mut counts = self.0.lock();
        // This precedes the counting, because a transaction may name one key in both branches.
        let has_rival = hashes.iter().any(|hash| counts.contains_key(hash));
        for hash in &hashes {
            *counts.entry(*hash).or_default() += 1;
        }
        Writing {
            writers: self,
            hashes,
            has_rival,
        }
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut counts = self.writers.0.lock();
        for hash in &self.hashes {
            if let Entry::Occupied(mut count) = counts.entry(*hash) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_call_in_flight_is_a_rival() {
        let writers = Writers::default();
        let first = writers.begin(&[b"a", b"a", b"b"]);
        assert!(!first.has_rival && !writers.begin(&[b"c"]).has_rival);
        assert!(writers.begin(&[b"c", b"a"]).has_rival);
        drop(first);
        assert!(writers.0.lock().is_empty());
    }
}
