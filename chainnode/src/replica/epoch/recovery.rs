//! The conditions of an operator's recovery (rule M3): which replica it chooses, and whether that
//! replica's data is usable.

use catena_proto::config::{ChainConfig, Member};
use catena_proto::ids::{Epoch, Seq};

use crate::replica::log::meta::Descent;
use crate::replica::{Identity, Replica};

impl Identity {
    /// Returns this replica's entry if `chain` is a recovery that chooses it (M3).
    pub(in crate::replica) fn chosen_in(&self, chain: &ChainConfig) -> Option<Member> {
        let is_own = |member: &Member| member.node == self.node && member.disk == self.disk;
        chain.recovered_member().copied().filter(is_own)
    }

    /// Returns the start of this replica's membership period in `chain`; zero for a non-member.
    pub(in crate::replica) fn period_in(&self, chain: Option<&ChainConfig>) -> Epoch {
        let member = chain.and_then(|chain| chain.member(self.node, self.disk));
        member.map_or(Epoch::ZERO, |member| member.joined_epoch)
    }
}

impl Replica {
    /// Returns true if the recovery in force has chosen this replica, but not accepted its state.
    pub(in crate::replica) fn awaits_recovered_state(&self) -> bool {
        self.meta.newest().is_some_and(|meta| {
            !meta.has_chain_history()
                && meta.chain.epoch == self.epoch()
                && self.id.chosen_in(&meta.chain).is_some()
        })
    }

    /// Returns true if the replica has a consistent state of all keys in its config.
    pub(in crate::replica) fn has_complete_state(&self) -> bool {
        self.has_consistent_state() && self.meta.newest().is_none_or(|meta| !self.lacks_rows(meta))
    }

    /// Returns true if log and state are a consistent copy of some history, however old or short.
    pub(crate) fn has_consistent_state(&self) -> bool {
        let state = self.state.progress();
        let lacks_origin = state.applied > Seq::ZERO && state.applied_origin.is_none();
        // A transferred state is complete once the log has reached its newest row.
        !self.deletion.has_begun()
            && self
                .meta
                .newest()
                .is_none_or(|meta| !matches!(meta.descent(), Descent::AwaitsFork | Descent::Merged))
            && state.scan.is_none()
            && state.merge_until <= self.log.last()
            && !(self.state.is_invalid() && lacks_origin)
    }
}
