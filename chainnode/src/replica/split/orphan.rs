//! Splits that restored masters have lost, because only absent nodes knew of them (rule P9).
//!
//! The masters then give the parent its old range back, in an epoch above all of the child's. The
//! child's replica is an *orphan*: it stops for good, unless the masters list its shard again, and
//! keeps any rows until another replica needs their keys. A parent that has begun the split cannot
//! serve the entire range, and leaves its chain's history.
//!
//! A merge makes orphans in the same way, of the right shard's replicas (J3). Those that have the
//! seal give their rows to the left replica.

use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, Seq};

use super::parent::is_wider;
use crate::replica::condition::Ownership;
use crate::replica::epoch::in_force::InForce;
use crate::replica::log::meta::Descent;
use crate::replica::{Event, Meta, Mutant, Outputs, Replica, StateProgress};

impl Meta {
    /// Returns true if the config has keys that the replica has given up.
    pub(in crate::replica) fn lacks_keys(&self) -> bool {
        is_wider(&self.chain.range.end, &self.data_end)
    }
}

impl Replica {
    /// Returns the epoch of the config that has superseded this shard, if one has.
    pub(crate) const fn orphaned_in(&self) -> Option<Epoch> {
        self.ancestry.orphaned_in()
    }

    /// Returns the newest config, unless another shard has superseded it.
    pub(super) fn current_config(&self) -> Option<&ChainConfig> {
        self.newest_config()
            .filter(|_| !self.ownership().has_ended())
    }

    /// Returns the keys of an orphan that still has data.
    pub(in crate::replica) fn orphaned_rows(&self) -> Option<KeyRange> {
        match self.ownership() {
            Ownership::Orphan => self.data_range(),
            Ownership::Owner | Ownership::Placeholder => None,
            Ownership::Sealed | Ownership::TakingOver => None,
            Ownership::Void | Ownership::Merged | Ownership::Retired => None,
        }
    }

    /// Returns the keys that a wipe of this replica is for. An orphan's config may include keys
    /// that it has handed over (P8).
    pub(crate) fn keys_to_wipe(&self) -> Option<KeyRange> {
        if self.ownership().has_ended() {
            self.data_range()
        } else {
            Some(self.chain().or(self.newest_config())?.range.clone())
        }
    }

    /// Stops the replica, because a config of `epoch` has its keys.
    pub(in crate::replica) fn on_orphan(&mut self, epoch: Epoch, out: &mut Outputs) {
        if self.ownership().has_ended() || self.has_mutant(Mutant::OrphanStays) {
            return;
        }
        self.ancestry.orphan(epoch);
        // P9: without a config in force the replica has no role, so it serves and logs nothing. Its
        // data stays, because a recovery may still need it.
        self.config = InForce::none(self.id.shard);
        self.links.stop();
        self.sync.leave();
        self.sync.set_barrier(None);
        self.rounds.end_lease();
        self.announcements.stop();
        self.waiters.interrupt(&mut out.replies);
        out.events.push(Event::Orphaned);
    }

    /// Notes that an orphan has rows among this replica's keys. A crash can bring back an orphan
    /// that was deleted before this replica began. If this one is still empty, it becomes a
    /// placeholder, so that it builds on none of those rows, and their deletion does not wait for
    /// it.
    pub(in crate::replica) fn on_covered(&mut self, out: &mut Outputs) {
        self.ancestry.set_covered(true);
        let is_new = |meta: &Meta| meta.has_chain_history() && meta.synced_for.is_none();
        if self.meta.newest().is_some_and(is_new)
            && self.log.last() == Seq::ZERO
            && *self.state.progress() == StateProgress::default()
        {
            self.meta
                .change(out, |meta| meta.set_descent(Descent::AwaitsFork));
        }
    }

    /// Invalidates log and state if `meta`'s config undoes a split or a merge that they have begun,
    /// or shows a merge that they have missed (J6).
    pub(in crate::replica) fn diverge_if_range_undone(&self, meta: &mut Meta) {
        let is_undone = self.lacks_rows(meta) || self.first_undone(meta).is_some();
        if is_undone
            && !matches!(
                meta.descent(),
                Descent::Deleted | Descent::AwaitsFork | Descent::Merged
            )
            && !self.has_mutant(Mutant::UndoneSplitIgnored)
        {
            meta.set_descent(Descent::Diverged);
        }
    }

    /// Returns the position of the first split or merge record that `meta`'s config undoes.
    pub(in crate::replica) fn first_undone(&self, meta: &Meta) -> Option<Seq> {
        let split = self.splits.first_logged_in(&meta.chain.range);
        split.into_iter().chain(self.undone_merge(meta)).min()
    }
}
