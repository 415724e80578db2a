//! The oracle across a merge (rules J2 to J4, J7). For the left shard's oracle, the merge record
//! writes the right shard's last rows, with their versions and their new deadlines.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, LogTime, NodeId, Origin, Seq};
use catena_proto::merge::{MergePlan, MergeRecord};
use catena_proto::record::{Effect, Group, NewValue};

use super::oracle::Oracle;
use crate::replica::{Handover, MergeRequest};
use crate::sim::cluster::merges::Stage;
use crate::sim::cluster::world::World;

/// The time by which the manual lets a merge delay an expiry, in milliseconds.
const DELAY_MS_MAX: u64 = 1_000;

const FOLLOWS_SEAL: &str = "J3: a merge follows the commit of its seal";

/// A committed seal. It is no part of the history, because it may become void (J7).
#[derive(Clone, Debug)]
pub(in crate::sim) struct Sealed {
    pub(in crate::sim) seq: Seq,
    origin: Origin,
    at: LogTime,
    /// The first epoch in which the seal is void.
    void_in: Epoch,
}

impl Oracle {
    /// Checks that no seal forbids the record at `seq`, which a head has logged in `epoch`.
    pub(super) fn check_unsealed(&mut self, seq: Seq, epoch: Epoch) {
        if let Some(seal) = (self.seals.iter()).find(|seal| seal.seq <= seq && epoch < seal.void_in)
        {
            let what = format!("seq {seq} is committed after the seal at {}", seal.seq);
            self.report_violation("J2: no record follows a seal", what);
        }
    }

    /// Returns the row of `key` at the end of the history, as an effect that restores it.
    fn last_row(&self, key: &Bytes) -> Effect {
        let end = Seq::new(u64::MAX);
        let row = self.value(key, end);
        let deadline = self.newest_before(end, key).and_then(|row| row.expires);
        Effect {
            key: key.clone(),
            expires: deadline.filter(|_| row.is_some()),
            value: row.map_or(NewValue::Gone, |(value, version)| NewValue::Restored {
                value,
                version,
            }),
        }
    }

    /// Continues the history with that of `right`, at the merge record at `at`.
    fn absorb(&mut self, right: &Self, (at, merge): (Seq, &MergeRecord), own: &KeyRange) {
        let position = (merge.seal.seq, merge.seal.origin);
        let seal = right
            .seals
            .iter()
            .find(|seal| (seal.seq, seal.origin) == position);
        let Some((seal, committed)) = seal.zip(self.committed.get(&at)) else {
            let what = format!("seq {at} takes over {:?}", merge.seal);
            return self.report_violation(FOLLOWS_SEAL, what);
        };
        let keys: BTreeSet<&Bytes> = self.keys().chain(right.keys()).collect();
        let row = |key: &Bytes| {
            if merge.range.contains(key) {
                Some((right.last_row(key), seal.at))
            } else {
                Some((self.last_row(key), committed.record.at))
                    .filter(|(row, _)| own.contains(key) && row.expires.is_some())
            }
        };
        let mut rows = Vec::new();
        for (mut row, clock) in Vec::from_iter(keys.into_iter().filter_map(row)) {
            if matches!(row.value, NewValue::Restored { version, .. } if version >= at) {
                let what = format!("the shard continues at seq {at} with {row:?}");
                self.report_violation("J4: versions rise across a merge", what);
            }
            if let Some(expires) = &mut row.expires {
                let before = expires.get().saturating_sub(clock.get());
                *expires = merge.deadline_after(&row.key, *expires);
                let after = expires.get().saturating_sub(merge.log_time.get());
                // A deadline is never zero.
                if after < before || after > before + DELAY_MS_MAX {
                    let what = format!("{:?} had {before} ms left, and has {after}", row.key);
                    self.report_violation("J4: a merge keeps the time that a key has left", what);
                }
            }
            rows.push(row);
        }
        self.take_rows(at, rows, right);
    }
}

impl World {
    /// Shows the oracle records that node `id` considers committed.
    pub(super) fn on_committed(&mut self, id: NodeId, epoch: Epoch, groups: &[Group]) {
        // The records after a merge record depend on the right shard's rows.
        for groups in groups.split_inclusive(Group::changes_range) {
            let Some((last, before)) = groups.split_last() else {
                continue;
            };
            let is_followed = last.origin.epoch >= self.oracle.restarted_in;
            let is_new = is_followed && !self.oracle.committed.contains_key(&last.last);
            let plan = last.seal();
            (self.oracle).on_apply(id, epoch, if plan.is_some() { before } else { groups });
            if let Some(plan) = plan.filter(|_| is_followed) {
                self.on_seal(last, &plan);
            } else if let Some(merge) = last.merge().filter(|_| is_new) {
                self.on_merge(last.last, &merge);
            }
        }
    }

    fn on_seal(&mut self, group: &Group, plan: &MergePlan) {
        let (seq, origin) = (group.last, group.origin);
        if (self.oracle.seals.iter()).any(|seal| (seal.seq, seal.origin) == (seq, origin)) {
            return;
        }
        self.oracle.check_unsealed(seq, origin.epoch);
        self.oracle.seals.push(Sealed {
            seq,
            origin,
            at: (group.views().next()).map_or(LogTime::ZERO, |record| record.header.at),
            void_in: plan.merged.epoch,
        });
        if let Some(no) = self.merges.iter().position(|merge| merge.plan == *plan) {
            self.merges[no].is_sealed = true;
            self.check_cancellation(no);
        }
    }

    fn on_merge(&mut self, at: Seq, merge: &MergeRecord) {
        let right = self.within(merge.seal.shard, |world| world.oracle.clone());
        let own = self.keys_at(at);
        self.oracle.absorb(&right, (at, merge), &own);
        self.oracle.ends.insert(at, merge.range.end.clone());
        self.oracle.merged_at.insert(at);
        let mut planned = self
            .merges
            .iter_mut()
            .filter(|planned| planned.right == merge.seal.shard);
        if let Some(planned) =
            planned.rfind(|planned| planned.plan.right_epoch == merge.seal.origin.epoch)
        {
            planned.is_committed = true;
        }
        self.update_merges();
    }

    /// Checks that merge number `no` is not both sealed and canceled.
    pub(in crate::sim) fn check_cancellation(&mut self, no: usize) {
        let merge = &self.merges[no];
        if merge.is_sealed && merge.stage == Stage::Canceled {
            let what = format!(
                "shard {} has committed the seal of {:?}",
                merge.right, merge.plan
            );
            (self.oracle).report_violation("J7: a sealed merge is not canceled", what);
        }
    }

    /// Checks the merged configs that node `n` derives.
    pub(super) fn check_merged_configs(&mut self, n: u64, handovers: &[Handover]) {
        for handover in handovers {
            if let Handover::Merge(request) = handover
                && let MergeRequest::Adopt(chain) = &**request
                && !self
                    .oracle
                    .seals
                    .iter()
                    .any(|seal| seal.void_in <= chain.epoch)
            {
                let what = format!("node {n} derives {chain:?}");
                self.oracle.report_violation(FOLLOWS_SEAL, what);
            }
        }
    }

    /// Records a merged config that a replica of the selected shard is about to adopt.
    pub(in crate::sim) fn on_derived(&mut self, chain: &ChainConfig) {
        let is_its = |plan: &MergePlan| {
            plan.left() == chain.shard
                && (plan.merged.epoch..plan.epoch_after()).contains(&chain.epoch)
        };
        for merge in self.merges.iter_mut().filter(|merge| is_its(&merge.plan)) {
            merge.is_derived = true;
        }
        self.check_epoch_is_unique(chain);
        if self.config_at(chain.epoch).is_none() {
            self.derived.push(chain.clone());
        }
    }
}
