//! Stamps: the versions that a head gives to missing keys (rule Q9).
//!
//! A deleted key leaves no row, so the condition "absent" also holds for a key that was created and
//! deleted again. A stamp lasts only until the next write of its key. It is in this head's memory
//! alone, and a condition on a stamp that the head does not know fails, so forgetting one is safe.

use std::collections::HashMap;
use std::hash::BuildHasher;

use catena_proto::batch::{Change, ChangeOp, Condition};
use catena_proto::ids::Seq;
use catena_proto::limits::LARGE_BATCH_OPS_MAX;
use catena_proto::op::Expect;
use catena_proto::rng::mix;
use catena_proto::turn::stamp_from;
use foldhash::quality::FixedState;

use crate::replica::mutant::{ActiveMutant, Mutant};

/// The number of other keys that can be stamped before a stamp is forgotten. It is enough for the
/// largest batch, and limits the table to about 2 MiB.
const GENERATION_MAX: usize = LARGE_BATCH_OPS_MAX;

/// The stamps of one tenure, by the hash of their key. Keys with the same hash share a stamp,
/// which a write of either ends.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Stamps {
    newer: HashMap<u64, Seq, FixedState>,
    /// The previous generation, which is dropped when `newer` is full.
    older: HashMap<u64, Seq, FixedState>,
    issued: u64,
    mutant: ActiveMutant,
}

impl Stamps {
    pub(in crate::replica) fn new(mutant: ActiveMutant) -> Self {
        Self {
            mutant,
            ..Self::default()
        }
    }

    /// Returns the stamp of `key`, which all its clients share. `salt` must differ between tenures.
    pub(in crate::replica) fn issue(&mut self, key: &[u8], salt: u64) -> Seq {
        let stamp = self.remove(key).unwrap_or_else(|| {
            self.issued += 1;
            stamp_from(mix(salt ^ mix(self.issued)))
        });
        if self.newer.len() >= GENERATION_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(hash(key), stamp);
        stamp
    }

    /// Returns true if `condition` names the current stamp of its key.
    pub(super) fn is_current(&self, condition: &Condition) -> bool {
        matches!(condition.expect, Expect::Version(stamp) if self.of(&condition.key) == Some(stamp))
    }

    pub(in crate::replica) fn of(&self, key: &[u8]) -> Option<Seq> {
        let key = hash(key);
        (self.newer.get(&key).or_else(|| self.older.get(&key))).copied()
    }

    #[inline]
    pub(in crate::replica) fn on_write(&mut self, key: &[u8]) {
        let has_stamps = !self.newer.is_empty() || !self.older.is_empty();
        if has_stamps && !self.mutant.is(Mutant::StampOutlastsWrite) {
            self.remove(key);
        }
    }

    /// Ends the stamps of the keys that a batch deletes. If such a key is missing, the batch logs
    /// no effect for it, but it may stand for a transaction that has created and deleted the key.
    pub(super) fn on_changes(&mut self, changes: &[Change]) {
        for change in changes
            .iter()
            .filter(|change| change.op == ChangeOp::Delete)
        {
            self.on_write(&change.key);
        }
    }

    fn remove(&mut self, key: &[u8]) -> Option<Seq> {
        let key = hash(key);
        self.newer.remove(&key).or_else(|| self.older.remove(&key))
    }
}

fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(stamps: &Stamps, key: &'static str, stamp: Seq) -> bool {
        let (key, expect) = (key.into(), Expect::Version(stamp));
        stamps.is_current(&Condition { key, expect })
    }

    #[test]
    fn a_stamp_outlasts_one_generation_unless_its_key_is_written() {
        let mut stamps = Stamps::default();
        let [idle, written, shared] =
            ["idle", "written", "shared"].map(|key| stamps.issue(key.as_bytes(), 0));
        let mut others = (0_u64..).map(u64::to_be_bytes);
        let mut fill = |stamps: &mut Stamps| {
            for key in others.by_ref().take(GENERATION_MAX) {
                stamps.issue(&key, 0);
            }
        };
        fill(&mut stamps);
        stamps.on_write(b"written");
        assert!(holds(&stamps, "idle", idle) && !holds(&stamps, "written", written));
        assert_ne!(stamps.issue(b"written", 0), written);
        assert_eq!(stamps.issue(b"shared", 0), shared);
        fill(&mut stamps);
        assert!(holds(&stamps, "shared", shared) && !holds(&stamps, "idle", idle));
    }
}
