//! The facts about this master that the elector decides on.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use catena_proto::ids::MasterId;
use catena_proto::time::Mono;

use crate::raft::timing::{SLOW_WRITE_FACTOR, Timing};
use crate::raft::types::{LogId, Vote};

/// This master's state at one instant. The vote and the log include writes in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Local {
    pub(crate) now: Mono,
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    pub(crate) voters: Voters,
    /// The time for which Raft has waited for its current write; zero if there is none.
    pub(crate) disk_wait: Duration,
    /// The start and end of the last completed fsync of the log.
    pub(crate) last_write: Option<Range<Mono>>,
}

impl Local {
    pub(super) const fn is_writing(&self) -> bool {
        !self.disk_wait.is_zero()
    }

    /// Returns the duration up to which a write, of any master, counts as slow and not as stalled.
    /// It grows with this master's own last write, if that is recent.
    pub(super) fn write_patience(&self, timing: Timing) -> Duration {
        let own = match &self.last_write {
            Some(write) if self.now.since(write.end) <= timing.write_memory() => {
                write.end.since(write.start)
            }
            _ => Duration::ZERO,
        };
        (own * SLOW_WRITE_FACTOR).clamp(timing.write_patience_min(), timing.write_timeout())
    }
}

/// The voting masters: one set, or two during a membership change.
#[derive(Clone, Debug, Default)]
pub(crate) struct Voters(pub(crate) Vec<BTreeSet<MasterId>>);

impl Voters {
    pub(super) fn all(&self) -> BTreeSet<MasterId> {
        self.0.iter().flatten().copied().collect()
    }

    pub(super) fn contains(&self, master: MasterId) -> bool {
        self.0.iter().any(|set| set.contains(&master))
    }

    /// Returns true if `me` and the other masters that `counts` are a majority of every set.
    pub(super) fn is_majority(&self, me: MasterId, counts: impl Fn(MasterId) -> bool) -> bool {
        let is_majority_of = |set: &BTreeSet<MasterId>| {
            let counted = set.iter().filter(|id| **id == me || counts(**id));
            counted.count() > set.len() / 2
        };
        !self.0.is_empty() && self.0.iter().all(is_majority_of)
    }
}
