//! Key names of the load generator. Deterministic for a given seed.

use bytes::Bytes;
use catena_proto::rng::mix;

use crate::values::Values;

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

/// A key space, with its popularity distribution and its values.
#[derive(Clone, Debug)]
pub struct Keys {
    first: u64,
    count: u64,
    /// The number of key numbers that are skipped between the preloaded and the inserted keys.
    insert_offset: u64,
    prefix: &'static [u8],
    naming: Naming,
    distribution: Distribution,
    values: Option<Values>,
    order: Order,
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
            values: None,
            order: Order::Ascending,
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

    /// Gives each key its own value.
    #[must_use]
    pub fn with_values(mut self, values: Values) -> Self {
        self.values = Some(values);
        self
    }

    /// Sets the order in which [`crate::preload`] writes the keys.
    #[must_use]
    pub const fn preloaded_in(mut self, order: Order) -> Self {
        self.order = order;
        self
    }

    /// Returns the value of a key, or `shared` if the keys have none of their own.
    pub(crate) fn value(&self, index: u64, shared: &Bytes) -> Bytes {
        (self.values.as_ref()).map_or_else(|| shared.clone(), |values| values.of(index))
    }

    /// Returns the index of the key that is preloaded at a position.
    pub(crate) const fn preloaded(&self, position: u64) -> u64 {
        self.order.index(position, self.count)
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

/// The order in which all keys are written before a load that reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Order {
    /// By ascending number, which is the cheapest for the storage engine
    Ascending,
    /// Scattered over all keys, as an application would write them
    Random,
}

impl Order {
    /// Returns the index of the key at a position among `count` keys.
    #[must_use]
    pub const fn index(self, position: u64, count: u64) -> u64 {
        /// A prime above every count, so that its multiples reach each index once.
        const STEP: u128 = 0x9e37_79b9_7f4a_7c55;
        match self {
            Self::Ascending => position,
            Self::Random => (position as u128 * STEP % count as u128) as u64,
        }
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
}
