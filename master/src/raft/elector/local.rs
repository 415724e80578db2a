//! The facts about this master that the elector decides on.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use catena_proto::ids::{DiskId, MasterId};
use catena_proto::time::Mono;

use crate::raft::timing::{SLOW_WRITE_FACTOR, Timing};
use crate::raft::types::{LogId, MasterNode, Vote};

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
    /// Returns the voters in `members`, or none if `me` is a member with another data directory
    /// than `disk`. A master that has replaced its former self replays that one's membership from
    /// the log, and must not campaign with a vote that it has lost.
    pub(crate) fn seen_by(
        me: MasterId,
        disk: DiskId,
        members: &openraft::Membership<MasterId, MasterNode>,
    ) -> Self {
        match members.get_node(&me) {
            Some(node) if node.folder != disk => Self::default(),
            _ => Self(members.get_joint_config().clone()),
        }
    }

    pub(super) fn all(&self) -> BTreeSet<MasterId> {
        self.0.iter().flatten().copied().collect()
    }

    pub(crate) fn contains(&self, master: MasterId) -> bool {
        self.0.iter().any(|set| set.contains(&master))
    }

    /// Returns true if `me` and the other masters that `counts` are a majority of every set.
    pub(super) fn is_majority(&self, me: MasterId, counts: impl Fn(MasterId) -> bool) -> bool {
        let is_majority_of = |set: &BTreeSet<MasterId>| {
            let counted = set.iter().filter(|id| **id == me || counts(**id));
            counted.count() > set.len() / 2
        };
        // `all` holds for no sets, and a master without a membership would elect itself.
        !self.0.is_empty() && self.0.iter().all(is_majority_of)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_master_is_no_voter_in_the_membership_of_its_former_directory() {
        let (me, former) = (MasterId::new(1), MasterNode::default());
        let members = BTreeMap::from([(me, former.clone())]).into();
        let can_win = |disk| Voters::seen_by(me, disk, &members).is_majority(me, |_| true);
        assert!(can_win(former.folder));
        assert!(!can_win(DiskId::new(2)));
    }
}
