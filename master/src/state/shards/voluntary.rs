//! The rule that no voluntary step takes a chain below its floor.
//!
//! A step is voluntary if it removes a copy that works. A chain that has no copy to spare grows
//! first: a move adds its target, and a reordering borrows a *stand-in*, which leaves at the end.
//! Floors exist only from level 6, so nothing here changes the effect of a command below it.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::limits::CHAIN_MEMBERS_MAX;

use super::placement::next_to_rejoin;
use crate::state::command::{Command, Controller, Evidence, Refused, Removal};
use crate::state::{MasterState, Mutant, ShardRecord};

/// The refusal of a removal that would leave fewer copies than the floor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "without node {node}, shard {shard} would have {copies} of the {floor} in-sync copies that its \
     floor requires, and would refuse writes: add a member first with `catena chain add-member \
     {shard} NODE`, or lower the floor with `catena chain min-copies {} --shard {shard}`",
    (*.copies).max(1)
)]
pub(crate) struct TooFewCopies {
    pub(crate) shard: ShardId,
    pub(crate) node: NodeId,
    pub(crate) copies: usize,
    pub(crate) floor: usize,
}

impl MasterState {
    /// Returns the number of in-sync members that a voluntary step must leave in a chain.
    pub(crate) fn copies_to_keep(&self, shard: ShardId) -> usize {
        match self.config() {
            Some(config) if !self.has_mutant(Mutant::FloorIgnored) => {
                config.floors.min_copies_of(shard)
            }
            _ => 1,
        }
    }

    /// Checks that the chain keeps its floor if `node` leaves and `copies` in-sync members stay.
    /// Rule M2 protects the last copy, with messages of its own.
    pub(crate) fn check_copies(
        &self,
        shard: ShardId,
        node: NodeId,
        copies: usize,
    ) -> Result<(), TooFewCopies> {
        let floor = self.copies_to_keep(shard);
        if floor == 1 || copies >= floor {
            return Ok(());
        }
        Err(TooFewCopies {
            shard,
            node,
            copies,
            floor,
        })
    }

    /// Refuses the voluntary removal of a live copy that the floor needs.
    ///
    /// The membership controller's removals are exempt. A member that blocks its chain may be alive,
    /// and the evidence does not show that, so that controller checks its evictions itself.
    pub(super) fn check_voluntary_removal(
        &self,
        command: &Command,
        shard: ShardId,
        removals: &[Removal],
    ) -> Result<(), Refused> {
        let is_live = |removal: &&Removal| matches!(removal.evidence, Evidence::Lives { .. });
        let in_sync = self.record(shard)?.in_sync();
        let mut live = removals.iter().filter(is_live);
        let copy = live.find(|removal| in_sync.contains(&removal.node));
        let Some(copy) = copy.filter(|_| command.by != Controller::Membership) else {
            return Ok(());
        };
        let stays = |node: &&NodeId| removals.iter().all(|removal| removal.node != **node);
        self.check_copies(shard, copy.node, in_sync.iter().filter(stays).count())
            .map_err(|too_few| Refused::Invalid(too_few.to_string()))
    }

    /// Returns true if the chain must grow beyond its desired length before a member can rejoin.
    pub(crate) fn needs_stand_in(&self, chain: &ChainConfig) -> bool {
        let floor = self.copies_to_keep(chain.shard);
        floor > 1 && floor >= chain.members.len().max(self.replicas_wanted())
    }

    /// Refuses a reordering that needs a stand-in, if no registered node could be one.
    pub(crate) fn check_reordering(&self, chain: &ChainConfig) -> Result<(), Refused> {
        let shard = chain.shard;
        let unwanted = self.record(shard)?.unwanted();
        let is_spare = |node: &NodeId| {
            chain.position(*node).is_none() && !self.is_draining(*node) && !unwanted.contains(node)
        };
        let mut nodes = self.created_config().nodes.keys();
        if !self.needs_stand_in(chain)
            || (chain.members.len() < CHAIN_MEMBERS_MAX && nodes.any(is_spare))
        {
            return Ok(());
        }
        Err(Refused::Invalid(self.describe_no_stand_in(shard)))
    }

    /// Explains that a chain cannot be reordered for lack of a stand-in, with the remedies.
    pub(crate) fn describe_no_stand_in(&self, shard: ShardId) -> String {
        let floor = self.copies_to_keep(shard);
        format!(
            "a reordering would take shard {shard} below its floor of {floor} copies, and no node \
             can join it meanwhile: start a spare node, or lower the floor with \
             `catena chain min-copies {} --shard {shard}`",
            floor - 1
        )
    }

    /// Returns the number of members that the chain should have now, including a stand-in.
    pub(crate) fn length_wanted(&self, chain: &ChainConfig, record: &ShardRecord) -> usize {
        let wanted = self.replicas_wanted();
        if record.order.is_empty() {
            return wanted;
        }
        let members: Vec<NodeId> = chain.members.iter().map(|member| member.node).collect();
        let floor = self.copies_to_keep(chain.shard);
        if floor > 1 && next_to_rejoin(&members, &record.order).is_some() {
            wanted.max(floor + 1)
        } else {
            wanted
        }
    }

    /// Returns true if `node` would join `chain` only for the time of its reordering.
    pub(super) fn joins_as_stand_in(&self, chain: &ChainConfig, node: NodeId) -> bool {
        self.shard(chain.shard).is_some_and(|record| {
            (self.replicas_wanted()..self.length_wanted(chain, record))
                .contains(&chain.members.len())
                && !record.order.contains(&node)
                && !record.wanted.contains(&node)
        })
    }

    /// Forgets the stand-ins that have left, or that the chain needs for its desired length.
    pub(super) fn settle_stand_ins(&mut self, shard: ShardId) {
        let wanted = self.replicas_wanted();
        let has_any = self.shard(shard).is_some_and(|r| !r.stand_ins.is_empty());
        let Some(chain) = self.chain(shard).ok().filter(|_| has_any).cloned() else {
            return;
        };
        if let Ok(record) = self.record_mut(shard) {
            let is_temporary = !record.order.is_empty() || chain.members.len() > wanted;
            let stand_ins = &mut record.stand_ins;
            stand_ins.retain(|node| is_temporary && chain.position(*node).is_some());
        }
    }
}
