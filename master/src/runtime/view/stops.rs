//! The verdicts on planned stops, the copies of chains and the states of nodes, for the API.

use std::time::Duration;

use catena_proto::ids::{NodeId, ShardId};
use catena_proto::stop::Process;
use catena_proto::wire;

use super::LeaderView;
use crate::control::NodeState;
use crate::control::stop::{
    StopFacts, StopVerdict, history_holders, may_stop, node_verdicts, running_copies,
};

/// Returns a verdict, with the time for which the process still has a permit.
pub(crate) fn response(verdict: &StopVerdict, permit_left: Option<Duration>) -> wire::StopResponse {
    let (verdict, why) = match verdict {
        StopVerdict::Yes => (wire::StopVerdict::Yes, String::new()),
        StopVerdict::No(obstacle) => (wire::StopVerdict::No, obstacle.to_string()),
        StopVerdict::Never(limit) => (wire::StopVerdict::Never, limit.to_string()),
    };
    let left_ms = permit_left.unwrap_or_default().as_millis();
    wire::StopResponse {
        verdict: verdict.into(),
        why,
        permit_left_ms: u64::try_from(left_ms).unwrap_or(u64::MAX),
    }
}

impl LeaderView {
    /// Adds the verdict on each process, the state of each node, and the copies of each chain.
    pub(crate) fn with_stops(mut self, facts: &StopFacts<'_>) -> Self {
        let Some(config) = facts.state.config() else {
            return self;
        };
        let respond = |process, verdict| response(&verdict, facts.permits.get(&process).copied());
        let mut verdicts = node_verdicts(facts);
        let holders = history_holders(facts.state, facts.observed, facts.now);
        // A new leader must not end a drain before it knows who is copying.
        let lacks_reports = facts.observed.awaits_nodes(config, facts.now);
        for view in &mut self.nodes {
            let node = NodeId::new(view.node_id);
            view.stop = verdicts
                .remove(&node)
                .map(|verdict| respond(Process::Node(node), verdict));
            view.has_needed_history = lacks_reports || holders.contains_key(&node);
            health(facts, node).clone_into(&mut view.health);
        }
        let masters = facts.masters.iter().map(|standing| {
            let process = Process::Master(standing.master);
            wire::MasterStop {
                master_id: standing.master.get(),
                stop: Some(respond(process, may_stop(facts, process))),
            }
        });
        self.master_stops = masters.collect();
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        for view in &mut self.chains {
            let Some(chain) = config.chains.get(&ShardId::new(view.shard_id)) else {
                continue;
            };
            let mut members = chain.members.iter();
            let is_known = !members.any(|m| facts.observed.is_unknown(m.node, facts.now));
            view.copies = is_known.then(|| count(running_copies(facts, chain)));
            view.min_copies = count(config.floors.min_copies_of(chain.shard));
            view.is_below_floor = config.floors.is_below(chain);
        }
        self
    }
}

/// Returns the stable name of a node's state. Nothing shows that a silent node is healthy.
fn health(facts: &StopFacts<'_>, node: NodeId) -> &'static str {
    match facts.observed.states().get(node).state {
        NodeState::Healthy if !facts.observed.is_reporting(node, facts.now) => "",
        NodeState::Healthy => "healthy",
        NodeState::Slow { .. } => "slow",
        NodeState::Stalled => "stalled",
        NodeState::Evicted { .. } => "evicted",
        NodeState::OnProbation { .. } => "probation",
    }
}
