//! A replica's dependence on the shard that it was split from (rules P4, P5, P9).

use catena_proto::ids::{Epoch, Seq};

use crate::replica::log::meta::Descent;
use crate::replica::log::meta_writes::MetaWrites;

#[derive(Clone, Debug)]
pub(in crate::replica) struct Ancestry {
    /// True until no other replica of this node may write this shard's rows. The replica must not
    /// wipe them meanwhile (P5).
    is_covered: bool,
    /// From a fork until the engine has applied it: the position that the engine had reached in the
    /// parent's log. The replica sends the engine nothing meanwhile (P4).
    parent_applied: Option<Seq>,
    /// The epoch of the config that has superseded this shard, if it is an orphan (P9).
    orphaned_in: Option<Epoch>,
}

impl Ancestry {
    pub(in crate::replica) const fn new(is_covered: bool, parent_applied: Option<Seq>) -> Self {
        Self {
            is_covered,
            parent_applied,
            orphaned_in: None,
        }
    }

    pub(in crate::replica) const fn is_covered(&self) -> bool {
        self.is_covered
    }

    pub(in crate::replica) const fn set_covered(&mut self, is_covered: bool) {
        self.is_covered = is_covered;
    }

    pub(in crate::replica) const fn parent_applied(&self) -> Option<Seq> {
        self.parent_applied
    }

    /// Returns true from a fork until the engine has applied it.
    pub(in crate::replica) const fn is_forking(&self) -> bool {
        self.parent_applied.is_some()
    }

    pub(super) const fn begin_fork(&mut self, parent_applied: Seq) {
        self.parent_applied = Some(parent_applied);
    }

    pub(in crate::replica) const fn finish_fork(&mut self) {
        self.parent_applied = None;
    }

    pub(in crate::replica) const fn orphaned_in(&self) -> Option<Epoch> {
        self.orphaned_in
    }

    /// Returns true if the replica has no data, and another local replica may still fork it.
    pub(in crate::replica) fn awaits_fork(&self, meta: &MetaWrites) -> bool {
        self.is_covered
            && meta
                .newest()
                .is_some_and(|meta| meta.descent() == Descent::AwaitsFork)
    }

    /// Returns true if a config of `epoch` is older than the one that made this an orphan.
    pub(in crate::replica) fn is_superseded(&self, epoch: Epoch) -> bool {
        self.orphaned_in.is_some_and(|newer| epoch < newer)
    }

    pub(super) const fn orphan(&mut self, epoch: Epoch) {
        assert!(self.orphaned_in.is_none(), "P9: a shard ends once");
        self.orphaned_in = Some(epoch);
    }

    /// Ends being an orphan, because the masters list the shard again. The replica that has
    /// superseded it may still write its keys.
    pub(in crate::replica) const fn relist(&mut self) {
        self.is_covered |= self.orphaned_in.take().is_some();
    }
}
