//! The history that a replica's log and state belong to (rule M3).

use catena_proto::ids::Epoch;

use super::meta::Meta;

// `Meta::descends` stores the other states as epochs in which no chain was recovered. A release
// that does not know one of them therefore treats log and state as void, too.
const DELETED: Epoch = Epoch::new(u64::MAX);
const AWAITS_FORK: Epoch = Epoch::new(u64::MAX - 1);
const DIVERGED: Epoch = Epoch::new(u64::MAX - 2);
const MERGED: Epoch = Epoch::new(u64::MAX - 3);

/// The meaning of [`Meta::descends`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) enum Descent {
    /// Log and state continue the recovery of this epoch, or the chain's first history if it is
    /// zero. They are valid only while the chain names the same recovery.
    Recovery(Epoch),
    /// The replica was deleted (M5). It joins again by a state transfer, or starts empty if a
    /// recovery chooses it.
    Deleted,
    /// Its range may have held another replica's rows when it got its first config. It gets data
    /// by a fork (P4) or after a wipe.
    AwaitsFork,
    /// Its history is not its chain's (P7 to P9). It needs a state transfer, unless a recovery
    /// chooses it.
    Diverged,
    /// Its left neighbor has taken over its rows (J8). Only its log is left.
    Merged,
}

impl Descent {
    /// Returns the stored form.
    pub(in crate::replica) const fn encode(self) -> Epoch {
        match self {
            Self::Recovery(epoch) => epoch,
            Self::Deleted => DELETED,
            Self::AwaitsFork => AWAITS_FORK,
            Self::Diverged => DIVERGED,
            Self::Merged => MERGED,
        }
    }
}

impl Meta {
    pub(in crate::replica) const fn descent(&self) -> Descent {
        match self.descends {
            DELETED => Descent::Deleted,
            AWAITS_FORK => Descent::AwaitsFork,
            DIVERGED => Descent::Diverged,
            MERGED => Descent::Merged,
            epoch => Descent::Recovery(epoch),
        }
    }

    pub(in crate::replica) const fn set_descent(&mut self, descent: Descent) {
        self.descends = descent.encode();
    }

    /// Returns true from the record of a deletion until the replica receives new data.
    pub(crate) fn is_deleted(&self) -> bool {
        self.descent() == Descent::Deleted
    }

    /// Returns true if log and state belong to the history of the newest config.
    pub(in crate::replica) fn has_chain_history(&self) -> bool {
        self.descent() == Descent::Recovery(self.chain.recovered)
    }

    /// Declares log and state a part of the history of the newest config.
    pub(in crate::replica) const fn adopt_chain_history(&mut self) {
        self.set_descent(Descent::Recovery(self.chain.recovered));
    }
}
