//! A FIFO queue with a hash index by key.
//!
//! Every record adds entries at one end and later drops them at the other, so both must be cheap.
//! Each bucket points to its newest entry, and each entry to the previous one in its bucket, like
//! the hash chains of DEFLATE's sliding window (RFC 1951, section 4). Adding touches one bucket.
//! Dropping touches none, since a chain ends where it leaves the window.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::fast::FixedState;

/// The table is not shrunk while it has at most this many buckets.
const BUCKETS_RETAINED: usize = 1 << 10;

/// Entries are linked into their buckets in batches of this size, so that cache misses overlap.
const CHAIN_BATCH_ENTRIES: usize = 16;

/// A queue whose entries can be looked up by key, newest first. It stores only hashes, so the
/// caller must compare keys.
#[derive(Clone, Debug)]
pub(in crate::replica) struct KeyIndex<T> {
    links: VecDeque<Link<T>>,
    /// The number of the oldest entry. Smaller numbers, including 0, refer to no entry.
    first: u32,
    /// Number of newest entries that are in no bucket yet. Every lookup scans them.
    unchained: usize,
    /// The hash table. Its length is a power of two, and at least the number of entries.
    buckets: Vec<Bucket>,
}

#[derive(Clone, Debug)]
struct Link<T> {
    entry: T,
    hash: u32,
    /// The previous entry in the bucket.
    earlier: u32,
    /// The previous entry in the bucket with a different hash, so that a hot key does not slow
    /// lookups of others.
    other: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    newest: u32,
    hash: u32,
}

impl<T> Default for KeyIndex<T> {
    fn default() -> Self {
        Self {
            links: VecDeque::new(),
            first: 1,
            unchained: 0,
            buckets: vec![Bucket::default()],
        }
    }
}

impl<T> KeyIndex<T> {
    pub(in crate::replica) fn len(&self) -> usize {
        self.links.len()
    }

    /// Adds the newest entry.
    pub(in crate::replica) fn push(&mut self, key: &[u8], entry: T) {
        // Entry numbers only rise, so they are renumbered long before they could overflow.
        if self.len() == self.buckets.len() || self.first > u32::MAX / 2 {
            self.rebuild();
        }
        self.links.push_back(Link {
            entry,
            hash: hash(key),
            earlier: 0,
            other: 0,
        });
        self.unchained += 1;
        if self.unchained == CHAIN_BATCH_ENTRIES {
            self.chain();
        }
    }

    /// Drops the oldest entries, for which `should_drop` holds.
    pub(super) fn drop_oldest(&mut self, should_drop: impl Fn(&T) -> bool) {
        let count = self.links.partition_point(|link| should_drop(&link.entry));
        self.chain();
        self.links.drain(..count);
        self.first += count as u32;
        if self.buckets.len() > BUCKETS_RETAINED.max(32 * self.len()) {
            self.rebuild();
        }
    }

    /// Keeps only the oldest entries, for which `should_keep` holds. Takes time linear in their
    /// number.
    pub(super) fn keep_oldest(&mut self, should_keep: impl Fn(&T) -> bool) {
        let count = self.links.partition_point(|link| should_keep(&link.entry));
        self.links.truncate(count);
        self.rebuild();
    }

    /// Returns all entries of `key`, newest first. Hash collisions may add entries of other keys.
    pub(in crate::replica) fn candidates(
        &self,
        key: &[u8],
    ) -> impl Iterator<Item = &T> + use<'_, T> {
        let hash = hash(key);
        let mut next = self.buckets[self.bucket_of(hash)].newest;
        let unchained = self.links.iter().rev().take(self.unchained);
        let chained = std::iter::from_fn(move || {
            loop {
                let link = self.link_at(next)?;
                if link.hash == hash {
                    next = link.earlier;
                    return Some(link);
                }
                next = link.other;
            }
        });
        let all = unchained
            .filter(move |link| link.hash == hash)
            .chain(chained);
        all.map(|link| &link.entry)
    }

    /// Returns all entries, oldest first.
    pub(in crate::replica) fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.links.iter().map(|link| &link.entry)
    }

    /// Returns the newest `count` entries, oldest first.
    pub(super) fn newest_mut(&mut self, count: usize) -> impl Iterator<Item = &mut T> {
        let links = self.links.range_mut(self.links.len() - count..);
        links.map(|link| &mut link.entry)
    }

    fn link_at(&self, number: u32) -> Option<&Link<T>> {
        self.links.get(number.checked_sub(self.first)? as usize)
    }

    fn bucket_of(&self, hash: u32) -> usize {
        hash as usize & (self.buckets.len() - 1)
    }

    /// Links the unchained entries into their buckets.
    fn chain(&mut self) {
        let unchained = self.len() - std::mem::take(&mut self.unchained)..self.len();
        // These loads do not depend on each other, so their cache misses overlap. The next loop
        // then finds its buckets in the cache.
        for link in self.links.range(unchained.clone()) {
            std::hint::black_box(self.buckets[self.bucket_of(link.hash)].newest);
        }
        for at in unchained {
            let (hash, newest) = (self.links[at].hash, self.first + at as u32);
            let bucket = self.bucket_of(hash);
            let before = std::mem::replace(&mut self.buckets[bucket], Bucket { newest, hash });
            let other = if before.hash == hash {
                self.link_at(before.newest).map_or(0, |link| link.other)
            } else {
                before.newest
            };
            let link = &mut self.links[at];
            (link.earlier, link.other) = (before.newest, other);
        }
    }

    /// Renumbers the entries and resizes the table to hold at least one more.
    fn rebuild(&mut self) {
        let capacity = (self.len() + 1).next_power_of_two();
        self.links.shrink_to(capacity);
        self.buckets = vec![Bucket::default(); capacity];
        (self.first, self.unchained) = (1, self.len());
        self.chain();
    }
}

/// Hashes with a fixed seed, so that runs are reproducible. A client that crafts colliding keys can
/// slow the node down.
fn hash(key: &[u8]) -> u32 {
    (FixedState::default().hash_one(key) >> 32) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn lookups_match_a_linear_search(
            steps in prop::collection::vec((0..10_u8, 0..12_u8), 0..200),
        ) {
            let (mut index, mut model) = (KeyIndex::default(), Vec::new());
            for (no, (what, n)) in steps.into_iter().enumerate() {
                let is_old = |(added, _): &(usize, u8)| added + usize::from(n) < no;
                match what {
                    0 => {
                        index.drop_oldest(is_old);
                        model.retain(|entry| !is_old(entry));
                    }
                    1 => {
                        index.keep_oldest(is_old);
                        model.retain(is_old);
                    }
                    _ => {
                        index.push(&[n], (no, n));
                        model.push((no, n));
                    }
                }
                for key in 0..12 {
                    let expected = model.iter().rev().filter(|(_, of)| *of == key);
                    prop_assert!(index.candidates(&[key]).eq(expected));
                }
            }
        }
    }

    #[test]
    fn entries_are_renumbered_before_the_numbers_overflow() {
        let mut index = KeyIndex {
            first: u32::MAX,
            ..KeyIndex::default()
        };
        for no in 0..3 {
            index.push(b"key", no);
        }
        assert!(index.candidates(b"key").eq(&[2, 1, 0]));
    }
}
