//! The rules about copies, checked at every step like those in `rules`: the budgets of state
//! transfers, and the floor.

use std::collections::BTreeSet;

use catena_master::control::{Observed, limits};
use catena_master::state::{ChainStep, Change, Command, Controller, MasterState};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::time::Mono;

use crate::control::rules::serves;

/// The learners that began without a replica.
#[derive(Clone, Debug, Default)]
pub(super) struct Transfers(BTreeSet<(ShardId, NodeId)>);

impl Transfers {
    /// A move counts all transfers against its budget, and a repair those of its own kind that are as
    /// urgent. A chain below its floor has no budget.
    pub(super) fn check(&mut self, state: &MasterState, observed: &Observed, commands: &[Command]) {
        let Some(config) = state.config() else {
            return;
        };
        let mut learners = BTreeSet::from_iter(config.learners.iter().map(|l| (l.shard, l.node)));
        self.0.retain(|learner| learners.contains(learner));
        let record = |shard| state.shard(shard).expect("a record");
        let is_short = |shard| config.chains[&shard].members.len() < state.replicas_wanted();
        let is_single = |shard| record(shard).in_sync().len() < 2;
        for command in commands {
            if let Change::DropLearner { shard, node } = command.change {
                learners.remove(&(shard, node));
            }
            let Change::AddLearner { shard, node } = command.change else {
                continue;
            };
            learners.insert((shard, node));
            let is_copy = observed.node(node).and_then(|s| s.replica(shard)).is_none();
            self.0.extend(is_copy.then_some((shard, node)));
            let competes = |other: &&(ShardId, NodeId)| {
                let is_as_urgent = !is_copy || !is_single(shard) || is_single(other.0);
                !is_short(shard)
                    || (is_short(other.0) && self.0.contains(other) == is_copy && is_as_urgent)
            };
            let most = if is_short(shard) || record(shard).wanted().contains(&node) {
                limits::transfers_max(config.nodes.len())
            } else {
                limits::moves_max(config.nodes.len())
            };
            let count = learners.iter().filter(competes).count();
            assert!(
                count <= most || config.floors.is_below(&config.chains[&shard]),
                "{count} concurrent transfers exceed the limit of {most}: {command:?}"
            );
        }
    }
}

/// Only the removal of a member that blocks its chain may leave fewer copies than the floor.
pub(super) fn assert_floor_kept(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    command: &Command,
) {
    let Change::ReconfigureChain {
        shard,
        step: ChainStep::Remove(removals),
        ..
    } = &command.change
    else {
        return;
    };
    let config = state.config().expect("created");
    let in_sync = state.shard(*shard).expect("a record").in_sync();
    let stays = |node: &&NodeId| removals.iter().all(|removal| removal.node != **node);
    let copies = in_sync.iter().filter(stays).count();
    let is_voluntary =
        command.by != Controller::Membership || serves(state, observed, now, &config.chains[shard]);
    assert!(
        !is_voluntary || copies == in_sync.len() || copies >= config.floors.min_copies_of(*shard),
        "a voluntary step leaves {copies} copies: {command:?}"
    );
}
