//! The positions that follow a replica's log: committed, sent to the engine, and flushed.

use catena_proto::ids::Seq;

/// Each position only rises, until a restart of all three, and none exceeds `commit`.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Positions {
    /// The commit point known to this replica. The local log is durable up to it.
    commit: Seq,
    /// The last position sent to the engine.
    applying: Seq,
    /// The position up to which a start does not need this log: the engine has flushed the records,
    /// or the parent's log has them.
    flushed: Seq,
}

impl Positions {
    /// Starts at a state that a start finds again.
    pub(in crate::replica) const fn flushed_at(at: Seq) -> Self {
        Self {
            commit: at,
            applying: at,
            flushed: at,
        }
    }

    /// Starts at the state of a transfer, whose rows are durable only after the next flush (M4).
    pub(in crate::replica) const fn unflushed_at(at: Seq) -> Self {
        Self {
            flushed: Seq::ZERO,
            ..Self::flushed_at(at)
        }
    }

    pub(in crate::replica) const fn commit(&self) -> Seq {
        self.commit
    }

    pub(in crate::replica) const fn applying(&self) -> Seq {
        self.applying
    }

    pub(in crate::replica) const fn flushed(&self) -> Seq {
        self.flushed
    }

    /// Raises the commit point to `seq`, if it is lower.
    pub(in crate::replica) fn commit_to(&mut self, seq: Seq) {
        self.commit = self.commit.max(seq);
    }

    /// Takes back the commit of records that were never applied, and that a recovery or a restore
    /// of the masters has made void (J7).
    pub(super) fn uncommit_after(&mut self, seq: Seq) {
        self.commit = self.commit.min(seq);
    }

    /// Records that the records up to `last` were sent to the engine.
    pub(in crate::replica) const fn on_sent(&mut self, last: Seq) {
        self.applying = last;
    }

    pub(in crate::replica) fn on_flushed(&mut self, seq: Seq) {
        self.flushed = self.flushed.max(seq);
    }
}
