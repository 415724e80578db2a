//! A node's part of a merge: it carries the requests between the left and the right replica, and at
//! a start gives each what the other's disk shows.

use std::collections::BTreeMap;

use catena_proto::ids::ShardId;

use super::{MergeInput, MergeRequest, Merges, Offer, Taken};
use crate::replica::log::descent::Descent;
use crate::replica::split::parent::is_before;
use crate::replica::{Host, Input, Recovered, StateProgress};

/// Handles a request of the replica of `shard`.
pub(in crate::replica) fn hand_over(
    host: &mut (impl Host + ?Sized),
    shard: ShardId,
    request: MergeRequest,
) {
    let (to, input) = match request {
        MergeRequest::CheckLeft(plan) => {
            if host.query_one(plan.left(), |left| left.can_take_over(&plan)) != Some(true) {
                return;
            }
            (shard, MergeInput::LeftIsReady)
        }
        MergeRequest::Adopt(chain) => {
            // J7: after a crash, the cluster config can be ahead of the replicas and void the seal.
            let listed = host.listed_chain(&chain.range.start);
            if listed.is_some_and(|listed| listed.epoch > chain.epoch) {
                return;
            }
            (chain.shard, MergeInput::Adopt(chain))
        }
        MergeRequest::Offer(left, offer) => (left, MergeInput::Offer(shard, offer)),
        MergeRequest::Take(right, taken) => (right, MergeInput::Take(taken)),
        MergeRequest::Disclose(right) => (right, MergeInput::Disclose),
    };
    if host.has_replica(to) {
        host.step_replica(to, input.into());
    }
}

impl From<MergeInput> for Input {
    fn from(input: MergeInput) -> Self {
        Self::Merge(Box::new(input))
    }
}

/// The merges that a node's disk shows, as one replica needs them at its start.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct MergesAtStart {
    /// The offers that the replica can expect.
    pub(in crate::replica) offers: Vec<Offer>,
    /// The offer that its left neighbor expects of it.
    promised: Option<Offer>,
    /// The progress of the take-over of its rows.
    pub(in crate::replica) taken: Option<Taken>,
}

impl MergesAtStart {
    /// Returns the merges of each replica that has a part in one.
    pub(in crate::replica) fn of(all: &BTreeMap<ShardId, Recovered>) -> BTreeMap<ShardId, Self> {
        let mut merges = BTreeMap::<ShardId, Self>::new();
        for (shard, found) in all {
            if let Some(offer) = found.expected_offer() {
                merges.entry(*shard).or_default().promised = Some(offer.clone());
                let left = offer.seal.plan.left();
                merges.entry(left).or_default().offers.push(offer);
            }
            if let Some((right, taken)) = found.taken_from(all) {
                merges.entry(right).or_default().taken = Some(taken);
            }
            // Corruption can take the mark of a replica that was retired long ago.
            let may_be_retired = found.damage.is_some() && found.state == StateProgress::default();
            if may_be_retired && all.values().any(|other| other.has_rows_of(found)) {
                let taken = &mut merges.entry(*shard).or_default().taken;
                taken.get_or_insert(Taken::Finished);
            }
        }
        merges
    }
}

impl Recovered {
    /// Returns the shard of the last merge, if its replica must leave its rows to this one.
    fn taken_from(&self, all: &BTreeMap<ShardId, Self>) -> Option<(ShardId, Taken)> {
        let meta = self.meta.as_ref()?;
        let merge = meta.merged.as_ref()?;
        let right = all.get(&merge.right).filter(|right| right.has_data())?;
        let is_pending = !merge.is_flushed && self.state.applied < merge.at;
        let taken = if is_pending {
            Taken::Committed
        } else {
            Taken::Finished
        };
        // A later split may have given the keys back to the same shard, in a later epoch. Until
        // then its replica is the merged one, even if this replica has ceded those keys.
        let is_merged = right.config()?.epoch < merge.epoch
            || is_before(right.first_key()?, meta.data_end.as_ref());
        is_merged.then_some((merge.right, taken))
    }

    /// Returns true if this replica has rows at the first key of `other`, which a merge has ended.
    fn has_rows_of(&self, other: &Self) -> bool {
        let (Some(own), Some(theirs)) = (&self.meta, &other.meta) else {
            return false;
        };
        let is_empty = matches!(own.descent(), Descent::AwaitsFork | Descent::Deleted);
        // The parent of a lost split (P9) looks the same, but is the older shard and has merged
        // none.
        let has_ended = own.merged.is_some() || own.chain.shard > theirs.chain.shard;
        has_ended
            && !(is_empty || own.is_retired())
            && own.chain.supersedes(&theirs.chain)
            && is_before(&theirs.chain.range.start, own.data_end.as_ref())
    }
}

impl Merges {
    /// Takes the offers that the node's sealed replicas are expected to make.
    pub(in crate::replica) fn expect_offers(&mut self, merges: &MergesAtStart) {
        self.right.offer.clone_from(&merges.promised);
        for offer in &merges.offers {
            self.left
                .set_offer(offer.seal.position.shard, Some(offer.clone()));
        }
    }
}
