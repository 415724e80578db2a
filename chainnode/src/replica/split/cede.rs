//! Giving up keys without a fork (rule P5).
//!
//! A parent that was removed from its chain never reaches the split record. Its child on the same
//! node then needs a state transfer, which must wait until the parent can no longer write the
//! child's rows. So the parent *cedes* those keys: it narrows its data range durably.

use bytes::Bytes;
use catena_proto::ids::Epoch;

use super::parent::{Parent, is_before};
use crate::replica::{Event, Meta, Mutant, Outputs, Replica};

impl Parent<'_> {
    /// Gives up the keys from `start` on. Later records no longer change their rows.
    pub(super) fn cede(&mut self, start: &Bytes, out: &mut Outputs) {
        let Some(meta) = self.meta.newest() else {
            return;
        };
        let end = meta.data_end.clone();
        if !is_before(start, end.as_ref()) {
            return;
        }
        // M3: the chain's history starts with the data of the member that a recovery chooses, so
        // no other member could fork, and the masters could never remove this one.
        let is_chosen = self.id.chosen_in(&meta.chain).is_some();
        let period = if is_chosen && !self.mutant.is(Mutant::ChosenMemberUnsynced) {
            Epoch::ZERO
        } else {
            self.id.period_in(Some(&meta.chain))
        };
        self.meta.change(out, |meta| {
            meta.data_end = Some(start.clone());
            meta.ceded_for = period;
        });
        self.splits
            .on_ceded(end, self.positions.applying(), self.meta.last_no());
        // An unfinished state transfer starts again, which wipes the rows that were given up.
        if self.state.is_partial() {
            self.state.invalidate();
        }
        out.events.push(Event::Ceded);
    }

    /// Gives up the keys beyond the range of the newest config.
    pub(in crate::replica) fn cede_to_config(&mut self, out: &mut Outputs) {
        let meta = self.meta.newest();
        if let Some(end) = meta.and_then(|meta| meta.chain.range.end.clone()) {
            self.cede(&end, out);
        }
    }
}

impl Replica {
    /// Returns true if a claim of the keys from `start` on succeeds. A member or learner keeps its
    /// keys, because it will reach the split record, which saves the child a state transfer.
    pub(super) fn must_cede(&self, meta: &Meta, start: &Bytes, is_forced: bool) -> bool {
        let is_member = meta.chain.member(self.id.node, self.id.disk).is_some();
        // F5: a staged copy shows that the log does not lead to the split record.
        let will_fork = (is_member || self.links.is_learner()) && !self.staging.has_complete();
        // Intact metadata with the wider range proves that there was no fork.
        let may_have_forked = is_forced && meta.synced_for.is_none();
        may_have_forked
            || self.ownership().has_ended()
            || !(will_fork || meta.chain.range.contains(start))
    }

    /// P5: returns true if this member has ceded keys. It goes on serving the rest, but must not
    /// count as synced at the masters: they could remove every member that can still fork.
    pub(crate) fn has_ceded_as_member(&self) -> bool {
        let both = self.meta.newest().zip(self.membership());
        both.is_some_and(|(meta, member)| meta.ceded_for == member.joined_epoch)
    }

    /// Returns true if no split record can still commit for keys outside the data range. A replica
    /// that has ceded them, or started without them, has not seen that record; only the head then
    /// knows that it is not missing.
    pub(in crate::replica) fn is_past_split_records(&self) -> bool {
        let has_forked = self
            .meta
            .newest()
            .is_some_and(|meta| !meta.forks.is_empty());
        let is_solo = self.chain().is_some_and(|chain| chain.members.len() == 1);
        if self.has_ceded_as_member() && !is_solo {
            return false;
        }
        has_forked || (self.is_head() && !self.splits.has_logged())
    }
}
