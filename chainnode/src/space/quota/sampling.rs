//! The rule that selects the rows from which the size of a prefix is estimated.
//!
//! A row is selected by the hash of its key, with a probability proportional to its size. A sample
//! therefore knows what an overwrite or a deletion removes, and nothing has to be read.

use std::collections::HashMap;
use std::sync::Arc;

use foldhash::fast::FixedState;
use smallvec::SmallVec;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The unit of the engine's durable sample, which has all keys of any coarser one.
pub(crate) const DURABLE_UNIT_BYTES: u64 = 256 << 10;
/// The byte that the durable sample hashes before a row's key.
pub(crate) const HASHED_PREFIX: u8 = 1;
/// The keys in a sample at the size for which its unit was chosen: a standard error of 1.6 %.
const KEYS_MIN: u64 = 4096;

/// The bytes that each selected row stands for, by the hash of its key.
pub(crate) type Weights = HashMap<u64, u64, FixedState>;

/// The bytes for which a sample holds one key on average; a power of two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Unit(u64);

impl Unit {
    pub(crate) fn for_size(bytes: u64) -> Self {
        Self(1 << (bytes / KEYS_MIN).clamp(1, 1 << 32).ilog2())
    }

    /// Returns the least size for which this unit is chosen.
    pub(crate) const fn tuned_bytes_min(self) -> u64 {
        self.0 * KEYS_MIN
    }

    pub(crate) const fn bytes(self) -> u64 {
        self.0
    }

    /// Returns the size of a row of this weight, or 0 if the row stands for others too.
    pub(crate) const fn exact_bytes(self, weight: u64) -> u64 {
        if weight > self.0 { weight } else { 0 }
    }

    /// Returns a row's term in [`Reading::squares`].
    pub(crate) const fn square(self, weight: u64) -> u64 {
        self.exact_bytes(weight).pow(2)
    }

    /// Returns the bytes that a row stands for, or 0 if it is not selected.
    pub(crate) fn weight(self, hash: u64, row_bytes: u64) -> u64 {
        // The low bits select as the durable sample does, and the high bits thin that out.
        let is_selected = hash & (self.0.min(DURABLE_UNIT_BYTES) - 1) < row_bytes
            && (hash >> 32) & (self.0 - 1) < row_bytes.max(DURABLE_UNIT_BYTES);
        if is_selected {
            row_bytes.max(self.0)
        } else {
            0
        }
    }
}

/// The hash function of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hashing {
    /// That of the durable sample, which is the same on all nodes.
    Public,
    /// One with a random seed, so that no client can choose keys that avoid the sample.
    Secret(u64),
}

impl Hashing {
    pub(crate) fn of(self, key: &[u8]) -> u64 {
        match self {
            Self::Public => hash_of(key),
            Self::Secret(seed) => xxh3_64_with_seed(key, seed),
        }
    }
}

pub(crate) fn hash_of(key: &[u8]) -> u64 {
    let mut hashed = SmallVec::<u8, 256>::from([HASHED_PREFIX]);
    hashed.extend_from_slice_copy(key);
    xxh3_64(&hashed)
}

/// The size of a key range in the engine, and the sample of its prefix at that time.
#[derive(Clone, Debug)]
pub struct Reading {
    pub(crate) bytes: u64,
    /// The sum of the squared sizes of the rows that count exactly.
    pub(crate) squares: u64,
    /// True if the size may be off by more than the documented error.
    pub(crate) is_rough: bool,
    /// True if some of the range is known only from the durable sample, where a small row has the
    /// weight of a large one.
    pub(crate) has_unread_rows: bool,
    pub(crate) unit: Unit,
    pub(crate) hashing: Hashing,
    pub(crate) weights: Arc<Weights>,
}

impl Reading {
    pub(super) fn weight(&self, hash: u64) -> u64 {
        self.weights.get(&hash).copied().unwrap_or(0)
    }
}
