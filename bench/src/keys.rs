//! Key names, key popularity and values of the load generator. Deterministic for a given seed.

use bytes::Bytes;
use catena_proto::rng::{Rng, mix};

/// The prefix of all keys that are not spread.
pub(crate) const PREFIX: &[u8] = b"bench/";

/// The popularity distribution of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// A few keys are hot (Zipfian with YCSB's constant, 0.99)
    Zipf,
}

/// A key space and its popularity distribution.
#[derive(Clone, Debug)]
pub struct Keys {
    first: u64,
    count: u64,
    spread: bool,
    zipf: Option<Zipf>,
}

impl Keys {
    /// Creates a space of `count` keys, at least one.
    ///
    /// Keys are named `bench/0000000000` and up. With `spread` they are the 16 hex digits of a
    /// permutation of the key's number instead, so that equal hex ranges get equal shares.
    #[must_use]
    pub fn new(count: u64, spread: bool, distribution: Distribution) -> Self {
        let zipf = (distribution == Distribution::Zipf).then(|| Zipf::new(count));
        Self {
            first: 0,
            count,
            spread,
            zipf,
        }
    }

    /// Numbers the keys from `first` instead of 0.
    #[must_use]
    pub const fn starting_at(mut self, first: u64) -> Self {
        self.first = first;
        self
    }

    /// Returns the number of keys.
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the key with this index.
    pub(crate) fn key(&self, index: u64) -> Bytes {
        let number = self.first + index;
        if self.spread {
            let mut key = [0u8; 16];
            digits(mix(number), 16, &mut key);
            Bytes::copy_from_slice(&key)
        } else {
            let mut key = *b"bench/0000000000";
            digits(number, 10, &mut key[PREFIX.len()..]);
            Bytes::copy_from_slice(&key)
        }
    }

    /// Returns the index of a random key.
    pub(crate) fn sample(&self, rng: &mut Rng) -> u64 {
        match &self.zipf {
            None => rng.below(self.count),
            // Scatter the popular keys, which would otherwise all be in the first shard.
            Some(zipf) => mix(zipf.rank(rng)) % self.count,
        }
    }
}

/// Fills `out` with the low digits of `number`. `format!` would inflate the measured client CPU
/// time.
fn digits(mut number: u64, base: u64, out: &mut [u8]) {
    for digit in out.iter_mut().rev() {
        *digit = b"0123456789abcdef"[usize::try_from(number % base).unwrap_or(0)];
        number /= base;
    }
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

/// Samples ranks from a Zipf distribution in constant time, as YCSB does, after Gray et al.,
/// "Quickly generating billion-record synthetic databases" (SIGMOD 1994).
#[derive(Clone, Debug)]
struct Zipf {
    count: f64,
    alpha: f64,
    eta: f64,
    zeta: f64,
}

impl Zipf {
    const THETA: f64 = 0.99;

    fn new(count: u64) -> Self {
        let zeta_of = |n: u64| (1..=n).map(|i| (i as f64).powf(-Self::THETA)).sum::<f64>();
        let zeta = zeta_of(count);
        let count = count as f64;
        Self {
            count,
            alpha: 1.0 / (1.0 - Self::THETA),
            eta: (1.0 - (2.0 / count).powf(1.0 - Self::THETA)) / (1.0 - zeta_of(2) / zeta),
            zeta,
        }
    }

    /// Returns a random rank; 0 is the most frequent.
    fn rank(&self, rng: &mut Rng) -> u64 {
        // Uniform in [0, 1), from the 53 bits that an `f64` holds exactly.
        let u = (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
        let scaled = u * self.zeta;
        if scaled < 1.0 || self.count < 2.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5f64.powf(Self::THETA) {
            return 1;
        }
        (self.count * (self.eta * u - self.eta + 1.0).powf(self.alpha)) as u64
    }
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
    fn zipf_prefers_few_keys_and_stays_in_bounds() {
        for count in [1, 2, 3, 1_000] {
            let zipf = Zipf::new(count);
            let mut rng = Rng::new(7);
            let ranks: Vec<u64> = (0..20_000).map(|_| zipf.rank(&mut rng)).collect();
            assert!(ranks.iter().all(|rank| *rank < count.max(2)), "{count}");
            if count == 1_000 {
                let first = ranks.iter().filter(|rank| **rank == 0).count() as f64 / 20_000.0;
                let expected = 1.0 / zipf.zeta;
                assert!(
                    (first / expected - 1.0).abs() < 0.1,
                    "{first} instead of {expected}"
                );
            }
        }
    }

    #[test]
    fn the_same_seed_draws_the_same_keys() {
        let keys = Keys::new(1_000, true, Distribution::Zipf);
        let drawn = |seed| {
            let mut rng = Rng::new(seed);
            (0..50).map(|_| keys.sample(&mut rng)).collect::<Vec<_>>()
        };
        assert_eq!(drawn(1), drawn(1));
        assert_ne!(drawn(1), drawn(2));
        assert!(drawn(3).iter().all(|at| *at < 1_000));
    }

    #[test]
    fn values_have_the_requested_size() {
        for size in [0, 1, 100, 4096] {
            assert_eq!(random_value(size, 1).len(), size);
        }
    }
}
