//! The left shard's part of a merge: the merge record (rule J4), the take-over of the right
//! replica's rows (J5), and leaving the chain's history without them (J6).
//!
//! The left replica has a config with more keys than its data range, as after a lost split (P9). It
//! tells the two apart by the right replica's offer.

use std::collections::BTreeMap;

use catena_proto::ids::{LogTime, Seq, ShardId};
use catena_proto::internal::merge::{MergePlan, MergeRecord};
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::{MergeRequest, Offer, PastMerge, Seal, Taken};
use crate::replica::expiry::Expiry;
use crate::replica::log::descent::Descent;
use crate::replica::{Apply, Event, Meta, MetaNo, Mutant, Outputs, Recovered, Replica};

/// The largest difference between the two clocks, in milliseconds, that a merge bridges by taking
/// the earlier one. That delays the other side's expiry by as much, but the engine needs no record
/// of a shift.
const CLOCK_GAP_MS_MAX: u64 = 1_000;

#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Left {
    /// The offers of this node's sealed replicas, by their shards.
    offers: BTreeMap<ShardId, Offer>,
    /// The merge record in the log, until the engine has flushed it.
    record: Option<Logged>,
}

#[derive(Clone, Debug)]
struct Logged {
    group: Group,
    merge: MergeRecord,
    stage: Stage,
    /// The progress that the right replica knows.
    reported: Option<Taken>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The record may still be truncated.
    Logged,
    /// The record is committed. The engine may have it once this metadata write is durable: a start
    /// that found the merged state without it would have two owners of the rows.
    Recorded(MetaNo),
    /// The engine has been sent the merge record.
    Sent,
    /// The replica serves both ranges.
    Applied,
}

impl Left {
    pub(super) fn truncate(&mut self, after: Seq) {
        self.record.take_if(|record| record.group.last > after);
    }

    /// Returns true if the log has a merge record that the engine has not applied.
    #[inline]
    pub(super) fn awaits_engine(&self) -> bool {
        self.record
            .as_ref()
            .is_some_and(|record| record.stage != Stage::Applied)
    }

    fn uncommitted(&self) -> Option<&Logged> {
        self.record
            .as_ref()
            .filter(|record| record.stage == Stage::Logged)
    }

    pub(super) fn uncommitted_at(&self) -> Option<Seq> {
        self.uncommitted().map(|record| record.group.last)
    }

    /// Sets or removes the offer of the shard `right`.
    pub(super) fn set_offer(&mut self, right: ShardId, offer: Option<Offer>) {
        match offer {
            Some(offer) => self.offers.insert(right, offer),
            None => self.offers.remove(&right),
        };
    }

    fn offer_for(&self, merge: &MergeRecord) -> Option<&Offer> {
        let offer = self.offers.get(&merge.seal.shard);
        offer.filter(|offer| offer.seal.position == merge.seal)
    }
}

impl Meta {
    /// Returns the merge whose rows a start must take over again, if the engine lacks it.
    pub(in crate::replica) fn unflushed_merge(&self) -> Option<&PastMerge> {
        self.merged.as_ref().filter(|merge| !merge.is_flushed)
    }
}

impl Recovered {
    /// Returns true if the engine has lost a merge that it had flushed. No log has the right
    /// shard's rows any more, so the state cannot be rebuilt.
    pub(in crate::replica) fn has_lost_merge(&self) -> bool {
        let merge = self.meta.as_ref().and_then(|meta| meta.merged.as_ref());
        merge.is_some_and(|merge| merge.is_flushed && merge.at > self.state.applied)
    }
}

impl Replica {
    /// Returns the last merge in the replica's own log, if there is one.
    pub(crate) fn last_merge(&self) -> Option<&PastMerge> {
        self.meta.newest()?.merged.as_ref()
    }

    /// Returns true from the merged config until the engine has flushed the merge record.
    pub(crate) fn is_taking_over(&self) -> bool {
        self.merges.left.record.is_some()
            || self
                .meta
                .newest()
                .is_some_and(|meta| self.usable_offer(meta).is_some())
    }

    /// Returns true from the commit of a merge record until the engine has flushed it. Both
    /// replicas must keep their logs meanwhile.
    pub(in crate::replica) fn has_unflushed_merge(&self) -> bool {
        self.meta.newest().and_then(Meta::unflushed_merge).is_some()
    }

    /// J5: returns how much of the log up to `durable` this member lets its chain commit. A split
    /// waits until the engine has flushed an earlier merge: the child may be the right replica of
    /// that merge, which needs its log until then.
    #[inline]
    pub(in crate::replica) fn committable(&self, durable: Seq) -> Seq {
        let record = self.merges.left.record.as_ref();
        let split = record.and_then(|record| self.splits.first_logged_after(record.group.last));
        split.map_or(durable, |at| durable.min(at.prev()))
    }

    /// Returns true if `meta`'s config has keys whose rows no replica of this node can bring.
    pub(in crate::replica) fn lacks_rows(&self, meta: &Meta) -> bool {
        meta.lacks_keys() && self.usable_offer(meta).is_none()
    }

    /// Returns the offer of the keys that `meta`'s config has beyond the data range. Only a member
    /// from before the merge is sure to have the seal that was committed (J3).
    fn usable_offer(&self, meta: &Meta) -> Option<&Offer> {
        let mut offers = self.merges.left.offers.values();
        let offer = offers.find(|offer| Some(&offer.seal.plan.start) == meta.data_end.as_ref())?;
        let (chain, merged) = (&meta.chain, &offer.seal.plan.merged);
        let logged = self.merges.left.uncommitted();
        let fits = meta.lacks_keys()
            && chain.epoch >= merged.epoch
            && chain.range == merged.range
            && chain
                .member(self.id.node, self.id.disk)
                .is_some_and(|member| merged.members.contains(member))
            && logged.is_none_or(|record| record.merge.seal == offer.seal.position);
        fits.then_some(offer)
    }

    /// Returns the position of a merge record that this replica cannot complete under `meta`.
    pub(in crate::replica) fn undone_merge(&self, meta: &Meta) -> Option<Seq> {
        let at = self.merges.left.uncommitted_at()?;
        self.usable_offer(meta).is_none().then_some(at)
    }

    /// J2: returns true if this head could take over the keys as soon as they are sealed.
    pub(in crate::replica) fn can_take_over(&self, plan: &MergePlan) -> bool {
        let fits = self.newest_config().is_some_and(|chain| {
            chain.range.end.as_ref() == Some(&plan.start)
                && chain.members == plan.merged.members
                && chain.epoch < plan.merged.epoch
        });
        // T10: after a split, this shard may still have a copy of a prepare that the right one has
        // resolved. With the keys back, it would apply those effects a second time.
        fits && self.is_stable_head() && !self.transactions.table.has_records_from(&plan.start)
    }

    pub(super) fn on_offer(&mut self, right: ShardId, offer: Option<Offer>, out: &mut Outputs) {
        let was_taking_over = self.is_taking_over();
        self.merges.left.set_offer(right, offer);
        if !was_taking_over {
            return;
        }
        let Some(meta) = self.meta.newest() else {
            return;
        };
        if self.lacks_rows(meta) || self.undone_merge(meta).is_some() {
            self.leave_history(out);
        }
    }

    /// J6: returns true if the replica can continue its state with a group from its upstream peer.
    /// It cannot pass a merge that it has had no part in, or a split that a merge has undone.
    #[inline]
    pub(in crate::replica) fn can_follow(&self, group: &Group) -> bool {
        let Some(meta) = group.changes_range().then(|| self.meta.newest()).flatten() else {
            return true;
        };
        if self.has_mutant(Mutant::LearnerReplaysMerge) && self.role().is_none() {
            return true;
        }
        match (group.split(), group.merge()) {
            (Some(child), _) => {
                !meta.chain.range.contains(&child.range.start)
                    || self.has_mutant(Mutant::UndoneSplitIgnored)
            }
            (_, Some(merge)) => {
                let offer = self.usable_offer(meta);
                self.merges.left.record.is_none()
                    && offer.is_some_and(|offer| offer.seal.position == merge.seal)
            }
            (None, None) => true,
        }
    }

    /// J6: stops serving, and makes the next handshake a state transfer.
    pub(in crate::replica) fn leave_history(&mut self, out: &mut Outputs) {
        self.up = None;
        self.down.clear();
        self.state.invalidate();
        self.meta.change(out, |meta| {
            if !matches!(meta.descent(), Descent::Deleted | Descent::AwaitsFork) {
                meta.set_descent(Descent::Diverged);
            }
            meta.synced_for = None;
        });
        self.lose_sync(out);
        self.interrupt_waiters(out);
        out.events.push(Event::MissedMerge);
    }

    pub(super) fn push_merge_record(&mut self, group: &Group) {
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
        self.merges.left.record.get_or_insert(Logged {
            group: group.clone(),
            merge,
            stage: Stage::Logged,
            reported: None,
        });
    }

    /// Switches to the merge record's clock if the log ends with that record. A further record or
    /// the take-over shows that it is committed; until then a new head may need the old clock.
    #[inline]
    pub(super) fn follow_merged_clock(&mut self) {
        if let Some(record) = &self.merges.left.record
            && record.group.last == self.log.last()
        {
            self.clock.set(record.merge.log_time);
        }
    }

    /// Continues the take-over that the metadata lists, at a start.
    pub(in crate::replica) fn resume_take_over(&mut self, out: &mut Outputs) {
        let Some(at) = self
            .meta
            .newest()
            .and_then(Meta::unflushed_merge)
            .map(|merge| merge.at)
        else {
            return;
        };
        let written = self.meta.last_no();
        match &mut self.merges.left.record {
            _ if self.state.applied() >= at => self.finish_take_over(out),
            Some(record) if record.group.last == at => {
                record.stage = Stage::Recorded(written);
                self.positions.commit_to(at);
            }
            _ => self.abandon_take_over(out),
        }
    }

    /// Runs the next steps of the left side of a merge.
    #[inline]
    pub(in crate::replica) fn advance_take_over(&mut self, now: Mono, out: &mut Outputs) {
        if self.merges.left.record.is_some() {
            self.advance_merge_record(now, out);
        } else if let Some(seal) = self.seal_to_merge() {
            self.append_merge_record(now, &seal, out);
            self.advance_merge_record(now, out);
        }
    }

    /// Returns the seal for which this head must log the merge record now, if there is one.
    #[inline]
    fn seal_to_merge(&self) -> Option<Seal> {
        if !self.is_paused_by_merge() || self.log_refusal().is_some() {
            return None;
        }
        let meta = self
            .meta
            .newest()
            .filter(|meta| meta.chain.epoch == self.epoch())?;
        let offer = self.usable_offer(meta)?;
        self.state.is_complete().then(|| offer.seal.clone())
    }

    /// J4: skips past the right log, so that no version of its keys falls, and logs the merge.
    fn append_merge_record(&mut self, now: Mono, seal: &Seal, out: &mut Outputs) {
        let at = self.clock.tick(now);
        let mut batch = self.begin_batch(at);
        // J4: a version is a log position. Without the skip, a right key could get a version that
        // it has had before, and an old condition would hold again.
        if seal.position.seq >= batch.next && !self.has_mutant(Mutant::MergeWithoutSkip) {
            batch.skip_to(seal.position.seq);
        }
        let (log_time, shifted_from) = self.merged_clock(at, seal.log_time);
        let merge = MergeRecord {
            seal: seal.position,
            range: seal.plan.right_range(),
            log_time,
            shifted_from,
        };
        self.push_merge_record(batch.change_range(|builder| builder.merge(&merge, at)));
        self.append_batch(batch, out);
    }

    /// J4: returns the log time after the merge, and the time on the right clock that corresponds
    /// to it, so that no key expires early or much too late.
    fn merged_clock(&self, left: LogTime, right: LogTime) -> (LogTime, LogTime) {
        if self.has_mutant(Mutant::MergeIgnoresClocks) {
            (left.max(right), left.max(right))
        } else if left.get().abs_diff(right.get()) <= CLOCK_GAP_MS_MAX {
            // The earlier clock only delays the other side's deadlines. The later one would expire
            // keys early.
            (left.min(right), left.min(right))
        } else {
            // The engine shifts the right shard's deadlines by the difference as it reads them.
            (left, right)
        }
    }

    /// J5: moves the merge record to its next stage, and reports that to the right replica.
    fn advance_merge_record(&mut self, now: Mono, out: &mut Outputs) {
        let left = &self.merges.left;
        let Some(record) = &left.record else {
            return;
        };
        let (at, merge) = (record.group.last, record.merge.clone());
        let epoch = record.group.origin.epoch;
        let has_offer = left.offer_for(&merge).is_some();
        let stage = match record.stage {
            Stage::Logged if !has_offer || !self.state.is_complete() => return,
            // J5: from this write on, the rows are this replica's, and a start repeats the
            // take-over.
            Stage::Logged if self.commit() >= at => {
                self.meta.change(out, |meta| {
                    meta.data_end.clone_from(&merge.range.end);
                    meta.merged = Some(PastMerge {
                        at,
                        epoch,
                        right: merge.seal.shard,
                        start: merge.range.start.clone(),
                        is_flushed: false,
                    });
                });
                Stage::Recorded(self.meta.last_no())
            }
            Stage::Recorded(_) if !has_offer => return self.abandon_take_over(out),
            Stage::Sent if self.state.applied() >= at => {
                // A read of the engine from before the merge may lack the right replica's records.
                self.overlay.drop_to(at);
                self.follow_merged_clock();
                self.clock.restart(now);
                // The schedule knows none of the right shard's deadlines, and the clock may have
                // moved.
                self.expiry = Expiry::default();
                let right = merge.seal.shard;
                out.events.push(Event::Merged { right, at });
                Stage::Applied
            }
            stage => stage,
        };
        let is_flushed =
            self.positions.flushed() >= at || self.has_mutant(Mutant::RightLogDroppedEarly);
        // J5: until the flush, a crash would leave the right shard's last records only in its log.
        if stage == Stage::Applied && is_flushed {
            self.finish_take_over(out);
        } else if let Some(record) = &mut self.merges.left.record {
            let taken = match stage {
                Stage::Logged => Taken::Logged,
                Stage::Recorded(_) | Stage::Sent | Stage::Applied => Taken::Committed,
            };
            record.stage = stage;
            if record.reported.replace(taken) != Some(taken) {
                out.handovers
                    .push(MergeRequest::Take(merge.seal.shard, taken).into());
            }
        }
        self.update_pause();
    }

    /// Sends the engine the records before a merge record, and that record once it may have it.
    /// Returns false if later records must wait. A take-over that the metadata lists is completed
    /// even if the state has become invalid, because the right replica has given its rows away.
    #[inline]
    pub(in crate::replica) fn apply_merge(&mut self, out: &mut Outputs) -> bool {
        let left = &self.merges.left;
        let Some(record) = &left.record else {
            return true;
        };
        let is_ready = match record.stage {
            Stage::Sent | Stage::Applied => return true,
            Stage::Logged if !self.state.is_complete() => return false,
            Stage::Logged => false,
            Stage::Recorded(written) => {
                // J5: the right replica's last records must reach the engine first, or they would
                // overwrite later writes of this shard.
                let has_rows = left
                    .offer_for(&record.merge)
                    .is_some_and(|offer| offer.is_applied);
                self.meta.is_durable(written)
                    && (has_rows || self.has_mutant(Mutant::TakeOverBeforeSeal))
            }
        };
        let (group, merge) = (record.group.clone(), Box::new(record.merge.clone()));
        let last = self.commit().min(group.last.prev());
        self.apply_up_to(last, Some(merge.range.start.clone()), out);
        let start = self.newest_config().map(|chain| chain.range.start.clone());
        if is_ready && let Some(record) = &mut self.merges.left.record {
            record.stage = Stage::Sent;
            self.positions.on_sent(group.last);
            out.apply.push(Apply::Merge {
                record: group,
                start: start.unwrap_or_else(|| merge.range.start.clone()),
                merge,
            });
        }
        is_ready
    }

    /// J5: releases the right replica, because the engine has flushed the rows of both.
    fn finish_take_over(&mut self, out: &mut Outputs) {
        self.release_right(out);
        self.meta.change(out, |meta| {
            if let Some(merge) = &mut meta.merged {
                merge.is_flushed = true;
            }
            // No start can replay the log from before the merge.
            meta.forks.clear();
        });
    }

    /// J6: deletes the rows of both shards, because corruption has ended a committed take-over.
    fn abandon_take_over(&mut self, out: &mut Outputs) {
        self.release_right(out);
        self.leave_history(out);
        self.record_deletion(out);
    }

    /// Lets the right replica of an unflushed merge retire.
    pub(in crate::replica) fn release_right(&mut self, out: &mut Outputs) {
        self.merges.left.record = None;
        let merge = self.meta.newest().and_then(Meta::unflushed_merge);
        if let Some(right) = merge.map(|merge| merge.right) {
            out.handovers
                .push(MergeRequest::Take(right, Taken::Finished).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::ShardId;

    use crate::replica::Input;
    use crate::sim::{World, execute};

    /// Returns true if a member with the seal begins a take-over when its first config after the
    /// merge ends at `end`.
    fn takes_over(end: Option<&'static str>) -> bool {
        let mut world = World::default();
        let script = "shards m; nodes 1,2; chain 1,2; s2 chain 1,2; run 100; s2 merge; \
                      deliver 1->2 all; persist 2";
        for line in script.split("; ") {
            execute(&mut world, line).expect("a valid command");
        }
        let (left, right) = (ShardId::new(1), ShardId::new(2));
        let seal = world.replicas(2)[&right].seal().expect("a seal");
        let mut chain = seal.plan.merged.clone();
        (chain.epoch, chain.range.end) = (chain.epoch.next(), end.map(Into::into));
        world.within(left, |world| world.step(2, Input::Config(chain)));
        world.replicas(2)[&left].is_taking_over()
    }

    /// The merge record would widen its data range beyond that config (J6).
    #[test]
    fn a_member_that_has_missed_a_merge_and_a_later_split_takes_no_rows_over() {
        assert!(takes_over(None));
        assert!(!takes_over(Some("t")));
    }
}
