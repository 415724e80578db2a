//! Key names and values of the load generator. Deterministic for a given seed.

use bytes::Bytes;
use catena_proto::rng::{Rng, mix};

/// The prefix of all keys that are not spread.
pub(crate) const PREFIX: &[u8] = b"bench/";
/// The prefix of YCSB's keys, within [`PREFIX`].
const HASHED_PREFIX: &[u8] = b"bench/user";

/// The popularity distribution of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// A few keys are hot (Zipfian with YCSB's constant, 0.99)
    Zipf,
    /// The newest keys are hot. Only YCSB's workload D has it, so it is not a flag's value
    #[value(skip)]
    Latest,
}

impl Distribution {
    /// Returns the name in the result.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Zipf => "zipf",
            Self::Latest => "latest",
        }
    }
}

/// The form of a key's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Naming {
    /// `bench/` and the key's number.
    Ordered,
    /// `bench/user` and a hash of the number.
    Hashed,
    /// Only the hash.
    Spread,
}

/// A key space and its popularity distribution.
#[derive(Clone, Debug)]
pub struct Keys {
    first: u64,
    count: u64,
    /// The number of key numbers that are skipped between the preloaded and the inserted keys.
    insert_offset: u64,
    prefix: &'static [u8],
    naming: Naming,
    distribution: Distribution,
}

impl Keys {
    /// Creates a space of `count` keys, at least one.
    ///
    /// Keys are named `bench/0000000000` and up. With `spread` they are the 16 hex digits of a
    /// permutation of the key's number instead, so that equal hex ranges get equal shares.
    #[must_use]
    pub const fn new(count: u64, spread: bool, distribution: Distribution) -> Self {
        Self {
            first: 0,
            count,
            insert_offset: 0,
            prefix: b"",
            naming: if spread {
                Naming::Spread
            } else {
                Naming::Ordered
            },
            distribution,
        }
    }

    /// Names the keys by a hash of their number, as YCSB does, so that inserts land between the
    /// existing keys. Spread keys already have such names.
    pub(crate) fn hashed(mut self) -> Self {
        if self.naming == Naming::Ordered {
            self.naming = Naming::Hashed;
        }
        self
    }

    /// Puts `prefix` before every key.
    #[must_use]
    pub const fn under(mut self, prefix: &'static [u8]) -> Self {
        self.prefix = prefix;
        self
    }

    /// Skips `offset` numbers before the first inserted key, so that a second run on the same data
    /// inserts new keys.
    #[must_use]
    pub const fn inserting_after(mut self, offset: u64) -> Self {
        self.insert_offset = offset;
        self
    }

    /// Numbers the keys from `first` instead of 0.
    #[must_use]
    pub const fn starting_at(mut self, first: u64) -> Self {
        self.first = first;
        self
    }

    /// Returns the number of keys before any insert.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the popularity distribution.
    #[must_use]
    pub const fn distribution(&self) -> Distribution {
        self.distribution
    }

    /// Returns the key with this index. Inserted keys have the indexes from the count up.
    #[must_use]
    pub fn key(&self, index: u64) -> Bytes {
        let skipped = if index < self.count {
            0
        } else {
            self.insert_offset
        };
        let number = self.first + skipped + index;
        let mut buffer = [0u8; 16];
        let (stem, suffix) = match self.naming {
            Naming::Ordered => (PREFIX, digits(number, 10, &mut buffer[..10])),
            Naming::Hashed => (HASHED_PREFIX, digits(mix(number), 16, &mut buffer)),
            Naming::Spread => (&b""[..], digits(mix(number), 16, &mut buffer)),
        };
        [self.prefix, stem, suffix].concat().into()
    }
}

/// Fills `out` with the low digits of `number`, and returns it. `format!` would inflate the
/// measured client CPU time.
fn digits(mut number: u64, base: u64, out: &mut [u8]) -> &[u8] {
    for digit in out.iter_mut().rev() {
        *digit = b"0123456789abcdef"[usize::try_from(number % base).unwrap_or(0)];
        number /= base;
    }
    out
}

/// Returns an incompressible value of `size` bytes.
#[must_use]
pub fn random_value(size: usize, seed: u64) -> Bytes {
    let mut rng = Rng::new(mix(seed));
    let mut value = Vec::with_capacity(size + 8);
    while value.len() < size {
        value.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    value.truncate(size);
    Bytes::from(value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn spread_keys_are_all_different_and_fall_evenly_into_hex_ranges() {
        let keys = Keys::new(16_000, true, Distribution::Uniform);
        let all: BTreeSet<Bytes> = (0..keys.count()).map(|at| keys.key(at)).collect();
        assert_eq!(all.len(), 16_000);
        for digit in b"0123456789abcdef" {
            let share = all.iter().filter(|key| key[0] == *digit).count();
            assert!(
                (900..1100).contains(&share),
                "{share} of 1000 begin with {digit}"
            );
        }
    }

    #[test]
    fn plain_keys_sort_by_number() {
        let keys = Keys::new(200, false, Distribution::Uniform);
        assert!(keys.key(9) < keys.key(10) && keys.key(99) < keys.key(100));
    }

    #[test]
    fn names_have_the_documented_forms() {
        let keys = Keys::new(10, false, Distribution::Uniform);
        assert_eq!(keys.key(7), "bench/0000000007");
        assert_eq!(keys.clone().hashed().key(0), "bench/usere220a8397b1dcdaf");
        let spread = Keys::new(10, true, Distribution::Uniform);
        assert_eq!(spread.hashed().key(0), "e220a8397b1dcdaf");
        let moved = keys.under(b"p/").inserting_after(100);
        assert_eq!(
            [moved.key(9), moved.key(10)],
            ["p/bench/0000000009", "p/bench/0000000110"]
        );
    }

    #[test]
    fn values_have_the_requested_size() {
        for size in [0, 1, 100, 4096] {
            assert_eq!(random_value(size, 1).len(), size);
        }
    }
}
