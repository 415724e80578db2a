//! Shard merges (rules J): the *left* shard takes over the rows of its *right* neighbor where they
//! lie, on each of their common members. See `docs/internals/merges.md`.
//!
//! | module | purpose |
//! |---|---|
//! | `right` | the seal, and the offer of the rows (J2, J3, J7) |
//! | `left` | the merge record, and the take-over (J4 to J6) |
//! | `retired` | the right replica after it has given its rows away (J8) |
//! | `handlers` | applies the decisions of `right` and `left` to the replica |
//! | `host` | the node's part: it carries the requests between the two replicas |

mod handlers;
pub(super) mod host;
pub(super) mod left;
pub(super) mod retired;
pub(super) mod right;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, LogTime, Seq, ShardId};
use catena_proto::merge::{MergePlan, SealPosition};

use self::left::Left;
use self::right::Right;
use super::epoch::in_force::InForce;
use super::log::meta_writes::MetaWrites;
use super::mutant::ActiveMutant;
use super::split::parent::is_wider;
use super::{Mutant, Replica};

/// A replica's part in merges. A shard is on one side of one merge at a time.
#[derive(Clone, Debug, Default)]
pub(super) struct Merges {
    left: Left,
    right: Right,
    /// The result of [`Replica::is_paused_by_merge`], which every read needs.
    is_paused: bool,
}

/// A seal in the right replica's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seal {
    pub(crate) position: SealPosition,
    pub(crate) plan: MergePlan,
    /// The right shard's log time at its end.
    pub(crate) log_time: LogTime,
}

/// The right replica's statement that it has all records up to its seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    seal: Seal,
    /// True once the engine has the rows.
    is_applied: bool,
    /// True if the replica withholds a record before its seal (F1).
    has_withheld_writes: bool,
}

/// The last merge record that a replica has committed, as its metadata has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastMerge {
    /// The position of the merge record.
    pub(crate) at: Seq,
    /// The epoch in which it was logged. Every shard that is split off later has a higher one.
    pub(crate) epoch: Epoch,
    /// The shard that was taken over.
    pub(crate) right: ShardId,
    /// That shard's first key, at which the data range ended before.
    pub(crate) start: Bytes,
    /// True once a start no longer needs the right replica.
    pub(crate) is_flushed: bool,
}

/// An event of a merge.
#[derive(Clone, Debug)]
pub enum MergeInput {
    /// For the right replica: the cluster config's plan to merge it, if there is one.
    Plan(Option<MergePlan>),
    /// For the right head: the response to [`MergeRequest::CheckLeft`].
    LeftIsReady,
    /// For the left replica: the config of [`MergeRequest::Adopt`].
    Adopt(ChainConfig),
    /// For the left replica: see [`MergeRequest::Offer`].
    Offer(ShardId, Option<Offer>),
    /// For the right replica: see [`MergeRequest::Take`].
    Take(Taken),
    /// For the right replica: see [`MergeRequest::Disclose`].
    Disclose,
}

/// A request to the other replica of a merge, on the same node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeRequest {
    /// The right head asks whether the left one could complete this plan.
    CheckLeft(MergePlan),
    /// The seal is committed, so the left chain continues with this config (J3).
    Adopt(ChainConfig),
    /// The right replica makes, updates or withdraws its offer to this left shard.
    Offer(ShardId, Option<Offer>),
    /// The left replica reports its progress in taking over the rows of this right shard.
    Take(ShardId, Taken),
    /// The left replica has enough copies of the rows that it took from this right shard (F3).
    Disclose(ShardId),
}

/// The progress of a take-over, as the right replica needs to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Taken {
    /// The left log has the merge record, which proves that the seal is committed.
    Logged,
    /// The rows belong to the left replica. The right one still applies the rest of its log.
    Committed,
    /// The engine has flushed the merge, so the left replica no longer needs the right one.
    Finished,
}

impl MergeInput {
    /// Returns true if the input leads to a config that no node has reported to restored masters.
    /// A node that has made its report must not act on it.
    pub(crate) const fn needs_unfenced_node(&self) -> bool {
        matches!(self, Self::LeftIsReady | Self::Adopt(_))
    }
}

impl Merges {
    /// Forgets the records after `after`.
    pub(super) fn truncate(&mut self, after: Seq) {
        self.left.truncate(after);
        self.right.truncate(after);
    }

    /// Brings [`Replica::is_paused_by_merge`] up to date.
    #[inline]
    pub(super) fn update_pause(
        &mut self,
        config: &InForce,
        meta: &MetaWrites,
        mutant: ActiveMutant,
    ) {
        let both = config.chain().zip(meta.newest());
        // J5: the merged config comes into force before the right shard's rows are taken over, and
        // a read would find those keys missing or outdated. The pause begins while that config is
        // being persisted, because each member would have to sync later writes before its handshake.
        let lacks_keys = both.is_some_and(|(chain, meta)| {
            is_wider(&chain.range.end, &meta.data_end) || meta.lacks_keys()
        });
        let is_sealed = self.right.seal.is_some() && !mutant.is(Mutant::SealedMemberServes);
        let is_waiting = lacks_keys && !mutant.is(Mutant::UndoneSplitIgnored);
        self.is_paused = is_sealed || is_waiting || self.left.awaits_engine();
    }
}

impl Replica {
    /// Returns true if a merge keeps the replica from serving: it has a seal in its log (J2), or
    /// its config has keys whose rows it has not taken over (J5).
    #[inline]
    pub(crate) const fn is_paused_by_merge(&self) -> bool {
        self.merges.is_paused
    }

    /// Returns true if the replica has a part in a merge that it has not finished.
    pub(crate) fn is_merging(&self) -> bool {
        self.seal().is_some() || self.is_taking_over()
    }

    /// Returns the position of a seal or a merge record that has not been acted on.
    pub(in crate::replica) fn pending_merge_record(&self) -> Option<Seq> {
        let seal = self.seal().map(|seal| seal.position.seq);
        seal.or(self.merges.left.uncommitted_at())
    }

    /// Returns a description of the merge that the replica waits for, if there is one.
    pub(super) fn why_merging(&self) -> Option<String> {
        match self.seal() {
            Some(seal) => Some(format!(
                "sealed: shard {} is taking over its keys (rule J2)",
                seal.plan.left()
            )),
            None => (self.is_paused_by_merge() && self.is_taking_over())
                .then(|| "taking over the keys of a merged shard (rule J5)".to_owned()),
        }
    }
}
