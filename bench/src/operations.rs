//! Chooses each operation of a workload and its key. Deterministic for a given seed, except that
//! the keys that may be read depend on when inserts complete.

use std::time::Duration;

use catena_proto::rng::{Rng, mix};

use crate::inserts::Inserts;
use crate::keys::{Distribution, Keys};
use crate::workload::Workload;
use crate::zipf::Zipf;

/// The number of rows of a scan in [`Workload::Scan`], and the most in [`Workload::YcsbE`].
const SCAN_ROWS: u64 = 100;
/// The number of ranks that YCSB's scrambled Zipfian distribution hashes onto the keys, however
/// many keys there are.
const YCSB_RANKS: u64 = 10_000_000_000;
/// The time for which [`Workload::Moving`] stays in one part of the keys, in seconds.
const MOVES_EVERY_S: u64 = 20;

/// One operation, with the index of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read(u64),
    Update(u64),
    /// A write of a new key, whose outcome must be passed to [`Inserts::end`].
    Insert(u64),
    Scan {
        from: u64,
        rows: u64,
    },
    /// A read and then an unconditional write, as in YCSB.
    ReadModifyWrite(u64),
    /// Like [`Self::Insert`], for a key with a TTL.
    InsertExpiring(u64),
    /// A batch that also increments the key that all workers share.
    UpdateAndCount(u64),
    /// An update whose index is passed to [`moved`] first.
    UpdateMoving(u64),
}

/// Maps the index of one of `count` keys into the tenth that [`Workload::Moving`] writes at this time.
pub(crate) fn moved(index: u64, count: u64, elapsed: Duration) -> u64 {
    let width = count.div_ceil(10);
    (elapsed.as_secs() / MOVES_EVERY_S * width + index % width) % count
}

#[derive(Clone, Copy, Debug)]
enum Popularity {
    /// Uniform over this many keys.
    Uniform(u64),
    /// Ranks hashed onto `keys` keys. Without the hash, all popular keys would be in one shard.
    Scrambled { ranks: Zipf, keys: u64 },
    /// Ranks counted back from the newest readable key.
    Latest(Zipf),
}

/// The sequence of operations of one worker.
#[derive(Debug)]
pub(crate) struct Operations {
    workload: Workload,
    popularity: Popularity,
    rng: Rng,
}

impl Operations {
    pub(crate) fn new(workload: Workload, keys: &Keys, seed: u64) -> Self {
        let count = keys.count();
        let popularity = match keys.distribution() {
            Distribution::Uniform => Popularity::Uniform(count),
            Distribution::Latest => Popularity::Latest(Zipf::new(count)),
            Distribution::Zipf => Popularity::Scrambled {
                ranks: Zipf::new(if workload.is_ycsb() {
                    YCSB_RANKS
                } else {
                    count
                }),
                // A modulus that grew with the inserts would change which keys are popular. YCSB
                // reserves this tenth for a run of as many operations as it has records.
                keys: count + if workload.inserts() { count / 10 } else { 0 },
            },
        };
        Self {
            workload,
            popularity,
            rng: Rng::new(seed),
        }
    }

    /// Returns the next operation.
    pub(crate) fn next(&mut self, inserts: &Inserts) -> Operation {
        let key = self.key(inserts.readable());
        let rng = &mut self.rng;
        match self.workload {
            Workload::Put => Operation::Update(key),
            Workload::Expiring => Operation::InsertExpiring(inserts.begin()),
            Workload::Orders => Operation::UpdateAndCount(key),
            Workload::Moving => Operation::UpdateMoving(key),
            Workload::Get | Workload::YcsbC => Operation::Read(key),
            Workload::Mix | Workload::YcsbA | Workload::YcsbF if rng.one_in(2) => {
                Operation::Read(key)
            }
            Workload::Mix | Workload::YcsbA => Operation::Update(key),
            Workload::YcsbF => Operation::ReadModifyWrite(key),
            Workload::YcsbB if rng.one_in(20) => Operation::Update(key),
            Workload::YcsbD | Workload::YcsbE if rng.one_in(20) => {
                Operation::Insert(inserts.begin())
            }
            Workload::YcsbB | Workload::YcsbD => Operation::Read(key),
            Workload::YcsbE => Operation::Scan {
                from: key,
                rows: 1 + rng.below(SCAN_ROWS),
            },
            Workload::Scan => Operation::Scan {
                from: key,
                rows: SCAN_ROWS,
            },
        }
    }

    /// Returns the index of a random key below `readable`.
    fn key(&mut self, readable: u64) -> u64 {
        match &mut self.popularity {
            Popularity::Uniform(count) => self.rng.below(*count),
            Popularity::Scrambled { ranks, keys } => loop {
                let index = mix(ranks.rank(&mut self.rng)) % *keys;
                if index < readable {
                    return index;
                }
            },
            Popularity::Latest(ranks) => {
                if ranks.count() != readable {
                    *ranks = Zipf::new(readable);
                }
                readable - 1 - ranks.rank(&mut self.rng)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    const KEYS: u64 = 10_000;
    const DRAWS: usize = 40_000;

    /// Draws operations of `workload` while `inserted` inserts are acknowledged, and no later one.
    fn draw(
        workload: Workload,
        distribution: Option<Distribution>,
        inserted: u64,
    ) -> Vec<Operation> {
        let inserts = Inserts::after(KEYS);
        let mut operations =
            Operations::new(workload, &workload.keys(KEYS, false, distribution), 7);
        (0..inserted).for_each(|_| inserts.end(inserts.begin(), true));
        (0..DRAWS).map(|_| operations.next(&inserts)).collect()
    }

    /// Returns the keys at which reads and scans start, with their shares, the most popular first.
    fn popularity(operations: &[Operation]) -> Vec<(u64, f64)> {
        let mut counts = BTreeMap::<u64, f64>::new();
        for operation in operations {
            if let Operation::Read(key) | Operation::Scan { from: key, .. } = operation {
                *counts.entry(*key).or_default() += 1.0;
            }
        }
        let total: f64 = counts.values().sum();
        let mut shares = Vec::from_iter(counts.into_iter().map(|(key, n)| (key, n / total)));
        shares.sort_by(|a, b| b.1.total_cmp(&a.1));
        shares
    }

    #[test]
    fn a_moving_load_passes_through_all_keys_and_starts_again() {
        let bounds = |seconds| {
            let keys = (0..100).map(|index| moved(index, 100, Duration::from_secs(seconds)));
            (keys.clone().min(), keys.max())
        };
        let expected = [(0, 9), (10, 19), (90, 99), (0, 9)].map(|(a, b)| (Some(a), Some(b)));
        assert_eq!([19, 20, 199, 200].map(bounds), expected);
    }

    #[test]
    fn each_workload_has_its_mix() {
        // Percent of reads, updates, inserts, scans and read-modify-writes.
        for (workload, expected) in [
            (Workload::Put, [0, 100, 0, 0, 0]),
            (Workload::Get, [100, 0, 0, 0, 0]),
            (Workload::Mix, [50, 50, 0, 0, 0]),
            (Workload::Scan, [0, 0, 0, 100, 0]),
            (Workload::YcsbA, [50, 50, 0, 0, 0]),
            (Workload::YcsbB, [95, 5, 0, 0, 0]),
            (Workload::YcsbC, [100, 0, 0, 0, 0]),
            (Workload::YcsbD, [95, 0, 5, 0, 0]),
            (Workload::YcsbE, [0, 0, 5, 95, 0]),
            (Workload::YcsbF, [50, 0, 0, 0, 50]),
        ] {
            let mut counts = [0_usize; 5];
            for operation in draw(workload, None, 0) {
                counts[match operation {
                    Operation::Read(_) => 0,
                    Operation::Update(_)
                    | Operation::UpdateAndCount(_)
                    | Operation::UpdateMoving(_) => 1,
                    Operation::Insert(_) | Operation::InsertExpiring(_) => 2,
                    Operation::Scan { .. } => 3,
                    Operation::ReadModifyWrite(_) => 4,
                }] += 1;
            }
            let is_close = |(count, percent): (&usize, usize)| {
                count.abs_diff(percent * DRAWS / 100) <= percent.min(100 - percent) * DRAWS / 1_000
            };
            assert!(
                counts.iter().zip(expected).all(is_close),
                "{workload:?}: {counts:?}"
            );
        }
    }

    #[test]
    fn scans_of_workload_e_have_1_to_100_rows() {
        let lengths = draw(Workload::YcsbE, None, 0)
            .into_iter()
            .filter_map(|operation| match operation {
                Operation::Scan { rows, .. } => Some(rows),
                _ => None,
            });
        assert_eq!(BTreeSet::from_iter(lengths), BTreeSet::from_iter(1..=100));
    }

    #[test]
    fn the_hottest_key_has_the_share_of_its_distribution() {
        // One divided by the total weight of ten billion ranks, and of 10,000.
        for (workload, distribution, expected) in [
            (Workload::YcsbC, None, 0.0378),
            (Workload::Get, Some(Distribution::Zipf), 0.0978),
            (Workload::YcsbC, Some(Distribution::Uniform), 0.0),
            (Workload::Get, None, 0.0),
        ] {
            let shares = popularity(&draw(workload, distribution, 0));
            assert!(
                (shares[0].1 - expected).abs() < 0.004,
                "{workload:?}: {:?}",
                shares[0]
            );
            assert!(
                shares[0].0.abs_diff(shares[1].0) > 1,
                "{workload:?} is not scrambled"
            );
        }
    }

    #[test]
    fn workload_d_prefers_the_latest_acknowledged_keys() {
        let shares = popularity(&draw(Workload::YcsbD, None, 500));
        let hottest = Vec::from_iter(shares[..3].iter().map(|(key, _)| KEYS + 500 - key));
        assert_eq!(hottest, [1, 2, 3]);
        assert!(shares.iter().any(|(key, _)| *key < 500));
    }

    #[test]
    fn inserted_keys_are_read_only_once_acknowledged() {
        for workload in [Workload::YcsbD, Workload::YcsbE] {
            let shares = popularity(&draw(workload, None, 500));
            let highest = shares.iter().map(|(key, _)| *key).max();
            assert!(
                highest.is_some_and(|key| (KEYS..KEYS + 500).contains(&key)),
                "{workload:?}"
            );
        }
    }

    #[test]
    fn the_same_seed_draws_the_same_operations() {
        let keys = Keys::new(1_000, true, Distribution::Zipf);
        let drawn = |seed| {
            let mut operations = Operations::new(Workload::Mix, &keys, seed);
            [(); 50].map(|()| operations.next(&Inserts::after(1_000)))
        };
        assert_eq!(drawn(1), drawn(1));
        assert_ne!(drawn(1), drawn(2));
    }
}
