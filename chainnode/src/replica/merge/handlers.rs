//! A replica's handlers for merges. `left` and `right` decide, and this module applies their
//! results to the log, the engine and the rest of the replica.

use catena_proto::ids::{Epoch, ShardId};
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::left::TakeOver;
use super::{MergeInput, MergeRequest, Offer};
use crate::replica::advance::Applier;
use crate::replica::expiry::Expiry;
use crate::replica::log::meta::Descent;
use crate::replica::{Apply, Event, Meta, Mutant, Outputs, Replica};

impl Replica {
    pub(in crate::replica) fn on_merge(&mut self, now: Mono, input: MergeInput, out: &mut Outputs) {
        match input {
            MergeInput::Plan(plan) => {
                if self.merges.right.set_plan(plan) {
                    self.poll_merge(now, out);
                }
            }
            MergeInput::LeftIsReady => {
                let timeout = self.transactions.closing_timeout();
                self.merges.right.begin_drain(now, timeout);
            }
            MergeInput::Adopt(chain) => {
                self.on_config(now, chain.clone(), out);
                self.spread_merged_config(&chain, out);
            }
            MergeInput::Offer(right, offer) => self.on_offer(right, offer, out),
            MergeInput::Take(taken) => self.on_take(now, taken, out),
            // A later split may have given the shard its keys back, and its own chain then decides.
            MergeInput::Disclose if self.ownership().is_taken_over() => {
                self.meta.stop_withholding(out)
            }
            MergeInput::Disclose => {}
        }
    }

    /// Notes a group that is about to be appended to the log.
    #[inline]
    pub(in crate::replica) fn push_merge_records(&mut self, group: &Group) {
        self.merges
            .left
            .follow_clock(&mut self.clock, self.log.last());
        if group.changes_range() {
            if let Some(seal) = self.own_seal_in(group) {
                self.merges.right.seal = Some(seal);
            }
            self.push_merge_record(group);
        }
    }
}

/// The right side: the seal and the offer (J2, J3, J7).
impl Replica {
    /// Repeats the head's requests to the left replica, which may have been refused. Runs once per
    /// lease round.
    pub(in crate::replica) fn poll_merge(&mut self, now: Mono, out: &mut Outputs) {
        // J3: the node may have dropped the request, as under a restore fence, so it is made again.
        self.merges.right.adopted_in = Epoch::ZERO;
        if self.merges.right.may_drain(now)
            && let Some(plan) = self.sealable_plan()
        {
            out.handovers
                .push(MergeRequest::CheckLeft(plan.clone()).into());
        }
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
        let is_in_time = self.merges.right.is_drain_in_time(now);
        let plan = match self.sealable_plan() {
            Some(plan) if is_in_time => plan.clone(),
            // A drain refuses new prepares, so it must end as soon as it cannot lead to a seal.
            _ => return self.merges.right.end_drain(),
        };
        // J2: no record follows the seal, so a prepare that is open now could never be resolved.
        if !self.drain_transactions(now, out) && !self.has_mutant(Mutant::SealIgnoresLocks) {
            return;
        }
        self.merges.right.end_drain();
        let at = self.clock.tick(now);
        let mut batch = self.begin_batch(at);
        self.mutant
            .require(|| self.seal().is_none(), "J2: a log has one seal");
        self.merges.right.seal =
            self.own_seal_in(batch.change_range(|builder| builder.seal(&plan, at)));
        self.append_batch(batch, out);
        self.merges
            .update_pause(&self.config, &self.meta, self.mutant);
        // Its waiting requests are refused, and go to the left shard.
        self.end_tenure(now, out);
        out.events.push(Event::Sealed { at: self.last() });
    }

    fn advance_sealed(&mut self, out: &mut Outputs) {
        // The left log has the merge record, which proves that the seal is committed. This
        // replica's own chain has stopped, and will not report that.
        if self.merges.right.taken.is_some() && self.seal().is_some() {
            self.positions.commit_to(self.log.durable());
        }
        let offer = self.current_offer();
        self.merges.right.update_offer(offer, out);
        if let Some(merged) = self.merged_config() {
            self.merges.right.adopted_in = self.epoch();
            out.handovers.push(MergeRequest::Adopt(merged).into());
        }
    }

    /// J7: removes a seal that the config in force has made void. Every member does the same before
    /// it opens a link in that epoch, so their logs still agree.
    pub(in crate::replica) fn drop_void_seal(&mut self, out: &mut Outputs) {
        if self.chain().is_some_and(|chain| self.is_void_under(chain))
            && !self.ownership().is_taken_over()
        {
            self.drop_void_records(self.pending_merge_record(), out);
        }
    }
}

/// The left side: the merge record and the take-over (J4 to J6).
impl Replica {
    fn on_offer(&mut self, right: ShardId, offer: Option<Offer>, out: &mut Outputs) {
        let was_taking_over = self.is_taking_over();
        self.merges.left.set_offer(right, offer);
        if !was_taking_over {
            return;
        }
        let Some(meta) = self.meta.newest() else {
            return;
        };
        // J6: the offer that the take-over relied on is gone, so only a state transfer can bring
        // those rows.
        if self.lacks_rows(meta) || self.undone_merge(meta).is_some() {
            self.leave_history(out);
        }
    }

    /// J6: stops serving, and makes the next handshake a state transfer.
    pub(in crate::replica) fn leave_history(&mut self, out: &mut Outputs) {
        self.links.drop_all();
        self.state.invalidate();
        self.meta.change(out, |meta| {
            if !matches!(meta.descent(), Descent::Deleted | Descent::AwaitsFork) {
                meta.set_descent(Descent::Diverged);
            }
            meta.synced_for = None;
        });
        self.sync.revoke(&mut self.meta, out);
        self.waiters.interrupt(&mut out.replies);
        out.events.push(Event::MissedMerge);
    }

    fn push_merge_record(&mut self, group: &Group) {
        let Some(merge) = group.merge() else {
            return;
        };
        if self.has_mutant(Mutant::LearnerReplaysMerge) && self.role().is_none() {
            return;
        }
        // Both halves of a split have the sessions from before it, each with only its own results.
        if !self.has_mutant(Mutant::MergeKeepsSessions) {
            self.sessions.close_all(group.last);
        }
        self.merges.left.push(group, merge);
    }

    /// Continues the take-over that the metadata lists, at a start.
    pub(in crate::replica) fn resume_take_over(&mut self, out: &mut Outputs) {
        let Some(merge) = self.meta.newest().and_then(Meta::unflushed_merge) else {
            return;
        };
        let at = merge.at;
        if self.state.applied() >= at {
            self.merges.finish_take_over(&mut self.meta, out);
        } else if self.merges.left.resume(at, self.meta.last_no()) {
            // J5: the metadata lists a merge only after its commit.
            self.positions.commit_to(at);
        } else {
            self.abandon_take_over(out);
        }
    }

    /// Runs the next steps of the left side of a merge.
    #[inline]
    pub(in crate::replica) fn advance_take_over(&mut self, now: Mono, out: &mut Outputs) {
        if self.merges.left.has_record() {
            self.advance_merge_record(now, out);
        } else if let Some(seal) = self.seal_to_merge() {
            let at = self.clock.tick(now);
            let mut batch = self.begin_batch(at);
            self.push_merge_record(seal.add_merge_record(&mut batch, self.mutant));
            self.append_batch(batch, out);
            self.lease_waits
                .mark_paid(self.epoch(), &mut self.meta, out);
            self.advance_merge_record(now, out);
        }
    }

    /// J5: moves the merge record to its next stage, and reports that to the right replica.
    fn advance_merge_record(&mut self, now: Mono, out: &mut Outputs) {
        let (commit, left) = (self.commit(), &mut self.merges.left);
        match left.advance(&mut self.meta, &self.state, commit, out) {
            TakeOver::Blocked => return,
            TakeOver::Lost => return self.abandon_take_over(out),
            TakeOver::JustApplied { right, at } => {
                // A read of the engine from before the merge may lack the right replica's records.
                self.overlay.drop_to(at);
                self.merges
                    .left
                    .follow_clock(&mut self.clock, self.log.last());
                self.clock.restart(now);
                // The schedule knows none of the right shard's deadlines, and the clock may have
                // moved.
                self.expiry = Expiry::default();
                out.events.push(Event::Merged { right, at });
            }
            TakeOver::Running => {}
        }
        // J5: until the flush, a crash would leave the right shard's last records only in its log.
        let is_flushed =
            |at| self.positions.flushed() >= at || self.has_mutant(Mutant::RightLogDroppedEarly);
        if self.merges.left.applied_at().is_some_and(is_flushed) {
            self.merges.finish_take_over(&mut self.meta, out);
        } else {
            self.merges.left.report(out);
        }
        self.merges
            .update_pause(&self.config, &self.meta, self.mutant);
    }

    /// J6: deletes the rows of both shards, because corruption has ended a committed take-over.
    fn abandon_take_over(&mut self, out: &mut Outputs) {
        self.merges.release_right(&self.meta, out);
        self.leave_history(out);
        self.record_deletion(out);
    }
}

impl Applier<'_> {
    /// Sends the engine the records before a merge record, and that record once it may have it.
    /// Returns false if later records must wait. A take-over that the metadata lists is completed
    /// even if the state has become invalid, because the right replica has given its rows away.
    #[inline]
    pub(in crate::replica) fn apply_merge(&mut self, out: &mut Outputs) -> bool {
        let Some((group, merge)) = self.merges.left.unsent() else {
            return true;
        };
        // The log cannot be applied to an incomplete state, and no rows have changed hands yet.
        if self.merges.left.uncommitted_at().is_some() && !self.state.is_complete() {
            return false;
        }
        let last = self.positions.commit().min(group.last.prev());
        self.apply_up_to(last, Some(merge.range.start.clone()), out);
        if !self.merges.left.try_send(self.meta, self.mutant) {
            return false;
        }
        self.positions.on_sent(group.last);
        let range = self
            .meta
            .newest()
            .map_or(&merge.range, |meta| &meta.chain.range);
        out.apply.push(Apply::Merge {
            record: group,
            start: range.start.clone(),
            merge: Box::new(merge),
        });
        true
    }
}
