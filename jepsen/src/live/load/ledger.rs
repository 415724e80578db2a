//! The expected versions of the keys of finished segments, checked at the end of the run.
//!
//! A segment ends by reading each of its keys, as part of its history. No client writes them
//! afterwards, so only a delayed write with an unknown outcome may change them.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::ids::Seq;

use crate::check::operation::DisplayBytes;

/// Maximum number of keys tracked, about 100 MiB. The oldest segment's keys are evicted first.
const KEYS_MAX: usize = 1_000_000;

/// The final version of each key of the finished segments.
#[derive(Debug, Default)]
pub struct Ledger {
    expected: BTreeMap<Bytes, FinalState>,
    evicted: u64,
}

/// The state of a key at the end of its segment.
#[derive(Clone, Copy, Debug)]
struct FinalState {
    segment: u64,
    /// The key's version at its final read; `None` if the key did not exist.
    version: Option<Seq>,
    /// True if no write with an unknown outcome can still change the key.
    is_certain: bool,
}

impl Ledger {
    /// Records the final state of a key.
    pub(super) fn add(&mut self, segment: u64, key: Bytes, version: Option<Seq>, is_certain: bool) {
        let expected = FinalState {
            segment,
            version,
            is_certain,
        };
        self.expected.insert(key, expected);
        if self.expected.len() > KEYS_MAX {
            let oldest = self
                .expected
                .values()
                .map(|expected| expected.segment)
                .min();
            let before = self.expected.len();
            self.expected
                .retain(|_, expected| Some(expected.segment) != oldest);
            self.evicted += (before - self.expected.len()) as u64;
        }
    }

    /// Returns the number of keys tracked.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.expected.len()
    }

    /// Returns the number of keys evicted to bound memory.
    #[must_use]
    pub const fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Compares the versions in `found` with the ledger, and returns a message for each key that
    /// was lost or changed unexpectedly.
    #[must_use]
    pub fn violations(&self, found: &BTreeMap<Bytes, Seq>) -> Vec<String> {
        let violation = |(key, expected): (&Bytes, &FinalState)| {
            let now = found.get(key).copied();
            let is_right = if expected.is_certain {
                now == expected.version
            } else {
                now.is_none() || now >= expected.version
            };
            let describe = |version: Option<Seq>| {
                version.map_or_else(
                    || "absent".to_owned(),
                    |version| format!("at version {version}"),
                )
            };
            (!is_right).then(|| {
                let (was, is) = (describe(expected.version), describe(now));
                format!(
                    "{} was {was} and is now {is}, although no client has written it since",
                    DisplayBytes(key)
                )
            })
        };
        self.expected.iter().filter_map(violation).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_changed_and_resurrected_keys_are_violations() {
        let seq = |n| Some(Seq::new(n));
        let mut ledger = Ledger::default();
        for (key, version, is_certain) in [
            ("kept", seq(5), true),
            ("gone", None, true),
            ("late", seq(7), false),
        ] {
            ledger.add(1, key.into(), version, is_certain);
        }
        let good = [("kept", 5), ("late", 9)];
        let found = |pairs: &[(&'static str, u64)]| -> BTreeMap<Bytes, Seq> {
            let pair =
                |(key, version): &(&'static str, u64)| (Bytes::from(*key), Seq::new(*version));
            pairs.iter().map(pair).collect()
        };
        assert!(ledger.violations(&found(&good)).is_empty());
        for bad in [
            vec![("late", 9)],
            vec![("kept", 6), ("late", 9)],
            vec![("kept", 5), ("late", 6)],
            vec![("kept", 5), ("late", 9), ("gone", 3)],
        ] {
            assert_eq!(ledger.violations(&found(&bad)).len(), 1, "{bad:?}");
        }
    }
}
