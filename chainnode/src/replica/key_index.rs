//! A queue whose entries are also found by key, the newest first.
//!
//! Entries come at one end and go at the other with every record, so both must be cheap. Each bucket names its newest
//! entry, and each entry the one before it in its bucket: the hash chains of a sliding window, as in DEFLATE (RFC 1951,
//! §4). Adding touches one bucket. Dropping touches none, since a chain ends where it leads out of the window.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::fast::FixedState;

/// So many buckets are never given back.
const BUCKETS_RETAINED: usize = 1 << 10;

/// Entries go into their buckets so many at a time, so that the waits for memory overlap.
const CHAIN_BATCH_ENTRIES: usize = 16;

/// See the module. It keeps hashes and no keys: whoever asks has to compare those.
#[derive(Clone, Debug)]
pub(super) struct KeyIndex<T> {
    links: VecDeque<Link<T>>,
    /// The number of the oldest entry; smaller ones, and so 0, name none.
    first: u32,
    /// So many of the newest entries are in no bucket yet: each search looks at them.
    unchained: usize,
    /// A power of two of them, and no fewer than entries.
    buckets: Vec<Bucket>,
}

#[derive(Clone, Debug)]
struct Link<T> {
    entry: T,
    hash: u32,
    /// The entry before it in its bucket.
    earlier: u32,
    /// The same among those of other hashes: a busy key does not stand in the way of its neighbours.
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
    pub(super) fn len(&self) -> usize {
        self.links.len()
    }

    /// Adds the newest entry.
    pub(super) fn push(&mut self, key: &[u8], entry: T) {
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

    /// Keeps the oldest entries, for which `should_keep` holds. It takes as long as adding them did.
    pub(super) fn keep_oldest(&mut self, should_keep: impl Fn(&T) -> bool) {
        let count = self.links.partition_point(|link| should_keep(&link.entry));
        self.links.truncate(count);
        self.rebuild();
    }

    /// Every entry of `key`, the newest first, and now and then one of another key.
    pub(super) fn candidates(&self, key: &[u8]) -> impl Iterator<Item = &T> + use<'_, T> {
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

    /// All entries, the oldest first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.links.iter().map(|link| &link.entry)
    }

    /// The newest `count` entries, the oldest of them first.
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

    /// Puts the loose entries into their buckets.
    fn chain(&mut self) {
        let unchained = self.len() - std::mem::take(&mut self.unchained)..self.len();
        for link in self.links.range(unchained.clone()) {
            std::hint::black_box(self.buckets[self.bucket_of(link.hash)].newest);
        }
        for at in unchained {
            let (hash, newest) = (self.links[at].hash, self.first + at as u32);
            let bucket = self.bucket_of(hash);
            let before = std::mem::replace(&mut self.buckets[bucket], Bucket { newest, hash });
            let other = match before.hash == hash {
                true => self.link_at(before.newest).map_or(0, |link| link.other),
                false => before.newest,
            };
            let link = &mut self.links[at];
            (link.earlier, link.other) = (before.newest, other);
        }
    }

    /// Numbers the entries anew, with room for more.
    fn rebuild(&mut self) {
        let capacity = (self.len() + 1).next_power_of_two();
        self.links.shrink_to(capacity);
        self.buckets = vec![Bucket::default(); capacity];
        (self.first, self.unchained) = (1, self.len());
        self.chain();
    }
}

/// It is fixed, so that a run can be repeated; who chooses keys to fall into one place slows down a node that serves him.
fn hash(key: &[u8]) -> u32 {
    (FixedState::default().hash_one(key) >> 32) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_key_finds_what_a_search_of_the_whole_queue_would(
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
    fn numbers_begin_anew_before_they_run_out() {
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
