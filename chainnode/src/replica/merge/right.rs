//! The right shard's part of a merge: the seal (rule J2), the merged config (J3), and a seal that
//! has become void (J7).
//!
//! The replica never applies its seal. The seal thus stays in the log, where each start finds it,
//! and a truncation is all that it takes to undo it.

use std::time::Duration;

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::internal::merge::{MergePlan, SealPosition};
use catena_proto::level::Level;
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::{MergeRequest, Offer, Seal, Taken};
use crate::replica::{Apply, Event, Handover, Mutant, Outputs, Recovered, Replica};

/// Time for which the head refuses new prepares while it waits for its open transactions. Those
/// that take longer depend on a blocked shard, which must not stop this one.
const DRAIN_MAX: Duration = Duration::from_millis(300);
/// Time for which the head serves transactions again after a drain has failed.
const DRAIN_PAUSE: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Right {
    /// The plan in the cluster config.
    plan: Option<MergePlan>,
    /// The start of the head's latest wait for its open transactions.
    drained_at: Option<Mono>,
    is_draining: bool,
    pub(super) seal: Option<Seal>,
    /// The epoch in which this head has last asked the left replica to adopt the merged config.
    adopted_in: Epoch,
    /// The offer that the left replica knows.
    pub(super) offer: Option<Offer>,
    /// True once the engine has been asked not to delay the last records.
    is_expedited: bool,
    /// The progress of the left replica, once it has a merge record.
    pub(super) taken: Option<Taken>,
    /// A config that lists the shard again, and has to wait until the take-over is finished.
    pub(super) relisted: Option<ChainConfig>,
}

impl Right {
    pub(super) fn truncate(&mut self, after: Seq) {
        if self
            .seal
            .take_if(|seal| seal.position.seq > after)
            .is_some()
        {
            self.is_expedited = false;
            self.taken.take_if(|taken| *taken == Taken::Logged);
        }
    }
}

/// Returns the seal in `group`, if it has one.
pub(super) fn seal_in(group: &Group, shard: ShardId, recovered: Epoch) -> Option<Seal> {
    Some(Seal {
        plan: group.seal()?,
        log_time: group.views().next()?.header.at,
        position: SealPosition {
            shard,
            recovered,
            seq: group.last,
            origin: group.origin,
        },
    })
}

impl Recovered {
    /// Returns the offer that the replica will most likely make. The left replica starts first, and
    /// must know that its rows are not lost. A wrong guess is corrected like any other change.
    pub(in crate::replica) fn expected_offer(&self) -> Option<Offer> {
        let chain = &self
            .meta
            .as_ref()
            .filter(|meta| meta.has_chain_history())?
            .chain;
        let seal = seal_in(self.groups.last()?, chain.shard, chain.recovered)?;
        let is_applied = false;
        (!seal.plan.is_void_in(chain)).then_some(Offer { seal, is_applied })
    }
}

impl Replica {
    /// Returns the seal at the end of the log, if there is one.
    pub(crate) const fn seal(&self) -> Option<&Seal> {
        self.merges.right.seal.as_ref()
    }

    /// Returns true if the head refuses new prepares, so that it can log the seal.
    #[inline]
    pub(in crate::replica) const fn is_draining(&self) -> bool {
        self.merges.right.is_draining
    }

    pub(super) fn push_seal(&mut self, group: &Group) {
        let recovered = self
            .newest_config()
            .map_or(Epoch::ZERO, |chain| chain.recovered);
        if let Some(seal) = seal_in(group, self.id.shard, recovered) {
            self.merges.right.seal = Some(seal);
        }
    }

    pub(super) fn on_plan(&mut self, now: Mono, plan: Option<MergePlan>, out: &mut Outputs) {
        if self.merges.right.plan != plan {
            let right = &mut self.merges.right;
            (right.plan, right.drained_at, right.is_draining) = (plan, None, false);
            self.poll_merge(now, out);
        }
    }

    /// Returns the plan, if only open transactions could keep this head from logging the seal now.
    fn sealable_plan(&self) -> Option<&MergePlan> {
        let plan = self.merges.right.plan.as_ref()?;
        // J2: only in the plan's epoch. Once the chain is in sync in a later one without a seal,
        // the masters know that none can come, and may cancel the plan (J7).
        let is_current = self.newest_config().is_some_and(|chain| {
            chain.epoch == plan.right_epoch && chain.range == plan.right_range()
        });
        let is_ready = is_current
            && self.epoch() == plan.right_epoch
            && self.level() >= Level::RELEASE_0_5
            && self.is_stable_head();
        is_ready.then_some(plan)
    }

    /// Returns true for a head that serves, and has no unfinished split or merge.
    pub(super) fn is_stable_head(&self) -> bool {
        self.head_refusal().is_none()
            && self.acknowledgeable().is_some()
            && self.is_past_splits()
            && !self.is_merging()
    }

    /// Repeats the head's requests to the left replica, which may have been refused. Runs once per
    /// lease round.
    pub(in crate::replica) fn poll_merge(&mut self, now: Mono, out: &mut Outputs) {
        // J3: the node may have dropped the request, as under a restore fence, so it is made again.
        self.merges.right.adopted_in = Epoch::ZERO;
        let is_due = |at: Mono| now.since(at) >= DRAIN_MAX + DRAIN_PAUSE;
        if self.merges.right.drained_at.is_none_or(is_due)
            && let Some(plan) = self.sealable_plan()
        {
            out.handovers
                .push(MergeRequest::CheckLeft(plan.clone()).into());
        }
    }

    pub(super) fn on_left_ready(&mut self, now: Mono) {
        (self.merges.right.drained_at, self.merges.right.is_draining) = (Some(now), true);
    }

    /// Runs the next steps of the right side of a merge.
    #[inline]
    pub(in crate::replica) fn advance_seal(&mut self, now: Mono, out: &mut Outputs) {
        if self.is_draining() {
            self.try_to_seal(now, out);
        }
        if self.seal().is_some() || self.merges.right.offer.is_some() {
            self.advance_sealed(out);
        }
    }

    /// J2: logs the seal once no transaction is open.
    fn try_to_seal(&mut self, now: Mono, out: &mut Outputs) {
        let is_in_time = self
            .merges
            .right
            .drained_at
            .is_some_and(|at| now.since(at) < DRAIN_MAX);
        let plan = match self.sealable_plan() {
            Some(plan) if is_in_time => plan.clone(),
            _ => {
                self.merges.right.is_draining = false;
                return;
            }
        };
        // J2: no record follows the seal, so a prepare that is open now could never be resolved.
        if !self.drain_transactions(now, out) && !self.has_mutant(Mutant::SealIgnoresLocks) {
            return;
        }
        self.merges.right.is_draining = false;
        let at = self.clock.tick(now);
        let mut batch = self.begin_batch(at);
        self.push_seal(batch.change_range(|builder| builder.seal(&plan, at)));
        self.append_batch(batch, out);
        self.update_pause();
        // Its waiting requests are refused, and go to the left shard.
        self.end_term(now, out);
        out.events.push(Event::Sealed { at: self.last() });
    }

    fn advance_sealed(&mut self, out: &mut Outputs) {
        // The left log has the merge record, which proves that the seal is committed. This
        // replica's own chain has stopped, and will not report that.
        if self.merges.right.taken.is_some() && self.seal().is_some() {
            self.positions.commit_to(self.log.durable());
        }
        let offer = self.current_offer();
        if offer != self.merges.right.offer {
            let old = std::mem::replace(&mut self.merges.right.offer, offer.clone());
            let left = offer
                .as_ref()
                .or(old.as_ref())
                .map(|offer| offer.seal.plan.left());
            out.handovers
                .extend(left.map(|left| MergeRequest::Offer(left, offer).into()));
        }
        if let Some(merged) = self.merged_config() {
            self.merges.right.adopted_in = self.epoch();
            out.handovers.push(MergeRequest::Adopt(merged).into());
        }
    }

    /// Returns the offer that the log and the state allow now.
    fn current_offer(&self) -> Option<Offer> {
        let (seal, meta) = self.seal().zip(self.meta.newest())?;
        let has_rows = meta.has_chain_history()
            && meta.data_end == seal.plan.merged.range.end
            && self.state.is_complete()
            && self.has_consistent_state()
            && !self.is_fenced();
        let is_applied = !self.ancestry.is_forking() && self.applied().next() >= seal.position.seq;
        (has_rows && !self.is_void_under(&meta.chain)).then(|| Offer {
            seal: seal.clone(),
            is_applied,
        })
    }

    /// J3: returns the left chain's next config, if this head has committed the seal and has not
    /// passed that on yet. Being in sync proves that every member of this epoch has the seal.
    fn merged_config(&self) -> Option<ChainConfig> {
        let (seal, chain) = self.seal().zip(self.chain())?;
        let is_committed = self.acknowledgeable() >= Some(seal.position.seq)
            || self.has_mutant(Mutant::MergeBeforeSealCommits);
        let is_due = self.is_head()
            && self.merges.right.adopted_in != chain.epoch
            && self.newest_config() == Some(chain);
        (is_committed && is_due).then(|| seal.plan.merged_under(chain))?
    }

    /// Returns the last position that may be applied.
    #[inline]
    pub(in crate::replica) fn before_seal(&self, last: Seq) -> Seq {
        self.seal()
            .map_or(last, |seal| last.min(seal.position.seq.prev()))
    }

    /// Asks the engine not to delay the last records, because both shards wait for them.
    #[inline]
    pub(in crate::replica) fn expedite_last_records(&mut self, out: &mut Outputs) {
        let is_sent = |seal: &Seal| self.positions.applying().next() == seal.position.seq;
        if self.seal().is_some_and(is_sent)
            && !std::mem::replace(&mut self.merges.right.is_expedited, true)
        {
            out.apply.push(Apply::Hurry);
        }
    }

    fn is_void_under(&self, chain: &ChainConfig) -> bool {
        self.seal().is_some_and(|seal| seal.plan.is_void_in(chain))
            && !self.has_mutant(Mutant::VoidSealKept)
    }

    /// J7: removes a seal that the config in force has made void. Every member does the same before
    /// it opens a link in that epoch, so their logs still agree.
    pub(in crate::replica) fn drop_void_seal(&mut self, out: &mut Outputs) {
        if self.chain().is_some_and(|chain| self.is_void_under(chain)) && !self.is_merged() {
            self.drop_merge_records(out);
        }
    }
}

impl From<MergeRequest> for Handover {
    fn from(request: MergeRequest) -> Self {
        Self::Merge(Box::new(request))
    }
}
