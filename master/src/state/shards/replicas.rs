//! The number of replicas: the commands that set it, and the floor that follows it.
//!
//! From level 7, the number is published with the floors, so every node and every snapshot has it.
//! Nothing here changes a chain. The controllers refill the short ones, and shorten the long ones.

use catena_proto::config::{ChainConfig, ChainPhase, DeltaItem};
use catena_proto::floor::{Floors, default_min_copies};
use catena_proto::level::Level;
use catena_proto::limits::CHAIN_MEMBERS_MAX;
use serde::{Deserialize, Serialize};

use crate::state::command::{Applied, Change, Command, Controller, Refused};
use crate::state::{MasterState, Mutant};

/// The state of the number of replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicasState {
    /// No change is pending. A chain may have further members that an operator has added.
    #[default]
    Settled,
    /// The cluster began with too few nodes for the usual number, which it gets once it has them.
    Growing,
    /// Chains that are longer than the number are being shortened.
    Lowering,
    /// A restore has taken the number from the longest chain, so it may be too low.
    Unknown,
}

impl ReplicasState {
    pub(in crate::state) const fn is_settled(&self) -> bool {
        matches!(self, Self::Settled)
    }
}

impl MasterState {
    /// Returns the state of [`MasterState::replicas_wanted`].
    #[must_use]
    pub const fn replicas_state(&self) -> ReplicasState {
        self.plan.replicas_state
    }

    pub(in crate::state) fn create_growing(
        &mut self,
        command: &Command,
        creation: &Change,
    ) -> Result<Applied, Refused> {
        if !matches!(
            creation,
            Change::CreateCluster { .. } | Change::CreateWithScaling(_)
        ) {
            return Err(Refused::Invalid("it creates no cluster".to_owned()));
        }
        let applied = self.change(&Command {
            change: creation.clone(),
            ..command.clone()
        })?;
        // A repeated creation must leave the existing cluster as it is.
        if matches!(applied, Applied::Changed(_)) {
            self.plan.replicas_state = ReplicasState::Growing;
        }
        Ok(applied)
    }

    pub(in crate::state) fn set_replicas(
        &mut self,
        command: &Command,
        replicas: usize,
    ) -> Result<Applied, Refused> {
        // An operator may have chosen another number while a controller's command was in flight.
        if command.by != Controller::Operator && self.replicas_state() != ReplicasState::Growing {
            return Ok(Applied::Kept);
        }
        self.check_replicas(replicas).map_err(Refused::Invalid)?;
        let config = self.created_config();
        let is_new = config.floors.replicas != Some(replicas) || config.floors.is_growing;
        // A node is not ready while a chain lists it as lost.
        let whole = config.lost_members.keys().filter(|shard| {
            let chain = config.chains.get(shard);
            chain.is_some_and(|chain| chain.members.len() >= replicas)
        });
        let items = Vec::from_iter(whole.map(|shard| DeltaItem::LostMembers(*shard, Vec::new())));
        (self.plan.replicas, self.plan.replicas_state) = (replicas, ReplicasState::Lowering);
        let borrowing = self.shards().filter(|(_, it)| !it.stand_ins.is_empty());
        for shard in Vec::from_iter(borrowing.map(|(shard, _)| *shard)) {
            self.settle_stand_ins(shard);
        }
        if is_new {
            let annotated = command.with_cause(&format!("{} (replicas {replicas})", command.cause));
            self.log(&annotated, "set-replicas", "cluster");
        }
        if items.is_empty() {
            return Ok(Applied::Kept);
        }
        Ok(Applied::Changed(self.publish(items)))
    }

    fn check_replicas(&self, replicas: usize) -> Result<(), String> {
        let config = self.created_config();
        let floors = &config.floors;
        let nodes = config.nodes.keys().filter(|node| !self.is_draining(**node));
        let nodes = nodes.count();
        let follows = floors.replicas.is_some() && !floors.is_chosen;
        let of_cluster = if follows { 1 } else { floors.min_copies };
        let floor = floors.shards.values().fold(of_cluster, |a, b| a.max(*b));
        Err(if config.level < Level::RELEASE_0_7 {
            format!(
                "changing the number of replicas needs protocol level 7, and the cluster is at level \
                 {}: run catena 0.7 or later on every master and registered node, and do not pause \
                 the rollout controller",
                config.level
            )
        } else if config.chains.is_empty() {
            "the cluster is still waiting for its first nodes: start them".to_owned()
        } else if !(1..=CHAIN_MEMBERS_MAX).contains(&replicas) {
            format!("a chain has 1 to {CHAIN_MEMBERS_MAX} members, not {replicas}")
        } else if replicas > nodes.max(self.plan.replicas) {
            format!(
                "{replicas} replicas need as many nodes, and the cluster has only {nodes}, drained \
                 ones aside: start more nodes first"
            )
        } else if replicas < floor {
            format!(
                "a write needs {floor} copies, which is more than a chain would have: first \
                 lower the floor with `catena chain min-copies {replicas}`"
            )
        } else {
            return Ok(());
        })
    }

    /// Takes the number from the floors of a snapshot or a node. Those from below level 7 show only
    /// that it is at least the highest floor.
    pub(in crate::state) fn adopt_replicas(&mut self) {
        let floors = &self.created_config().floors;
        let highest = floors
            .shards
            .values()
            .fold(floors.min_copies, |a, b| a.max(*b));
        let (replicas, is_unset) = (floors.replicas, floors.is_unset());
        let state = match self.replicas_state() {
            _ if floors.is_growing => ReplicasState::Growing,
            ReplicasState::Lowering if replicas == Some(self.plan.replicas) => {
                ReplicasState::Lowering
            }
            _ => ReplicasState::Settled,
        };
        match replicas.filter(|_| !self.has_mutant(Mutant::ReplicasNotAdopted)) {
            Some(replicas) => (self.plan.replicas, self.plan.replicas_state) = (replicas, state),
            None if is_unset => {}
            None => self.plan.replicas = self.plan.replicas.max(highest),
        }
    }

    /// Takes the leader's word on whether the number is known, if `level` begins to publish it.
    pub(in crate::state) fn agree_on_replicas(&mut self, level: Level, is_unknown: bool) {
        if self.created_config().level >= Level::RELEASE_0_7 || level < Level::RELEASE_0_7 {
            return;
        }
        self.plan.replicas_state = match self.replicas_state() {
            _ if is_unknown => ReplicasState::Unknown,
            ReplicasState::Unknown => ReplicasState::Settled,
            state => state,
        };
    }

    /// Ends a lowering once no chain is too long, or could become so through a learner.
    pub(in crate::state) fn end_lowering(&mut self) {
        if self.replicas_state() != ReplicasState::Lowering {
            return;
        }
        let (config, replicas) = (self.created_config(), self.plan.replicas);
        let fits =
            |it: &ChainConfig| it.members.len() + config.learners_of(it.shard).len() <= replicas;
        if config.chains.values().all(fits) {
            self.plan.replicas_state = ReplicasState::Settled;
        }
    }

    /// Returns the floors with the number of replicas and the floor that follows from it, unless the
    /// published ones have both.
    pub(super) fn floors_with_replicas(&self) -> Option<Floors> {
        let (config, state) = (self.created_config(), self.replicas_state());
        if config.level < Level::RELEASE_0_7 || state == ReplicasState::Unknown {
            return None;
        }
        let (held, replicas) = (&config.floors, self.plan.replicas);
        let default = default_min_copies(replicas);
        // Level 6 has not recorded who set a floor, but only an operator can have set an unusual one.
        // The floor of a single shard has published that of the cluster too, as 1.
        let was_set = !held.is_unset() && (held.min_copies > 1 || held.shards.is_empty());
        let was_unusual = held.replicas.is_none() && was_set && held.min_copies != default;
        let is_chosen = held.is_chosen || was_unusual;
        let min_copies = match self.plan.min_copies {
            Some(first) if held.is_unset() => first,
            // A higher floor would stop the writes of a chain that is still being filled.
            _ if is_chosen || (default > held.min_copies && !self.are_chains_whole()) => {
                held.min_copies
            }
            _ => default,
        };
        let is_growing = state == ReplicasState::Growing;
        let published = (
            held.replicas,
            held.is_growing,
            held.is_chosen,
            held.min_copies,
        );
        (published != (Some(replicas), is_growing, is_chosen, min_copies)).then(|| Floors {
            replicas: Some(replicas),
            is_growing,
            is_chosen,
            min_copies,
            ..held.clone()
        })
    }

    fn are_chains_whole(&self) -> bool {
        self.chains_with_records().all(|(chain, record)| {
            chain.phase == ChainPhase::Serving && record.in_sync.len() >= self.plan.replicas
        })
    }

    /// Logs a change of the cluster's floor that no operator has requested.
    pub(super) fn log_followed_floor(&mut self, command: &Command, floors: &Floors) {
        let config = self.created_config();
        let is_first = config.floors.is_unset() && self.plan.min_copies.is_some();
        if floors.min_copies != config.floors.min_copies && !is_first {
            let (replicas, min_copies) = (self.plan.replicas, floors.min_copies);
            let cause = format!("the floor follows {replicas} replicas (min_copies {min_copies})");
            self.log(&command.with_cause(&cause), "set-min-copies", "cluster");
        }
    }
}
