//! The ledger: the past removals, failures, moves and splits on which the controllers' budgets and
//! waits depend.
//!
//! It is replicated, so a new leader continues a node's wait. No command is accepted or refused
//! because of a time in it. Those times come from the wall clocks of different masters; after a jump
//! in either direction, an entry looks old rather than recent.

pub(crate) mod legacy;

use std::borrow::Cow;
use std::time::Duration;

use catena_proto::backoff::Backoff;
use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::limits::CHAIN_MEMBERS_MAX;
use catena_proto::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use super::event::EVENTS_MAX;
use super::{Applied, Command, Controller, MasterState, Refused, WallMs};

// All masters must count failures alike, so a change of these values needs a protocol level.

/// The failure in a row from which a node is penalized. Two can be a repeated upgrade.
pub(crate) const PENALIZED_FROM: u32 = 3;
/// The first wait of a penalized node before it may rejoin. Each further failure doubles it.
pub(crate) const WAIT_FIRST: Duration = Duration::from_secs(10);
/// The probation that follows the first wait. Each further failure doubles it.
const PROBATION_FIRST: Duration = Duration::from_secs(5 * 60);
/// The longest wait, and the longest probation. A node that never works then costs its chains a few
/// pauses a day.
const PENALTY_MAX: Duration = Duration::from_secs(4 * 60 * 60);
/// The time without a failure after which the count starts again, for a node that is not penalized.
pub(crate) const FAILURES_FORGOTTEN_AFTER: Duration = Duration::from_secs(5 * 60);
/// The number of probations for which a penalized node's failures are remembered in addition. It
/// gets its shards back only after the first one, and can fail again only then.
const PROBATIONS_REMEMBERED: u32 = 4;
/// The time within which a node's removals from several chains count as one failure.
const ONE_FAILURE_WITHIN: Duration = Duration::from_secs(30);

/// Returns the absolute difference between two wall-clock times.
pub(crate) fn wall_distance(a: WallMs, b: WallMs) -> Duration {
    Duration::from_millis(a.0.abs_diff(b.0))
}

/// Returns true if there is a time `at`, and it is less than `window` from `wall`.
pub(crate) fn is_within(at: Option<WallMs>, window: Duration, wall: WallMs) -> bool {
    at.is_some_and(|at| wall_distance(wall, at) < window)
}

/// An effect of a command that the ledger records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fact {
    Registered,
    Removed(ShardId, NodeId),
    Appended(ShardId, NodeId),
    LearnerDropped(ShardId),
    Penalized(NodeId),
    Undrained(NodeId),
    Forgotten(NodeId),
    Reissued(ShardId),
    MoveRequested(ShardId),
    Split,
    Merged { left: ShardId, right: ShardId },
}

/// The failures of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeEntry {
    /// The number of failures in a row, and the time of the last one.
    pub(crate) failures: u32,
    pub(crate) failed_at: WallMs,
    /// True if the node has not been appended to any chain since its last failure.
    pub(crate) is_out: bool,
    /// The originator of the node's last removal from a chain.
    pub(crate) removed_by: Option<Controller>,
}

/// The consequences of a node's failures, both counted from the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Penalty {
    /// The time for which the node joins no chain.
    pub(crate) wait: Duration,
    /// The further time for which it joins only a chain that no healthy node can repair.
    pub(crate) probation: Duration,
}

impl NodeEntry {
    /// Returns the penalty for the node's failures, which may have expired.
    pub(crate) fn penalty(&self) -> Option<Penalty> {
        let doublings = self.failures.checked_sub(PENALIZED_FROM)?;
        let scaled = |first| Backoff::new(first, PENALTY_MAX).delay_after(doublings);
        Some(Penalty {
            wait: scaled(WAIT_FIRST),
            probation: scaled(PROBATION_FIRST),
        })
    }

    fn count_failure(&mut self, at: WallMs) {
        let elapsed = wall_distance(at, self.failed_at);
        // A node that has rejoined in between has failed anew, however soon that was.
        if self.is_out && elapsed < ONE_FAILURE_WITHIN {
            return;
        }
        let probation = self.penalty().map_or(Duration::ZERO, |p| p.probation);
        if elapsed >= FAILURES_FORGOTTEN_AFTER + probation * PROBATIONS_REMEMBERED {
            self.failures = 0;
        }
        self.failures = self.failures.saturating_add(1);
        self.failed_at = at;
        self.is_out = true;
    }
}

/// The removal of a member that may return with its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Departure {
    pub(crate) node: NodeId,
    pub(crate) at: WallMs,
    /// True if the membership controller removed it, rather than an operator or a shutdown.
    pub(crate) is_exclusion: bool,
}

/// The recent changes of one chain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardEntry {
    /// The last departure of each of at most [`CHAIN_MEMBERS_MAX`] nodes, oldest first.
    pub(crate) departures: Vec<Departure>,
    /// The number of learners that were dropped since its members last changed.
    pub(crate) dropped_learners: u32,
    pub(crate) reissued_at: Option<WallMs>,
    pub(crate) move_requested_at: Option<WallMs>,
    /// The order that an operator has last requested, or none. Needs level 7.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    chosen_order: Vec<NodeId>,
}

/// The entries of all nodes and chains that have one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) nodes: SharedMap<NodeId, NodeEntry>,
    pub(crate) shards: SharedMap<ShardId, ShardEntry>,
    /// The time at which a chain last lost a member to a failure, a restart or an operator.
    pub(crate) member_lost_at: Option<WallMs>,
    /// The time at which a new node last registered.
    pub(crate) registered_at: Option<WallMs>,
    /// The times of the scaling controller's last [`EVENTS_MAX`] splits, by their number.
    splits: SharedMap<u64, WallMs>,
}

impl Ledger {
    fn record(&mut self, by: &Controller, at: WallMs, fact: Fact) {
        match fact {
            Fact::Registered => self.registered_at = Some(at),
            Fact::Removed(shard, node) => self.record_removal(by, at, shard, node),
            Fact::Appended(shard, node) => {
                if self.is_out(node) {
                    entry(&mut self.nodes, node).is_out = false;
                }
                entry(&mut self.shards, shard).dropped_learners = 0;
            }
            Fact::LearnerDropped(shard) => {
                let dropped = &mut entry(&mut self.shards, shard).dropped_learners;
                *dropped = dropped.saturating_add(1);
            }
            Fact::Penalized(node) => {
                let entry = entry(&mut self.nodes, node);
                entry.count_failure(at);
                entry.failures = entry.failures.max(PENALIZED_FROM);
            }
            // An undrain is how an operator declares a node repaired.
            Fact::Undrained(node) | Fact::Forgotten(node) => drop(self.nodes.remove(&node)),
            Fact::Reissued(shard) => entry(&mut self.shards, shard).reissued_at = Some(at),
            Fact::MoveRequested(shard) => {
                entry(&mut self.shards, shard).move_requested_at = Some(at);
            }
            Fact::Split if *by == Controller::Scaling => {
                let number = self.splits.last().map_or(0, |(last, _)| last + 1);
                self.splits.insert(number, at);
                if self.splits.len() > EVENTS_MAX {
                    self.splits.pop_first();
                }
            }
            // An operator's splits do not use up the controller's budget.
            Fact::Split => {}
            Fact::Merged { left, right } => self.record_merge(left, right),
        }
    }

    /// Moves the departures from a retired shard to the one that has its keys. A member that fails
    /// during a merge is removed from the right chain only.
    fn record_merge(&mut self, left: ShardId, right: ShardId) {
        let Some(ended) = self.shards.remove(&right) else {
            return;
        };
        let departures = &mut entry(&mut self.shards, left).departures;
        for departure in ended.departures {
            departures.retain(|known| known.node != departure.node || known.at > departure.at);
            if departures.iter().all(|known| known.node != departure.node) {
                departures.push(departure);
            }
        }
        departures.sort_by_key(|departure| departure.at);
        departures.drain(..departures.len().saturating_sub(CHAIN_MEMBERS_MAX));
    }

    fn record_removal(&mut self, by: &Controller, at: WallMs, shard: ShardId, node: NodeId) {
        // A shutdown, a move or an operator's removal is no fault of the node.
        let is_exclusion = *by == Controller::Membership;
        let of_node = entry(&mut self.nodes, node);
        of_node.removed_by = Some(by.clone());
        if is_exclusion {
            of_node.count_failure(at);
        }
        let of_shard = entry(&mut self.shards, shard);
        of_shard.dropped_learners = 0;
        let departures = &mut of_shard.departures;
        departures.retain(|departure| departure.node != node);
        // A chain does not wait for the return of a node that was moved out.
        if *by == Controller::Placement {
            return;
        }
        if departures.len() == CHAIN_MEMBERS_MAX {
            departures.remove(0);
        }
        departures.push(Departure {
            node,
            at,
            is_exclusion,
        });
        self.member_lost_at = Some(at);
    }

    /// Returns true if the node has not been appended to any chain since its last failure.
    pub(crate) fn is_out(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|entry| entry.is_out)
    }

    /// Returns the recent departures from a chain, oldest first.
    pub(crate) fn departures(&self, shard: ShardId) -> &[Departure] {
        let entry = self.shards.get(&shard);
        entry.map_or(&[], |entry| &entry.departures)
    }

    /// Returns the membership controller's recent removals from all chains.
    pub(crate) fn exclusions(&self) -> impl Iterator<Item = (ShardId, &Departure)> {
        self.shards.iter().flat_map(|(shard, entry)| {
            let exclusions = entry.departures.iter().filter(|d| d.is_exclusion);
            exclusions.map(|departure| (*shard, departure))
        })
    }

    /// Counts the scaling controller's splits within `window`.
    pub(crate) fn splits_within(&self, window: Duration, wall: WallMs) -> usize {
        let times = self.splits.values();
        times
            .filter(|at| wall_distance(wall, **at) < window)
            .count()
    }
}

fn entry<K: Ord + Copy, V: Clone + Default>(map: &mut SharedMap<K, V>, key: K) -> &mut V {
    if !map.contains_key(&key) {
        map.insert(key, V::default());
    }
    map.get_mut(&key).expect("the entry was just inserted")
}

impl MasterState {
    /// Returns the ledger. Below level 5 the state has none, so it is derived from the event log.
    pub(crate) fn ledger(&self) -> Cow<'_, Ledger> {
        match &self.ledger {
            Some(ledger) => Cow::Borrowed(ledger),
            None => Cow::Owned(legacy::from_events(self.events())),
        }
    }

    /// Starts to keep the ledger if the cluster has reached level 5, by an upgrade or a restore.
    pub(super) fn open_ledger(&mut self) {
        let level = self.config().map(|config| config.level);
        // Older masters would drop the ledger from their snapshots, and the states would then
        // differ.
        if self.ledger.is_none() && level >= Some(Level::RELEASE_0_5) {
            self.ledger = Some(self.ledger().into_owned());
        }
    }

    pub(super) fn record_fact(&mut self, command: &Command, fact: Fact) {
        if let Some(ledger) = &mut self.ledger {
            ledger.record(&command.by, command.at, fact);
        }
    }

    /// Remembers the order that a command requests for a chain, if it is an operator's.
    pub(super) fn record_order(&mut self, command: &Command, shard: ShardId, order: &[NodeId]) {
        // Older masters would drop it, and the states would then differ.
        if command.by == Controller::Operator
            && self.created_config().level >= Level::RELEASE_0_7
            && let Some(ledger) = &mut self.ledger
        {
            entry(&mut ledger.shards, shard).chosen_order = order.to_vec();
        }
    }

    /// Gives the child of a split the order that an operator has requested for its parent.
    pub(super) fn inherit_order(&mut self, parent: ShardId, child: ShardId) {
        if let Some(ledger) = &mut self.ledger
            && let Some(order) = ledger.shards.get(&parent).map(|it| it.chosen_order.clone())
            && !order.is_empty()
        {
            entry(&mut ledger.shards, child).chosen_order = order;
        }
    }

    /// Returns true if the chain is in the order that an operator has last requested for it.
    pub(crate) fn has_chosen_order(&self, chain: &ChainConfig) -> bool {
        let entry = self
            .ledger
            .as_ref()
            .and_then(|l| l.shards.get(&chain.shard));
        let members = chain.members.iter().map(|member| &member.node);
        entry.is_some_and(|entry| members.eq(&entry.chosen_order))
    }

    /// Returns true if the stored ledger has enough failures of the node for a penalty.
    pub(super) fn has_penalty(&self, node: NodeId) -> bool {
        let entry = self.ledger.as_ref().and_then(|l| l.nodes.get(&node));
        entry.is_some_and(|entry| entry.penalty().is_some())
    }

    pub(super) fn penalize_node(
        &mut self,
        command: &Command,
        node: NodeId,
    ) -> Result<Applied, Refused> {
        self.registered(node)?;
        if self.ledger.is_none() {
            let why = "a penalty needs protocol level 5: finish the upgrade";
            return Err(Refused::Invalid(why.to_owned()));
        }
        self.record_fact(command, Fact::Penalized(node));
        self.log(command, "penalize", &format!("node {node}"));
        Ok(Applied::Kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::new(3);
    const MINUTE_MS: u64 = 60_000;

    /// Excludes the node from two chains, appends it again, and returns its wait in seconds.
    fn fail(ledger: &mut Ledger, at_ms: u64) -> Option<u64> {
        let (by, at) = (&Controller::Membership, WallMs(at_ms));
        for shard in [1, 2].map(ShardId::new) {
            ledger.record(by, at, Fact::Removed(shard, NODE));
        }
        ledger.record(by, at, Fact::Appended(ShardId::new(1), NODE));
        Some(ledger.nodes[&NODE].penalty()?.wait.as_secs())
    }

    #[test]
    fn a_node_that_fails_whenever_it_gets_shards_waits_longer_each_time_up_to_hours() {
        let (mut ledger, mut at_ms, mut waits) = (Ledger::default(), 100 * MINUTE_MS, Vec::new());
        for _ in 0..16 {
            waits.push(fail(&mut ledger, at_ms));
            let penalty = ledger.nodes[&NODE].penalty();
            let kept_out = penalty.map_or(Duration::ZERO, |p| p.wait + p.probation);
            at_ms += kept_out.as_secs() * 1_000 + 2 * MINUTE_MS;
        }
        assert_eq!(waits[..5], [None, None, Some(10), Some(20), Some(40)]);
        assert!(waits.is_sorted());
        assert_eq!(waits[15], Some(4 * 60 * 60));
    }

    #[test]
    fn rare_failures_are_forgotten_and_an_operator_clears_the_others() {
        let mut ledger = Ledger::default();
        for turn in 1..10 {
            assert_eq!(fail(&mut ledger, turn * 6 * MINUTE_MS), None);
        }
        let (by, at) = (&Controller::Membership, WallMs(100 * MINUTE_MS));
        ledger.record(by, at, Fact::Penalized(NODE));
        assert_eq!(fail(&mut ledger, 120 * MINUTE_MS), Some(20));
        ledger.record(&Controller::Operator, at, Fact::Undrained(NODE));
        assert_eq!(fail(&mut ledger, 121 * MINUTE_MS), None);
    }
}
