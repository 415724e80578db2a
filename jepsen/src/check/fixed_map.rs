//! The hash map of the checkers.
//!
//! The maps hold millions of short keys made of machine words, so the hash has to be fast. No
//! attacker chooses the keys, and the checkers use no randomness, so the seed is fixed. Verdicts
//! and step counts must not depend on the iteration order.

use std::collections::{HashMap, HashSet};

use foldhash::fast::FixedState;

/// A hash map with a fixed seed.
pub(super) type FixedMap<K, V> = HashMap<K, V, FixedState>;

/// A hash set with a fixed seed.
pub(super) type FixedSet<T> = HashSet<T, FixedState>;
