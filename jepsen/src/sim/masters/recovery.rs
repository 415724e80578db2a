//! An operator who recovers a chain with the command that `catena why` prints.

use catena_chainnode::sim::World;
use catena_master::control::{DiscrepancyAges, Target, explain, recovery_changes};
use catena_master::state::{ChainStep, Change};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::time::Mono;

use super::Masters;

impl Masters {
    /// Executes `op recover suggested`. It does nothing while `why` suggests no recovery, or while a
    /// node does not report, because that node may have more data.
    pub(super) fn recover_as_suggested(&mut self, world: &mut World, shard: ShardId) {
        let mut adopted = Vec::new();
        for change in self.suggested_recovery(world, shard).unwrap_or_default() {
            match &change {
                Change::AdoptSplits { chains, .. } => adopted.clone_from(chains),
                Change::ReconfigureChain {
                    shard,
                    step: ChainStep::Recover { node, .. },
                    ..
                } => {
                    let adopted = adopted.iter().find(|chain| chain.shard == *shard);
                    world.within(*shard, |world| world.check_recovery(node.get(), adopted));
                }
                _ => {}
            }
            self.submit(world, change);
        }
    }

    /// Returns the version target of a recovery, which follows the clock as an operator's does.
    pub(super) fn version_target(now: Mono) -> Seq {
        Seq::new(now.as_millis() * 100)
    }

    fn suggested_recovery(&self, world: &World, shard: ShardId) -> Option<Vec<Change>> {
        let master = &self.masters[self.leader?];
        let (state, observed) = (&master.state, master.term.as_ref()?.leader.observed());
        let reports = |n: &u64| {
            observed.node(NodeId::new(*n)).is_some_and(|seen| {
                Some(seen.incarnation) == world.incarnation_of(*n) && seen.is_reporting(world.now)
            })
        };
        if self.in_flight() > 0 || !world.nodes.keys().all(reports) {
            return None;
        }
        let (target, ages, now) = (Target::Chain(shard), DiscrepancyAges::default(), world.now);
        let why = explain(
            target,
            state,
            observed,
            &self.found,
            &ages,
            now,
            Self::wall(now),
        )?;
        let command = format!("`catena chain recover {shard} ");
        let (_, rest) = why
            .to_do
            .iter()
            .find_map(|line| line.split_once(&command))?;
        let node = NodeId::new(rest.split_once('`')?.0.parse().ok()?);
        let chain = state.config()?.chains.get(&shard)?;
        let target = Self::version_target(now);
        Some(recovery_changes(
            state,
            observed,
            chain,
            (node, target),
            now,
        ))
    }
}
