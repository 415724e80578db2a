//! What keys of ended chapters must hold until the end of the run.
//!
//! A chapter ends with a read of each of its keys, which is part of its history. From then on nobody
//! writes them, so nothing but a late write of unknown outcome may change them.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::ids::Seq;

use crate::check::operation::DisplayBytes;

/// Most keys that are remembered: some 100 MiB. The oldest chapters' go first.
const KEYS_MAX: usize = 1_000_000;

/// See the module.
#[derive(Debug, Default)]
pub struct Ledger {
    held: BTreeMap<Bytes, Held>,
    evicted: u64,
}

/// What a key held when its chapter ended.
#[derive(Clone, Copy, Debug)]
struct Held {
    chapter: u64,
    /// `None`: there was no such key.
    version: Option<Seq>,
    /// No write of unknown outcome is left that could still change it.
    is_certain: bool,
}

impl Ledger {
    /// Remembers a key.
    pub(super) fn add(&mut self, chapter: u64, key: Bytes, version: Option<Seq>, is_certain: bool) {
        let held = Held {
            chapter,
            version,
            is_certain,
        };
        self.held.insert(key, held);
        if self.held.len() > KEYS_MAX {
            let oldest = self.held.values().map(|held| held.chapter).min();
            let before = self.held.len();
            self.held.retain(|_, held| Some(held.chapter) != oldest);
            self.evicted += (before - self.held.len()) as u64;
        }
    }

    /// How many keys it remembers.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.held.len()
    }

    /// How many it had to forget.
    #[must_use]
    pub const fn evicted(&self) -> u64 {
        self.evicted
    }

    /// What is wrong with the keys and versions found, in words.
    #[must_use]
    pub fn violations(&self, found: &BTreeMap<Bytes, Seq>) -> Vec<String> {
        let wrong = |(key, held): (&Bytes, &Held)| {
            let now = found.get(key).copied();
            let is_right = if held.is_certain {
                now == held.version
            } else {
                now.is_none() || now >= held.version
            };
            let words = |version: Option<Seq>| {
                version.map_or_else(
                    || "absent".to_owned(),
                    |version| format!("at version {version}"),
                )
            };
            (!is_right).then(|| {
                let (was, is) = (words(held.version), words(now));
                format!(
                    "{} was {was}, and is {is}, though nobody wrote it since",
                    DisplayBytes(key)
                )
            })
        };
        self.held.iter().filter_map(wrong).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_a_changed_and_a_risen_key_are_found() {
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
