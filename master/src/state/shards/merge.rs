//! Rules J1, J7 and J8: the request to merge two neighbors, the plan, and the end of both.
//!
//! The masters do not decide a merge: the right chain does, by committing a seal. Once the plan is
//! published, they therefore keep both chains within what it has reserved, until the reports show
//! which way it went. See `docs/internals/merges.md`.
//!
//! The config lists the latest shards that merges have ended, and no ID is reused (J8).

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig, Delta, DeltaItem, KeyRange};
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::level::Level;
use catena_proto::listener_rows::ETCD_PREFIX;
use catena_proto::merge::{MergePlan, RETIRED_MAX, RetiredShard};
use catena_proto::standby::ClusterMode;
use serde::{Deserialize, Serialize};

use super::reconfigure::rule;
use crate::state::command::{Applied, ChainStep, Command, Controller, Refused, WallMs};
use crate::state::ledger::Fact;
use crate::state::{Event, MasterState, Mutant};

/// A merge that was asked for, and is neither complete nor given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MergeRequest {
    /// The shard that continues.
    pub(crate) left: ShardId,
    /// The shard that ends.
    pub(crate) right: ShardId,
    /// The originator of the request.
    pub(crate) by: Controller,
    /// The time of the request, or of the last cancellation of its plan.
    pub(crate) at: WallMs,
    /// The number of its plans that were canceled.
    pub(crate) cancellations: u32,
    /// True if the request was withdrawn while its plan was pending. The request then ends with
    /// that plan.
    pub(crate) is_withdrawn: bool,
}

impl MasterState {
    /// Returns the left and the right shard of the merge that `shard` is part of, from the request
    /// until the merge is complete or given up.
    #[must_use]
    pub fn wanted_merge(&self, shard: ShardId) -> Option<(ShardId, ShardId)> {
        self.merge_request(shard)
            .map(|request| (request.left, request.right))
    }

    pub(crate) fn merge_request(&self, shard: ShardId) -> Option<&MergeRequest> {
        self.shards.get(&shard)?.merge.as_ref()
    }

    /// Returns all requests, each once.
    pub(crate) fn merge_requests(&self) -> impl Iterator<Item = &MergeRequest> {
        let records = self.shards.iter();
        records.filter_map(|(shard, record)| {
            record
                .merge
                .as_ref()
                .filter(|request| request.right == *shard)
        })
    }

    /// Returns the right shard and the plan of the pending merge that `shard` is part of.
    pub(crate) fn pending_merge(&self, shard: ShardId) -> Option<(ShardId, &MergePlan)> {
        let right = self.merge_request(shard)?.right;
        Some((right, self.config.as_ref()?.merges.get(&right)?))
    }

    /// Returns the newest config that nodes may have derived for the left chain of a pending merge.
    pub(crate) fn merged_chain(&self, right: ShardId) -> Option<ChainConfig> {
        let config = self.config.as_ref()?;
        config
            .merges
            .get(&right)?
            .merged_under(config.chains.get(&right)?)
    }

    /// Checks that a merge of two shards may be requested. Their members need not be alike yet.
    ///
    /// # Errors
    /// Names the precondition and the remedy.
    pub fn check_merge(&self, left: ShardId, right: ShardId) -> Result<(), Refused> {
        self.record(left)?;
        let chains = [self.chain(left)?, self.chain(right)?];
        self.check_not_frozen()?;
        let level = self.created_config().level;
        if level < Level::RELEASE_0_5 {
            return Err(Refused::Invalid(format!(
                "merges need protocol level 5, and the cluster is at level {level}: run catena 0.5 \
                 or later on every master and registered node, and do not pause the rollout \
                 controller"
            )));
        }
        // X2: a promotion lets time pass in one shard after another, and would miss the right one.
        if self.created_config().standby.mode == ClusterMode::Standby {
            let why = "a standby merges no shards: promote it first";
            return Err(Refused::Invalid(why.to_owned()));
        }
        if chains[0].range.end.as_ref() != Some(&chains[1].range.start) {
            return Err(Refused::Invalid(format!(
                "shards {left} and {right} are not neighbors: `catena chain list` shows the shards \
                 in the order of their keys"
            )));
        }
        // A namespace records its shard's last recovery, and takes any other for a loss of data.
        let etcd_keys = KeyRange::prefix(ETCD_PREFIX.into());
        if chains[0].recovered != chains[1].recovered
            && chains[1].range.overlap(&etcd_keys).is_some()
        {
            return Err(Refused::Invalid(format!(
                "shard {right} has the keys under `{ETCD_PREFIX}`, and not the same last recovery as \
                 shard {left}, so etcd listeners would take the merge for a loss of data: merge \
                 shard {right} with its right neighbor instead"
            )));
        }
        if let Some(obstacle) = self.unequal_floors(left, right) {
            return Err(rule("J1", format!("shard {left} {obstacle}")));
        }
        for chain in chains {
            let shard = chain.shard;
            if chain.phase == ChainPhase::Creating {
                let why = format!("shard {shard} is being created: wait until it serves");
                return Err(rule("J1", why));
            }
            self.check_not_splitting(shard)?;
            if self.wanted_merge(shard) != Some((left, right)) {
                self.check_no_merge_wanted(shard)?;
            }
        }
        Ok(())
    }

    /// Refuses to change the range of a shard that is to be merged.
    pub(in crate::state) fn check_no_merge_wanted(&self, shard: ShardId) -> Result<(), Refused> {
        self.wanted_merge(shard).map_or(Ok(()), |(left, right)| {
            let why = format!(
                "shard {right} is being merged into shard {left}: wait for that, or run \
                 `catena chain merge {shard} --cancel`"
            );
            Err(rule("J1", why))
        })
    }

    /// J1: checks that a pending merge allows `step` in the chain of `shard`, or a learner if
    /// `step` is `None`.
    pub(crate) fn check_merge_allows(
        &self,
        shard: ShardId,
        step: Option<&ChainStep>,
    ) -> Result<(), Refused> {
        let Some((right, plan)) = self.pending_merge(shard) else {
            return Ok(());
        };
        let left = plan.left();
        let remedy = match step {
            _ if shard == left && self.has_mutant(Mutant::LeftNotFrozen) => return Ok(()),
            // J7: this recovery voids the seal and ends the plan, which frees the left chain too.
            Some(ChainStep::Recover { .. }) if shard == right => return Ok(()),
            Some(ChainStep::Recover { .. }) => format!("recover shard {right} first"),
            // The plan has reserved epochs for one reissue only, which is enough to end its own
            // epoch.
            Some(ChainStep::Reissue)
                if shard == right && self.chain(right)?.epoch == plan.right_epoch =>
            {
                return Ok(());
            }
            Some(ChainStep::Remove(removals)) if shard == right => {
                // M2: if the seal has committed, this removal applies to the merged chain, which
                // needs a member with the data of both shards.
                let (of_left, of_right) = (self.record(left)?, self.record(right)?);
                let mut in_both = of_left.in_sync.intersection(&of_right.in_sync);
                if in_both.any(|node| removals.iter().all(|removal| removal.node != *node)) {
                    return Ok(());
                }
                "a member that is in sync in both must stay".to_owned()
            }
            _ => format!("retry in a few seconds, or see `catena why chain/{right}`"),
        };
        let why = format!("shard {right} is being merged into shard {left}: {remedy}");
        Err(rule("J1", why))
    }

    /// Refuses an operator's request for other members or another order while a plan is pending.
    /// The merge could drop it, and only a controller would ask again.
    pub(super) fn check_request_outlasts_merge(
        &self,
        command: &Command,
        shard: ShardId,
    ) -> Result<(), Refused> {
        match command.by {
            Controller::Operator => self.check_merge_allows(shard, None),
            _ => Ok(()),
        }
    }

    /// Returns what keeps a chain from being part of a plan, as text that follows "shard 1".
    pub(crate) fn merge_obstacle(&self, shard: ShardId) -> Option<String> {
        let (chain, record) = (self.chain(shard).ok()?, self.shards.get(&shard)?);
        let mut members = chain.members.iter().map(|member| member.node);
        self.unsettled(chain, record).or_else(|| {
            let node =
                members.find(|node| self.is_draining(*node) || record.unwanted.contains(node));
            let leaving = node.map(|node| format!("has yet to replace node {node}"));
            let joining = || Some(format!("has yet to add node {}", record.wanted.first()?));
            let floors = || {
                let (left, right) = self.wanted_merge(shard)?;
                self.unequal_floors(left, right).filter(|_| shard == left)
            };
            leaving.or_else(joining).or_else(floors)
        })
    }

    /// Returns an obstacle of `left` if the floors differ. It would disclose what `right` withholds.
    fn unequal_floors(&self, left: ShardId, right: ShardId) -> Option<String> {
        let floors = &self.created_config().floors;
        (floors.min_copies_of(left) != floors.min_copies_of(right)).then(|| {
            format!(
                "has another min_copies than shard {right}: make them equal with \
                 `catena chain min-copies COPIES`"
            )
        })
    }

    pub(in crate::state) fn merge_shards(
        &mut self,
        command: &Command,
        left: ShardId,
        right: ShardId,
    ) -> Result<Applied, Refused> {
        self.check_merge(left, right)?;
        // An operator's request replaces a controller's, which would be withdrawn if the load
        // returned.
        let is_covered = |held: &MergeRequest| {
            !held.is_withdrawn && (held.by == command.by || held.by == Controller::Operator)
        };
        if !self.merge_request(right).is_some_and(is_covered) {
            self.set_merge_request(MergeRequest {
                left,
                right,
                by: command.by.clone(),
                at: command.at,
                cancellations: 0,
                is_withdrawn: false,
            });
            self.log_merge(command, Event::WANT_MERGE, (left, right));
        }
        Ok(Applied::Kept)
    }

    pub(in crate::state) fn withdraw_merge(
        &mut self,
        command: &Command,
        shard: ShardId,
    ) -> Applied {
        let request = self
            .merge_request(shard)
            .filter(|request| !request.is_withdrawn);
        if let Some(mut request) = request.cloned() {
            self.log_merge(command, "withdraw-merge", (request.left, request.right));
            request.is_withdrawn = true;
            self.set_merge_request(request);
        }
        Applied::Kept
    }

    /// J1: publishes the plan. No epoch changes.
    pub(in crate::state) fn plan_merge(
        &mut self,
        command: &Command,
        (left, left_epoch): (ShardId, Epoch),
        (right, right_epoch): (ShardId, Epoch),
    ) -> Result<Applied, Refused> {
        let chains = [
            self.chain_at(left, left_epoch)?,
            self.chain_at(right, right_epoch)?,
        ];
        if self.wanted_merge(right) != Some((left, right)) {
            let why = format!("no merge of shards {left} and {right} is requested");
            return Err(rule("J1", why));
        }
        if self.pending_merge(right).is_some() {
            return Ok(Applied::Kept);
        }
        for shard in [left, right] {
            if let Some(obstacle) = self.merge_obstacle(shard) {
                return Err(rule("J1", format!("shard {shard} {obstacle}")));
            }
        }
        let [ours, theirs] = chains.map(|chain| {
            chain
                .members
                .iter()
                .map(|member| (member.node, member.disk))
        });
        // A merge copies no rows between nodes, so each member needs both replicas on its own disk.
        if !ours.eq(theirs) {
            let why = format!("shards {left} and {right} differ in their members or their order");
            return Err(rule("J1", why));
        }
        let plan = MergePlan::new(chains[0], chains[1]);
        let delta = self.publish(vec![DeltaItem::Merge(right, Some(plan))]);
        self.log_merge(command, "plan-merge", (left, right));
        Ok(Applied::Changed(delta))
    }

    /// J7: ends a plan whose seal can no longer be logged, and which no member has.
    pub(in crate::state) fn cancel_merge(
        &mut self,
        command: &Command,
        right: ShardId,
        epoch: Epoch,
    ) -> Result<Applied, Refused> {
        let mut chain = self.chain_at(right, epoch)?.clone();
        let plan = self.created_config().merges.get(&right);
        let Some((plan, mut request)) = plan.zip(self.merge_request(right).cloned()) else {
            return Ok(Applied::Kept);
        };
        if epoch <= plan.right_epoch {
            let why = format!("shard {right} may still log its seal in epoch {epoch}");
            return Err(rule("J7", why));
        }
        // A member reports before the truncation of its seal is durable, so a crash can bring the
        // seal back. From this epoch on it is void (the model's mutation `cancel-keeps-epoch`).
        chain.epoch = plan.epoch_after();
        let delta = self.publish(vec![DeltaItem::Merge(right, None), DeltaItem::Chain(chain)]);
        self.log_merge(command, "cancel-merge", (request.left, right));
        request.at = command.at;
        request.cancellations = request.cancellations.saturating_add(1);
        self.set_merge_request(request);
        Ok(Applied::Changed(delta))
    }

    /// J8: publishes the merged config and retires the right shard.
    pub(in crate::state) fn complete_merge(
        &mut self,
        command: &Command,
        right: ShardId,
        reported: Epoch,
    ) -> Result<Applied, Refused> {
        let config = self.created_config();
        let Some(plan) = config.merges.get(&right) else {
            return Ok(Applied::Kept);
        };
        let (left, held) = (plan.left(), self.chain(plan.left())?.clone());
        let is_derived = |merged: &ChainConfig| {
            (plan.merged.epoch..=merged.epoch).contains(&reported) && held.epoch < merged.epoch
        };
        let Some(merged) = self.merged_chain(right).filter(is_derived) else {
            let why = format!("epoch {reported} of shard {left} is not one of its merge");
            return Err(rule("J8", why));
        };
        let retired = RetiredShard {
            start: plan.start.clone(),
            into: left,
            recovered: self.chain(right)?.recovered,
            version: config.position.version.next(),
        };
        let ended = self.record(right)?.clone();
        let record = self.record_mut(left)?;
        record.carry_over(&held, &merged);
        record.absorb(&ended);
        let delta = self.publish_retirements(&[(right, retired)], vec![DeltaItem::Chain(merged)]);
        self.clear_completed_placement(left);
        self.log_merge(command, "merge", (left, right));
        self.record_fact(command, Fact::Merged { left, right });
        Ok(Applied::Changed(delta))
    }

    /// Returns the epoch of a recovery of `shard`. It lies above all merged configs of a pending
    /// merge, which makes the seal void (J7).
    pub(crate) fn recovery_epoch(&self, chain: &ChainConfig) -> Epoch {
        let plan = self
            .config
            .as_ref()
            .and_then(|config| config.merges.get(&chain.shard));
        plan.map_or(chain.epoch.next(), MergePlan::epoch_after)
    }

    /// J7: gives up the merge of a shard that is being recovered. Returns the items that end its
    /// plan, and that move the left chain above the merged configs which nodes may hold.
    pub(in crate::state) fn void_merge(
        &mut self,
        command: &Command,
        shard: ShardId,
    ) -> Vec<DeltaItem> {
        let Some((left, right)) = self.wanted_merge(shard) else {
            return Vec::new();
        };
        let mut items = Vec::new();
        if let Some(((_, plan), chain)) = self.pending_merge(shard).zip(self.chain(left).ok()) {
            items.push(DeltaItem::Merge(right, None));
            // Only a mutant recovers the left shard.
            if shard == right {
                let (held, mut next) = (chain.clone(), chain.clone());
                next.epoch = plan.epoch_after().max(held.epoch.next());
                // A merged config may have acknowledged writes without the members that the right
                // chain has lost (the model's mutation `recovery-keeps-removed`).
                if let Some(merged) = self.merged_chain(right) {
                    next.members = merged.members;
                }
                if let Some(record) = self.shards.get_mut(&left) {
                    record.carry_over(&held, &next);
                }
                items.push(DeltaItem::Chain(next));
            }
        }
        self.drop_merge_request(shard);
        let annotated = command.with_cause(&format!("shard {shard} is recovered"));
        self.log_merge(&annotated, "withdraw-merge", (left, right));
        items
    }

    /// Stores a request in both records. One that is withdrawn and has no pending plan ends.
    fn set_merge_request(&mut self, request: MergeRequest) {
        let is_pending = self.created_config().merges.contains_key(&request.right);
        // The nodes may complete a published plan at any time, so the leader must keep following
        // it.
        let stays = !request.is_withdrawn || is_pending;
        for shard in [request.left, request.right] {
            if let Some(record) = self.shards.get_mut(&shard) {
                record.merge = stays.then(|| request.clone());
            }
        }
    }

    pub(super) fn drop_merge_request(&mut self, shard: ShardId) {
        let sides = self.wanted_merge(shard).map(<[ShardId; 2]>::from);
        for side in sides.into_iter().flatten() {
            if let Some(record) = self.shards.get_mut(&side) {
                record.merge = None;
            }
        }
    }

    fn log_merge(&mut self, command: &Command, action: &str, (left, right): (ShardId, ShardId)) {
        let cause = format!("{} (shard {right} into shard {left})", command.cause);
        let subject = format!("shard {left}");
        self.log(&command.with_cause(&cause), action, &subject);
    }
}

/// Returns the first key of a shard that exists or is retired.
pub(crate) fn first_key(config: &ClusterConfig, shard: ShardId) -> Option<&Bytes> {
    let live = config.chains.get(&shard).map(|chain| &chain.range.start);
    live.or_else(|| Some(&config.retired.get(&shard)?.start))
}

impl MasterState {
    /// Returns the error for a shard without a chain. For a retired shard, the error names where
    /// its keys are.
    pub(crate) fn no_shard(&self, shard: ShardId) -> Refused {
        let heir = self.config.as_ref().and_then(|config| {
            let chain = config.chain_of(&config.retired.get(&shard)?.start);
            Some(chain?.shard)
        });
        heir.map_or(Refused::NoShard(shard), |heir| {
            Refused::Invalid(format!(
                "shard {shard} was merged into shard {heir}: see `catena chain list`"
            ))
        })
    }

    /// Ends `shards`, and publishes that followed by `rest`, so that no ranges overlap between two
    /// items. The config forgets the oldest retired shards beyond its limit.
    pub(super) fn publish_retirements(
        &mut self,
        shards: &[(ShardId, RetiredShard)],
        rest: Vec<DeltaItem>,
    ) -> Delta {
        let listed = &self.created_config().retired;
        let excess = (listed.len() + shards.len()).saturating_sub(RETIRED_MAX);
        let mut by_age = Vec::from_iter(
            listed
                .iter()
                .map(|(shard, retired)| (retired.version, *shard)),
        );
        // The highest ID goes last, because a backup needs it to distinguish a forgotten shard from
        // a new one.
        let highest = by_age.pop();
        by_age.sort_unstable();
        by_age.extend(highest);
        let forgotten = by_age.into_iter().take(excess);
        let mut items = Vec::from_iter(forgotten.map(|(_, shard)| DeltaItem::Retired(shard, None)));
        for (shard, retired) in shards {
            self.drop_merge_request(*shard);
            self.drop_split(*shard);
            self.shards.remove(shard);
            // The config will forget this shard, but an absent node may keep a replica under its
            // ID.
            self.shard_ids_skipped_to = self.shard_ids_skipped_to.max(Some(*shard));
            items.push(DeltaItem::Retired(*shard, Some(retired.clone())));
        }
        items.extend(rest);
        self.publish(items)
    }

    /// Retires the shards of merges that nodes know of and the restored state does not. The chains
    /// that have their keys are adopted afterwards.
    pub(in crate::state) fn adopt_merges(
        &mut self,
        command: &Command,
        retired: &[(ShardId, RetiredShard)],
    ) -> Result<Applied, Refused> {
        let is_ordered = retired.is_sorted_by(|(a, _), (b, _)| a < b);
        if self.frozen.is_none() || !is_ordered || retired.len() > RETIRED_MAX {
            return Err(Refused::Invalid(format!(
                "only a restored state can adopt merges: at most {RETIRED_MAX}, ordered by shard"
            )));
        }
        let held = self.created_config();
        let unknown = retired
            .iter()
            .filter(|(shard, _)| !held.retired.contains_key(shard));
        let mut unknown: Vec<_> = unknown.cloned().collect();
        if unknown.is_empty() {
            return Ok(Applied::Kept);
        }
        // The restored state counts its versions on from the backup's.
        for (_, retired) in &mut unknown {
            retired.version = retired.version.min(held.position.version.next());
        }
        // A merge proves that the cluster has reached level 5 since the backup.
        let level = held.level.max(Level::RELEASE_0_5);
        let mut rest = Vec::from_iter((level > held.level).then_some(DeltaItem::Level(level)));
        rest.extend(self.split_policy_item(level));
        let delta = self.publish_retirements(&unknown, rest);
        let cause = format!("{} ({} merges)", command.cause, unknown.len());
        self.log(&command.with_cause(&cause), "adopt", "cluster");
        Ok(Applied::Changed(delta))
    }
}
