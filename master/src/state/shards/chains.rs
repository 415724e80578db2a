//! Commands that change one shard: sync status, reconfiguration, learners, and the members that
//! operators want or do not want.

use std::collections::BTreeSet;
use std::sync::Arc;

use catena_proto::config::{ChainConfig, DeltaItem, Learner, NodeInfo};
use catena_proto::ids::{DiskId, Epoch, NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::limits::VERSION_FLOOR_MAX;

use super::reconfigure::{self, StepContext};
use crate::state::command::{Applied, ChainStep, Command, Controller, Evidence, Refused, Removal};
use crate::state::ledger::Fact;
use crate::state::{MasterState, Mutant, ShardRecord};

/// The maximum number of learners per shard, including those that operators add. A source replica
/// serves no more than this.
pub const LEARNERS_PER_SHARD_MAX: usize = 4;
/// The maximum number of learners per shard that the membership controller adds below level 6. From
/// that level on, it is [`LEARNERS_PER_SHARD_MAX`].
pub const LEARNERS_PER_SHARD_BY_LOOP: usize = 1;

impl MasterState {
    /// Returns the number of learners up to which the membership controller may add one to a shard.
    pub(crate) fn learners_max(&self) -> usize {
        if self.config().map(|config| config.level) >= Some(Level::RELEASE_0_6) {
            LEARNERS_PER_SHARD_MAX
        } else {
            LEARNERS_PER_SHARD_BY_LOOP
        }
    }

    pub(in crate::state) fn begin_serving(
        &mut self,
        command: &Command,
        shard: ShardId,
        expected: Epoch,
    ) -> Result<Applied, Refused> {
        let chain = self.chain_at(shard, expected)?;
        let next = reconfigure::begin_serving(chain, self.record(shard)?.in_sync())?;
        let delta = self.replace_chain(next, Vec::new())?;
        self.log(command, "serve", &format!("shard {shard}"));
        Ok(delta)
    }

    /// Records that a member is in sync. The confirmation counts only for the current epoch,
    /// membership period and disk (M2).
    pub(in crate::state) fn confirm_in_sync(
        &mut self,
        command: &Command,
        shard: ShardId,
        node: NodeId,
        epoch: Epoch,
        period: (DiskId, Epoch),
    ) -> Result<Applied, Refused> {
        let chain = self.chain_at(shard, epoch)?;
        let is_current_period = |entry: &catena_proto::config::Member| {
            entry.node == node && (entry.disk, entry.joined_epoch) == period
        };
        // C4: the member entry outlives a replaced disk. A confirmation that was in flight must not
        // vouch for data that is gone.
        let disk = self.created_config().nodes.get(&node).map(|info| info.disk);
        if !chain.members.iter().any(is_current_period) || disk != Some(period.0) {
            return Err(reconfigure::rule(
                "M2",
                format!(
                    "node {node} with disk {} and joined epoch {} is not a current member of \
                     shard {shard}: it reports again once it is in sync in its current \
                     membership period",
                    period.0, period.1
                ),
            ));
        }
        if self.is_confirmation_deferred(shard, node) {
            return Err(reconfigure::rule(
                "P1",
                format!(
                    "node {node} lost its replica of shard {shard} during a split: it counts as in \
                     sync again once the new shard has an in-sync member"
                ),
            ));
        }
        if self.record_mut(shard)?.in_sync.insert(node) {
            self.log_member(command, "confirm-in-sync", shard, node);
            self.clear_completed_placement(shard);
            self.settle_split(command, shard);
        }
        Ok(Applied::Kept)
    }

    pub(in crate::state) fn lose_sync(
        &mut self,
        command: &Command,
        shard: ShardId,
        node: NodeId,
        (disk, joined_epoch): (DiskId, Epoch),
    ) -> Result<Applied, Refused> {
        // Unlike a confirmation, a loss counts from any epoch of the membership period. Ignoring it
        // would let M2 rely on a corrupt replica.
        let member = self.chain(shard)?.member(node, disk);
        let is_current_period = member.is_some_and(|m| m.joined_epoch == joined_epoch);
        if is_current_period && self.record_mut(shard)?.in_sync.remove(&node) {
            let record = self.record_mut(shard)?;
            record.ceded.extend(record.split.map(|_| node));
            self.log_member(command, "lose-sync", shard, node);
        }
        Ok(Applied::Kept)
    }

    pub(in crate::state) fn reconfigure_chain(
        &mut self,
        command: &Command,
        shard: ShardId,
        expected: Epoch,
        step: &ChainStep,
    ) -> Result<Applied, Refused> {
        // The step and its evidence were decided for this epoch, and may be wrong for any other.
        let chain = self.chain_at(shard, expected)?;
        self.check_merge_allows(shard, Some(step))?;
        if let ChainStep::Append { node, .. } = step {
            self.check_not_splitting(shard)?;
            self.check_unwanted(command, shard, *node)?;
            self.check_may_join(chain, *node)?;
        }
        if let ChainStep::Recover { version_target, .. } = step {
            self.check_parent_recovered(shard)?;
            if version_target.get() > VERSION_FLOOR_MAX {
                return Err(Refused::Invalid(format!(
                    "the version target is {version_target}: choose at most {VERSION_FLOOR_MAX}"
                )));
            }
        }
        if let ChainStep::Remove(removals) = step {
            self.check_placement_removal(command, chain, removals)?;
            self.check_voluntary_removal(command, shard, removals)?;
        }
        // This depends on the chain's length before the append.
        let is_stand_in =
            matches!(step, ChainStep::Append { node, .. } if self.joins_as_stand_in(chain, *node));
        let config = self.created_config();
        let all_members: BTreeSet<NodeId> = chain.members.iter().map(|m| m.node).collect();
        let ignores_sync = match step {
            ChainStep::Append { .. } => self.has_mutant(Mutant::AppendBeforeInSync),
            ChainStep::Remove(_) => self.has_mutant(Mutant::LastInSyncRemoved),
            _ => false,
        };
        let context = StepContext {
            in_sync: if ignores_sync {
                &all_members
            } else {
                self.record(shard)?.in_sync()
            },
            by: &command.by,
            nodes: &config.nodes,
            learners: config.learners_of(shard),
        };
        let mut next = match step {
            // From level 3 on, an entry with the node's former disk does not block recovery: the
            // shard then starts empty. Masters of 0.2 refuse this, and all masters must decide
            // alike.
            ChainStep::Recover { node, .. } if config.level >= Level::RELEASE_0_3 => {
                let mut unlisted = chain.clone();
                unlisted.members.retain(|member| member.node != *node);
                reconfigure::next_chain_config(&unlisted, step, &context)?
            }
            _ => reconfigure::next_chain_config(chain, step, &context)?,
        };
        let mut items = Vec::new();
        if let ChainStep::Append { node, .. } | ChainStep::Recover { node, .. } = step {
            // Both changes go into one delta, so that no config has the node as a member and as a
            // learner.
            items.push(self.learners_without(shard, *node));
        }
        if let ChainStep::Recover { version_target, .. } = step {
            if config.level >= Level::RELEASE_0_7 {
                next.version_target = *version_target;
            }
            let epoch = self.recovery_epoch(chain);
            (next.epoch, next.recovered) = (epoch, epoch);
            next.members[0].joined_epoch = epoch;
            items.extend(self.void_merge(command, shard));
        }
        let applied = self.replace_chain(next, items)?;
        match step {
            ChainStep::Remove(removals) => {
                for removal in removals {
                    self.log_removal(command, shard, removal);
                    self.record_fact(command, Fact::Removed(shard, removal.node));
                }
            }
            ChainStep::Append { node, .. } => {
                let record = self.record_mut(shard)?;
                record.wanted.remove(node);
                record.unwanted.remove(node);
                record.stand_ins.extend(is_stand_in.then_some(*node));
                self.log_member(command, "append-member", shard, *node);
                self.record_fact(command, Fact::Appended(shard, *node));
            }
            ChainStep::Reissue => {
                self.log(command, "reissue", &format!("shard {shard}"));
                self.record_fact(command, Fact::Reissued(shard));
            }
            ChainStep::Recover { node, .. } => {
                // M3: the node is declared in sync. Its data is authoritative from now on, and M2
                // forbids removing it.
                let record = self.record_mut(shard)?;
                record.in_sync.insert(*node);
                record.wanted.remove(node);
                record.unwanted.remove(node);
                self.log_member(command, "recover", shard, *node);
            }
        }
        self.settle_split(command, shard);
        Ok(applied)
    }

    pub(in crate::state) fn add_learner(
        &mut self,
        command: &Command,
        shard: ShardId,
        node: NodeId,
    ) -> Result<Applied, Refused> {
        let chain = self.chain(shard)?;
        let info = self.registered(node)?;
        if chain.position(node).is_some() {
            return Err(reconfigure::entry_exists(chain, info));
        }
        if chain.members.len() >= catena_proto::limits::CHAIN_MEMBERS_MAX {
            return Err(reconfigure::full(chain));
        }
        self.check_not_splitting(shard)?;
        self.check_merge_allows(shard, None)?;
        self.check_unwanted(command, shard, node)?;
        self.check_may_join(chain, node)?;
        let disk = info.disk;
        let mut learners: Vec<Learner> = self.created_config().learners_of(shard).to_vec();
        if learners.iter().any(|l| l.node == node) {
            return Ok(Applied::Kept);
        }
        let most = match command.by {
            Controller::Operator => LEARNERS_PER_SHARD_MAX,
            _ => self.learners_max(),
        };
        if learners.len() >= most {
            return Err(Refused::Invalid(format!(
                "shard {shard} already has {} learners, and the limit is {most}: wait until \
                 one becomes a member, or drop one",
                learners.len()
            )));
        }
        learners.push(Learner { shard, node, disk });
        learners.sort();
        let delta = self.publish(vec![DeltaItem::Learners(shard, learners)]);
        self.log_member(command, "add-learner", shard, node);
        Ok(Applied::Changed(delta))
    }

    pub(in crate::state) fn drop_learner(
        &mut self,
        command: &Command,
        shard: ShardId,
        node: NodeId,
    ) -> Result<Applied, Refused> {
        self.chain(shard)?;
        let mut learners = self.created_config().learners_of(shard).iter();
        if !learners.any(|l| l.node == node) {
            return Ok(Applied::Kept);
        }
        let delta = self.publish(vec![self.learners_without(shard, node)]);
        self.record_fact(command, Fact::LearnerDropped(shard));
        self.log_member(command, "drop-learner", shard, node);
        Ok(Applied::Changed(delta))
    }

    pub(in crate::state) fn want_member(
        &mut self,
        command: &Command,
        shard: ShardId,
        node: NodeId,
    ) -> Result<Applied, Refused> {
        let disk = self.registered(node)?.disk;
        self.check_not_draining(node)?;
        self.check_request_outlasts_merge(command, shard)?;
        let is_member = self.chain(shard)?.member(node, disk).is_some();
        let record = self.record_mut(shard)?;
        let forgiven = record.unwanted.remove(&node);
        let stays = record.moves.remove(&node).is_some();
        let wanted = !is_member && record.wanted.insert(node);
        if forgiven || stays || wanted {
            self.log_member(command, "want-member", shard, node);
        }
        Ok(Applied::Kept)
    }

    pub(in crate::state) fn unwant_member(
        &mut self,
        command: &Command,
        shard: ShardId,
        node: NodeId,
    ) -> Result<Applied, Refused> {
        self.registered(node)?;
        let record = self.record_mut(shard)?;
        record.wanted.remove(&node);
        if record.unwanted.insert(node) {
            // No controller may add the node any more, so a move to it could never end.
            record.moves.retain(|_, to| *to != node);
            self.log_member(command, "unwant-member", shard, node);
        }
        Ok(Applied::Kept)
    }

    /// Refuses a controller's command that would bring back a node that an operator removed. The
    /// command may have been in flight at the time.
    pub(in crate::state) fn check_unwanted(
        &self,
        command: &Command,
        shard: ShardId,
        node: NodeId,
    ) -> Result<(), Refused> {
        if command.by != Controller::Operator && self.record(shard)?.unwanted.contains(&node) {
            return Err(Refused::Invalid(format!(
                "an operator removed node {node} from shard {shard}: to add it again, run \
                 `catena chain add-member {shard} {node}`"
            )));
        }
        Ok(())
    }

    /// C1: publishes the next config of a chain, followed by `rest`. Members whose membership
    /// period continues stay in sync.
    fn replace_chain(
        &mut self,
        next: ChainConfig,
        rest: Vec<DeltaItem>,
    ) -> Result<Applied, Refused> {
        let held = self.chain(next.shard)?.clone();
        assert!(
            next.epoch == held.epoch.next() || next.epoch == self.recovery_epoch(&held),
            "C1: each change of a chain raises its epoch by one, unless it voids a merge (J7)"
        );
        self.record_mut(next.shard)?.carry_over(&held, &next);
        let shard = next.shard;
        let items = std::iter::once(DeltaItem::Chain(next)).chain(rest);
        let delta = self.publish(items.collect());
        self.clear_completed_placement(shard);
        Ok(Applied::Changed(delta))
    }

    pub(in crate::state) fn chain_at(
        &self,
        shard: ShardId,
        expected: Epoch,
    ) -> Result<&ChainConfig, Refused> {
        let chain = self.chain(shard)?;
        if chain.epoch != expected {
            return Err(Refused::EpochMoved {
                shard,
                held: chain.epoch,
                expected,
            });
        }
        Ok(chain)
    }

    pub(in crate::state) fn registered(&self, node: NodeId) -> Result<&NodeInfo, Refused> {
        let config: &Arc<_> = self.created_config();
        config.nodes.get(&node).ok_or(Refused::NoNode(node))
    }

    pub(in crate::state) fn record(&self, shard: ShardId) -> Result<&ShardRecord, Refused> {
        self.shards.get(&shard).ok_or_else(|| self.no_shard(shard))
    }

    pub(in crate::state) fn record_mut(
        &mut self,
        shard: ShardId,
    ) -> Result<&mut ShardRecord, Refused> {
        self.record(shard)?;
        self.shards.get_mut(&shard).ok_or(Refused::NoShard(shard))
    }

    /// Applies `change` to the `affected` records, without copying the others.
    pub(in crate::state) fn change_records(
        &mut self,
        affected: impl Fn(&ShardRecord) -> bool,
        change: impl Fn(&mut ShardRecord),
    ) {
        let records = self.shards.iter().filter(|(_, record)| affected(record));
        let shards: Vec<ShardId> = records.map(|(shard, _)| *shard).collect();
        for shard in shards {
            if let Some(record) = self.shards.get_mut(&shard) {
                change(record);
            }
        }
    }

    pub(in crate::state) fn log_member(
        &mut self,
        command: &Command,
        action: &str,
        shard: ShardId,
        node: NodeId,
    ) {
        self.log(command, action, &format!("shard {shard} node {node}"));
    }

    /// Logs a removal together with its evidence, so that one event explains it.
    fn log_removal(&mut self, command: &Command, shard: ShardId, removal: &Removal) {
        let evidence = match &removal.evidence {
            Evidence::SeemsDead {
                survivor,
                survivor_reported,
                last_sign,
                witness,
            } => format!(
                "seems dead: last sign at {} ms, node {survivor} reported at {} ms, witness node {witness}",
                last_sign.as_millis(),
                survivor_reported.as_millis()
            ),
            Evidence::Lives {
                fellow: peer,
                epoch,
                ..
            } => {
                format!("node {peer} is in sync and reported epoch {epoch}")
            }
            Evidence::Unsynced => "not in sync".to_owned(),
        };
        let annotated = command.with_cause(&format!("{} ({evidence})", command.cause));
        self.log_member(&annotated, "remove-member", shard, removal.node);
    }
}
