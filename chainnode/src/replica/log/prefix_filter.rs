//! A summary of a group's keys, with which a watch passes the group without parsing it.
//!
//! A watch of `config/` would otherwise parse every write to `data/`, and so would each other watch.
//! The summary has a Bloom filter of one word for each of a few lengths of prefixes.

use catena_proto::config::KeyRange;

/// The lengths of the prefixes, in bytes. The filter of a length at which keys vary is soon full.
const LENGTHS: [usize; 4] = [2, 4, 8, 16];

/// The prefixes of some keys. It may also contain others.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::replica) struct PrefixFilter([u64; LENGTHS.len()]);

/// Returns the bit of a prefix of at most 16 bytes.
#[inline]
fn bit_of(prefix: &[u8]) -> u64 {
    /// The multiplier of Fibonacci hashing.
    const FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;
    let mut padded = [0; 16];
    padded[..prefix.len()].copy_from_slice(prefix);
    let number = u128::from_le_bytes(padded);
    let folded = number as u64 ^ ((number >> 64) as u64).wrapping_mul(FACTOR);
    1 << (folded.wrapping_mul(FACTOR) >> (u64::BITS - u64::BITS.ilog2()))
}

/// Returns true if all keys from `prefix` up to `end` start with `prefix`.
fn bounds(prefix: &[u8], end: &[u8]) -> bool {
    match (prefix.split_last(), end.split_last()) {
        _ if end.starts_with(prefix) => true,
        (Some((last, before)), Some((end_last, end_before))) => {
            before == end_before && last.checked_add(1) == Some(*end_last)
        }
        _ => false,
    }
}

impl PrefixFilter {
    /// The filter that contains every prefix.
    pub(in crate::replica) const FULL: Self = Self([u64::MAX; LENGTHS.len()]);

    #[inline]
    pub(in crate::replica) fn insert(&mut self, key: &[u8]) {
        for (word, length) in self.0.iter_mut().zip(LENGTHS) {
            *word |= key.get(..length).map_or(0, bit_of);
        }
    }

    /// Returns the filter of the prefixes that all keys of `range` have.
    pub(in crate::replica) fn shared_by(range: &KeyRange) -> Self {
        let is_shared = |prefix: &&[u8]| range.end.as_ref().is_some_and(|end| bounds(prefix, end));
        let prefix = |length| range.start.get(..length).filter(is_shared);
        Self(LENGTHS.map(|length| prefix(length).map_or(0, bit_of)))
    }

    /// Returns true if no inserted key has the prefixes of `shared`.
    pub(in crate::replica) fn excludes(&self, shared: &Self) -> bool {
        let mut words = self.0.iter().zip(shared.0);
        words.any(|(own, wanted)| wanted & !own != 0)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn excludes(keys: &[&[u8]], range: &KeyRange) -> bool {
        let mut filter = PrefixFilter::default();
        keys.iter().for_each(|key| filter.insert(key));
        filter.excludes(&PrefixFilter::shared_by(range))
    }

    #[test]
    fn keys_with_other_prefixes_are_excluded() {
        let keys: [&[u8]; 3] = [b"app/data/1", b"user/1", b"application/eu/orders/1"];
        for prefix in ["et", "etcd/", "app/config/", "application/us/orders/"] {
            assert!(
                excludes(&keys, &KeyRange::prefix(prefix.into())),
                "{prefix}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_key_of_the_range_is_never_excluded(
            common in vec(any::<u8>(), 0..18),
            tails in prop::array::uniform3(vec(prop::sample::select(&[0_u8, 1, 2, 254, 255]), 0..3)),
        ) {
            for length in 0..=common.len() {
                let mut keys = tails.clone().map(|tail| [&common[..length], &tail].concat());
                keys.sort();
                let [start, key, end] = keys.map(Bytes::from);
                let ends = [Some(end), KeyRange::prefix(start.clone()).end, None];
                for range in ends.map(|end| KeyRange { start: start.clone(), end }) {
                    for key in [&start, &key].into_iter().filter(|key| range.contains(key)) {
                        prop_assert!(!excludes(&[key], &range), "{:?} in {:?}", key, range);
                    }
                }
            }
        }
    }
}
