//! Flow control for config pushes: at most one unacknowledged push per node, with newer changes
//! coalesced into the next.
//!
//! This module is pure. The leader queries what is due, sends it, and records the responses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use catena_proto::config::{ClusterConfig, ConfigPosition, Delta, DeltaItem};
use catena_proto::ids::NodeId;

use crate::state::MasterState;

/// The maximum number of items in a pushed delta whose changes are mostly in the snapshot store
/// already. A node that is further behind reads the store instead. This many items take tens of
/// kilobytes, less than a minute of the node's own reports.
const ITEMS_MAX: usize = 500;

/// The push state of one subscription.
#[derive(Clone, Debug, Default)]
struct PushState {
    /// The position that the node has accepted and persisted.
    acked: ConfigPosition,
    /// The target position of the unacknowledged push.
    in_flight: Option<ConfigPosition>,
    /// True if the full config must be sent, regardless of `acked`.
    resend_all: bool,
    /// The newest push that the node refused, fully or in part. Only [`PushTracker::resend`]
    /// repeats it.
    refused: Option<ConfigPosition>,
    /// True after a refusal, which does not reveal the node's position. The next push waits for a
    /// report.
    awaits_report: bool,
}

/// The push state of all subscriptions of this leader.
#[derive(Clone, Debug, Default)]
pub struct PushTracker {
    nodes: BTreeMap<NodeId, PushState>,
}

/// The next push for a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DuePush {
    /// A delta with the changes since this position, which the node holds.
    Since(ConfigPosition),
    /// The full config, as a delta from this position. It is sent to a node that has refused an
    /// item or has not applied it.
    Anew(ConfigPosition),
}

impl PushTracker {
    /// Records a new subscription of a node that holds `held`.
    pub fn on_open(&mut self, node: NodeId, held: ConfigPosition) {
        let state = PushState {
            acked: held,
            ..PushState::default()
        };
        self.nodes.insert(node, state);
    }

    /// Records the end of a node's subscription.
    pub fn on_close(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Returns the push that is due for each node without one in flight, ordered by node ID.
    #[must_use]
    pub fn due(&self, newest: ConfigPosition) -> Vec<(NodeId, DuePush)> {
        self.nodes
            .iter()
            .filter(|(_, d)| d.in_flight.is_none() && !d.awaits_report)
            .filter_map(|(node, d)| {
                if d.resend_all {
                    return Some((*node, DuePush::Anew(d.acked)));
                }
                // Repeating a refused push at once would only be refused again, in a tight loop.
                let is_behind = d.acked < newest && d.refused < Some(newest);
                is_behind.then_some((*node, DuePush::Since(d.acked)))
            })
            .collect()
    }

    /// Records that a push to position `to` was sent.
    pub fn on_sent(&mut self, node: NodeId, to: ConfigPosition) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.in_flight = Some(to);
            state.resend_all = false;
        }
    }

    /// Records an acknowledgment. It is ignored unless it matches the push in flight.
    pub fn on_ack(&mut self, node: NodeId, to: ConfigPosition) {
        let state = self.nodes.get_mut(&node);
        if let Some(state) = state.filter(|d| d.in_flight == Some(to)) {
            state.in_flight = None;
            state.acked = state.acked.max(to);
        }
    }

    /// Records that the node refused some or all of a push, which does not count as an
    /// acknowledgment.
    pub fn on_refusal(&mut self, node: NodeId, to: ConfigPosition) {
        let state = self.nodes.get_mut(&node);
        if let Some(state) = state.filter(|d| d.in_flight == Some(to)) {
            state.in_flight = None;
            state.refused = Some(to);
            state.awaits_report = true;
        }
    }

    /// Records the persisted position from a node's report.
    pub fn on_report(&mut self, node: NodeId, acked: ConfigPosition) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.acked = state.acked.max(acked);
            state.awaits_report = false;
        }
    }

    /// Returns true if the node has accepted or refused the push of `newest`, so that no regular
    /// push is pending for it.
    #[must_use]
    pub fn has_responded(&self, node: NodeId, newest: ConfigPosition) -> bool {
        let state = self.nodes.get(&node);
        state.is_some_and(|d| {
            d.in_flight.is_none() && (d.acked >= newest || d.refused >= Some(newest))
        })
    }

    /// Schedules a push of the full config, even if another push is unacknowledged.
    pub fn resend(&mut self, node: NodeId) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.in_flight = None;
            state.resend_all = true;
        }
    }
}

/// Returns the delta from `held` to the newest position. Returns `None` if the history does not
/// reach back, or if the delta is large and the snapshot store has most of it. The node then reads
/// the snapshot and subscribes again for the rest.
#[must_use]
pub fn catch_up_delta(state: &MasterState, held: ConfigPosition) -> Option<Delta> {
    let stored = state.snapshot_position();
    // The store helps only if it has most of what the node lacks. Otherwise the node would come
    // back for nearly the same delta.
    if stored > held
        && state.has_items_since(held, ITEMS_MAX + 1)
        && state.has_items_since(held, 2 * state.items_since(stored)?)
    {
        return None;
    }
    state.delta_since(held)
}

/// Returns true if the full config is too large to resend to a node that is merely waiting for its
/// push.
#[must_use]
pub fn is_large_config(config: &ClusterConfig) -> bool {
    config.chains.len() > ITEMS_MAX
}

/// Returns a delta with every item of the config. A node accepts or refuses each item separately,
/// and ignores those that it already has (C1).
#[must_use]
pub fn full_delta(config: &ClusterConfig, base: ConfigPosition) -> Delta {
    let chains = config.chains.values().cloned().map(DeltaItem::Chain);
    let retired = config.retired.iter();
    let retired = retired.map(|(shard, entry)| DeltaItem::Retired(*shard, Some(entry.clone())));
    let merges = config.merges.iter();
    let merges = merges.map(|(right, plan)| DeltaItem::Merge(*right, Some(plan.clone())));
    let nodes = config.nodes.values().cloned().map(DeltaItem::Node);
    let parents = config.parents.iter();
    let parents = parents.map(|(&child, &parent)| DeltaItem::Parent { child, parent });
    let rest = [
        DeltaItem::Settings(config.settings.clone()),
        DeltaItem::Candidate(config.candidate.clone()),
        DeltaItem::Masters(config.masters.clone()),
    ];
    let learners = config
        .chains
        .keys()
        .map(|shard| DeltaItem::Learners(*shard, config.learners_of(*shard).to_vec()));
    let shards = config.chains.keys();
    let lost_members =
        shards.map(|shard| DeltaItem::LostMembers(*shard, config.lost_members_of(*shard).to_vec()));
    let forced_thaw = Some(config.forced_thaw).filter(|epoch| epoch.get() > 0);
    let floors = Some(&config.floors).filter(|floors| !floors.is_unset());
    let quotas = Some(&config.quotas).filter(|quotas| !quotas.is_unset());
    let standby = Some(config.standby).filter(|standby| !standby.is_unset());
    Delta {
        cluster: config.cluster,
        base,
        to: config.position,
        // Retired shards precede the chains that have taken their keys, so that no ranges overlap.
        items: nodes
            .chain(retired)
            .chain(chains)
            .chain(merges)
            .chain(parents)
            .chain(learners)
            .chain(lost_members)
            .chain(rest)
            .chain([DeltaItem::Level(config.level)])
            .chain(config.split_policy.clone().map(DeltaItem::SplitPolicy))
            .chain(forced_thaw.map(DeltaItem::ForcedThaw))
            .chain(floors.cloned().map(DeltaItem::Floors))
            .chain(quotas.cloned().map(DeltaItem::Quotas))
            .chain(standby.map(DeltaItem::Standby))
            .collect(),
    }
}

/// Like [`full_delta`], preceded by the plans and shards that the config has dropped since `base`.
/// A node that kept them could exceed the limit on retired shards.
pub(super) fn repeated_delta(
    state: &MasterState,
    config: &ClusterConfig,
    base: ConfigPosition,
) -> Delta {
    let mut delta = full_delta(config, base);
    let missed = state
        .delta_since(base)
        .into_iter()
        .flat_map(|delta| delta.items);
    let is_removal = |item: &DeltaItem| {
        matches!(
            item,
            DeltaItem::Merge(_, None) | DeltaItem::Retired(_, None)
        )
    };
    delta.items.splice(..0, missed.filter(is_removal));
    delta
}

/// The number of pushes that may overtake pushes of a lower priority before one of the latter is
/// sent, so that no node waits without bound.
const OVERTAKEN_MAX: u8 = 3;

type Due = (NodeId, DuePush);

/// The priority of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// The node lacks an earlier push, so its deadline as a stale node is running.
    Overdue,
    /// A change concerns the node.
    Concerned,
    /// The node needs the changes only for routing.
    Routing,
}

/// The turns of the nodes. Each priority resumes after the last node that it served.
#[derive(Debug, Default)]
pub(super) struct PushOrder {
    turns: [Turns; 3],
}

#[derive(Debug, Default)]
struct Turns {
    due: VecDeque<Due>,
    served_last: NodeId,
    /// The number of pushes that have overtaken these since their last turn.
    overtaken: u8,
}

impl PushOrder {
    /// Starts a step. `due` is ordered by node ID.
    pub(super) fn fill(&mut self, due: Vec<Due>, priority: impl Fn(&Due) -> Priority) {
        self.turns.iter_mut().for_each(|turns| turns.due.clear());
        for push in due {
            self.turns[priority(&push) as usize].due.push_back(push);
        }
        for Turns {
            due, served_last, ..
        } in &mut self.turns
        {
            // While the config keeps changing, the nodes with the lowest IDs would otherwise use up
            // the rate limit in every step.
            due.rotate_left(due.partition_point(|(node, _)| node <= served_last));
        }
    }

    /// Returns the index of the priority whose turn it is.
    fn current(&self) -> Option<usize> {
        let waiting = || (0..self.turns.len()).filter(|index| !self.turns[*index].due.is_empty());
        let forced = waiting().find(|index| self.turns[*index].overtaken >= OVERTAKEN_MAX);
        forced.or_else(|| waiting().next())
    }

    /// Returns the next push. It keeps its turn until [`Self::advance`], also into the next step.
    pub(super) fn peek(&self) -> Option<Due> {
        self.turns[self.current()?].due.front().cloned()
    }

    pub(super) fn advance(&mut self) {
        let Some(index) = self.current() else {
            return;
        };
        for lower in &mut self.turns[index + 1..] {
            lower.overtaken = if lower.due.is_empty() {
                0
            } else {
                lower.overtaken.saturating_add(1)
            };
        }
        let turns = &mut self.turns[index];
        turns.overtaken = 0;
        if let Some((node, _)) = turns.due.pop_front() {
            turns.served_last = node;
        }
    }

    /// Forgets how long the lower priorities have waited. Only a mutant does that.
    pub(super) fn forget_overtaking(&mut self) {
        self.turns.iter_mut().for_each(|turns| turns.overtaken = 0);
    }

    /// Returns the nodes that have not had their turn.
    pub(super) fn waiting(&self) -> BTreeSet<NodeId> {
        let due = self.turns.iter().flat_map(|turns| &turns.due);
        due.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::{ConfigVersion, Generation};

    use super::*;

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
        assert_eq!(pushes.due(at(5)), vec![], "a push is in flight");
        pushes.on_ack(NODE, at(4));
        assert_eq!(
            pushes.due(at(5)),
            vec![],
            "the acknowledgment was for another push"
        );
        assert!(
            !pushes.has_responded(NODE, at(2)),
            "the push is not acknowledged yet"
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
    fn resend_sends_the_full_config_to_a_node_that_is_up_to_date() {
        let mut pushes = PushTracker::default();
        pushes.on_open(NODE, at(3));
        pushes.resend(NODE);
        assert_eq!(pushes.due(at(3)), vec![(NODE, DuePush::Anew(at(3)))]);
        pushes.on_sent(NODE, at(3));
        pushes.on_ack(NODE, at(3));
        assert_eq!(pushes.due(at(3)), vec![]);
        pushes.resend(NODE);
        pushes.on_close(NODE);
        assert_eq!(pushes.due(at(9)), vec![], "no node is subscribed");
    }

    #[test]
    fn no_priority_starves_while_higher_ones_are_always_due() {
        let priorities = [Priority::Overdue, Priority::Concerned, Priority::Routing];
        let (mut order, mut served) = (PushOrder::default(), [0; 3]);
        for _ in 0..50 {
            let due =
                (0..3).map(|node| (NodeId::new(node), DuePush::Since(ConfigPosition::default())));
            order.fill(due.collect(), |(node, _)| priorities[node.get() as usize]);
            let (node, _) = order.peek().expect("a push is due");
            served[node.get() as usize] += 1;
            order.advance();
        }
        assert_eq!(served, [30, 10, 10]);
    }
}
