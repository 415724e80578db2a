//! Which node is owed which push: at most one unacknowledged each, newer ones coalesce (DESIGN §4.2).
//!
//! Pure: the leader asks what is due, sends it, and tells what came of it. The runtime and the simulation drive this code.

use std::collections::BTreeMap;

use catena_proto::config::{ClusterConfig, ConfigPosition, Delta, DeltaItem};
use catena_proto::ids::NodeId;
use catena_proto::level::Level;

use crate::state::MasterState;

/// Items of a push, as long as the snapshot store knows most of them: bulk is read there (DESIGN §4.2). So many are some
/// tens of kilobytes, less than a node's own reports of a minute.
const ITEMS_MAX: usize = 500;

/// One node's subscription.
#[derive(Clone, Debug, Default)]
struct PushState {
    /// What it has accepted and persisted.
    acked: ConfigPosition,
    /// The push that is not acknowledged yet.
    in_flight: Option<ConfigPosition>,
    /// Everything is to be sent once more, whatever it says it has.
    resend_all: bool,
    /// The newest push that it refused, in whole or in part. Only [`PushTracker::again`] repeats it.
    refused: Option<ConfigPosition>,
    /// A refusal does not say whether the node moved, so the next push waits for a report.
    awaits_report: bool,
}

/// All subscriptions of this leader.
#[derive(Clone, Debug, Default)]
pub struct PushTracker {
    nodes: BTreeMap<NodeId, PushState>,
}

/// What a node gets next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DuePush {
    /// What changed since the state that it holds.
    Since(ConfigPosition),
    /// Every chain and the settings, on top of what it holds: it refused something, or does not act on it.
    Anew(ConfigPosition),
}

impl PushTracker {
    /// A node subscribed, and holds this.
    pub fn on_open(&mut self, node: NodeId, held: ConfigPosition) {
        let state = PushState {
            acked: held,
            ..PushState::default()
        };
        self.nodes.insert(node, state);
    }

    /// Its subscription is over.
    pub fn on_close(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// What is due to each node with nothing under way, members of the state's newest changes or not: in order of ids.
    #[must_use]
    pub fn due(&self, newest: ConfigPosition) -> Vec<(NodeId, DuePush)> {
        self.nodes
            .iter()
            .filter(|(_, d)| d.in_flight.is_none() && !d.awaits_report)
            .filter_map(|(node, d)| match d.resend_all {
                true => Some((*node, DuePush::Anew(d.acked))),
                false if d.acked < newest && d.refused < Some(newest) => {
                    Some((*node, DuePush::Since(d.acked)))
                }
                false => None,
            })
            .collect()
    }

    /// A push left.
    pub fn on_sent(&mut self, node: NodeId, to: ConfigPosition) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.in_flight = Some(to);
            state.resend_all = false;
        }
    }

    /// The node answered a push; an answer to none that is under way says nothing.
    pub fn on_ack(&mut self, node: NodeId, to: ConfigPosition) {
        let state = self.nodes.get_mut(&node);
        if let Some(state) = state.filter(|d| d.in_flight == Some(to)) {
            state.in_flight = None;
            state.acked = state.acked.max(to);
        }
    }

    /// The node refused some or all of a push. That is no acknowledgement.
    pub fn on_refusal(&mut self, node: NodeId, to: ConfigPosition) {
        let state = self.nodes.get_mut(&node);
        if let Some(state) = state.filter(|d| d.in_flight == Some(to)) {
            state.in_flight = None;
            state.refused = Some(to);
            state.awaits_report = true;
        }
    }

    /// The node reported the position that it has persisted.
    pub fn on_report(&mut self, node: NodeId, acked: ConfigPosition) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.acked = state.acked.max(acked);
            state.awaits_report = false;
        }
    }

    /// Whether the node has answered the push of this state: what it lacks then, no ordinary push brings.
    #[must_use]
    pub fn has_responded(&self, node: NodeId, newest: ConfigPosition) -> bool {
        let state = self.nodes.get(&node);
        state.is_some_and(|d| {
            d.in_flight.is_none() && (d.acked >= newest || d.refused >= Some(newest))
        })
    }

    /// The loop wants everything sent to this node once more, also if a push to it is still without an answer.
    pub fn resend(&mut self, node: NodeId) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.in_flight = None;
            state.resend_all = true;
        }
    }
}

/// The delta that leads from `held` to the newest state. `None` if there is none, or if the snapshot store has most of a
/// long one: the node reads it there, and comes back for the rest.
#[must_use]
pub fn catch_up_delta(state: &MasterState, held: ConfigPosition) -> Option<Delta> {
    let items = state.items_since(held)?;
    let stored = state.snapshot_position();
    if items > ITEMS_MAX && stored > held && 2 * state.items_since(stored)? <= items {
        return None;
    }
    state.delta_since(held)
}

/// Whether saying everything once more is bulk: too much for a node that is only waiting for its turn.
#[must_use]
pub fn is_large_config(config: &ClusterConfig) -> bool {
    config.chains.len() > ITEMS_MAX
}

/// The delta that says everything once more: each item is accepted or refused by itself, and what the node has
/// already is "the same" to it (C1).
#[must_use]
pub fn full_delta(config: &ClusterConfig, base: ConfigPosition) -> Delta {
    let chains = config.chains.values().cloned().map(DeltaItem::Chain);
    let nodes = config.nodes.values().cloned().map(DeltaItem::Node);
    let rest = [
        DeltaItem::Settings(config.settings.clone()),
        DeltaItem::Candidate(config.candidate.clone()),
        DeltaItem::Masters(config.masters.clone()),
    ];
    // Nodes of the first release cannot read this item, and would refuse it for ever.
    let level = (config.level > Level::RELEASE_0_1).then_some(DeltaItem::Level(config.level));
    let learners = config
        .chains
        .keys()
        .map(|shard| DeltaItem::Learners(*shard, config.learners_of(*shard).to_vec()));
    Delta {
        cluster: config.cluster,
        base,
        to: config.position,
        items: nodes
            .chain(chains)
            .chain(learners)
            .chain(rest)
            .chain(level)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use catena_proto::ids::{ConfigVersion, Generation};

    const NODE: NodeId = NodeId::new(1);

    fn at(version: u64) -> ConfigPosition {
        ConfigPosition {
            generation: Generation::ZERO,
            version: ConfigVersion::new(version),
        }
    }

    #[test]
    fn one_push_at_a_time_and_newer_ones_coalesce() {
        let mut pushes = PushTracker::default();
        pushes.on_open(NODE, at(1));
        assert_eq!(pushes.due(at(1)), vec![]);
        assert_eq!(pushes.due(at(2)), vec![(NODE, DuePush::Since(at(1)))]);
        pushes.on_sent(NODE, at(2));
        assert_eq!(pushes.due(at(5)), vec![], "one is under way");
        pushes.on_ack(NODE, at(4));
        assert_eq!(pushes.due(at(5)), vec![], "that was no answer to it");
        assert!(
            !pushes.has_responded(NODE, at(2)),
            "it may have it, and has not said so"
        );
        pushes.on_ack(NODE, at(2));
        assert_eq!(pushes.due(at(5)), vec![(NODE, DuePush::Since(at(2)))]);
        assert!(pushes.has_responded(NODE, at(2)) && !pushes.has_responded(NODE, at(5)));
    }

    #[test]
    fn a_push_after_a_refusal_starts_at_the_reported_position() {
        for held in [at(1), at(2)] {
            let mut pushes = PushTracker::default();
            pushes.on_open(NODE, at(1));
            pushes.on_sent(NODE, at(2));
            pushes.on_refusal(NODE, at(2));
            assert_eq!(pushes.due(at(3)), vec![], "the base is unknown");
            pushes.on_report(NODE, held);
            assert_eq!(pushes.due(at(2)), vec![], "a refused push is not repeated");
            assert_eq!(pushes.due(at(3)), vec![(NODE, DuePush::Since(held))]);
        }
    }

    #[test]
    fn again_sends_everything_though_the_node_says_that_it_has_it() {
        let mut pushes = PushTracker::default();
        pushes.on_open(NODE, at(3));
        pushes.resend(NODE);
        assert_eq!(pushes.due(at(3)), vec![(NODE, DuePush::Anew(at(3)))]);
        pushes.on_sent(NODE, at(3));
        pushes.on_ack(NODE, at(3));
        assert_eq!(pushes.due(at(3)), vec![]);
        pushes.resend(NODE);
        pushes.on_close(NODE);
        assert_eq!(pushes.due(at(9)), vec![], "nobody is there");
    }
}
