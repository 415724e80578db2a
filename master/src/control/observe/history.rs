//! The control loop's view of the event log. Exclusion budgets, flap damping and open alarms are
//! derived from it, so they survive a change of leader.
//!
//! Event times come from the wall clocks of different masters, and are used only for budgets. After
//! a clock jump in either direction, an event looks old rather than recent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::ids::{NodeId, ShardId};

use crate::control::limits::{
    FLAP_WAIT_FIRST, FLAP_WAIT_MAX, FLAP_WINDOW, FLAPS_MIN, FULL_WINDOW, SLOW_WAIT_FIRST,
};
use crate::state::{Controller, Event, WallMs};

/// The kind of condition that the control loop reports to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AlarmKind {
    /// The loop withholds an action that it would otherwise take (`SUSPICION_HOLD`).
    Hold,
    /// A condition needs an operator's attention.
    Alarm,
}

impl AlarmKind {
    pub(crate) const fn begin_action(self) -> &'static str {
        match self {
            Self::Hold => "hold",
            Self::Alarm => "alarm",
        }
    }

    pub(crate) const fn end_action(self) -> &'static str {
        match self {
            Self::Hold => "hold-over",
            Self::Alarm => "alarm-over",
        }
    }

    /// Parses an event's action. The flag is true if the condition begins, and false if it ends.
    pub(crate) fn parse(action: &str) -> Option<(Self, bool)> {
        [Self::Hold, Self::Alarm].into_iter().find_map(|kind| {
            let begins = action == kind.begin_action();
            (begins || action == kind.end_action()).then_some((kind, begins))
        })
    }
}

/// One removal of a member by the membership controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exclusion {
    pub(crate) at: WallMs,
    pub(crate) node: NodeId,
    pub(crate) shard: ShardId,
}

/// The facts that the control loop derives from the event log.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// The exclusions, oldest first.
    pub(crate) exclusions: Vec<Exclusion>,
    /// The nodes that were excluded and have not been appended to any chain since.
    pub(crate) out: BTreeSet<NodeId>,
    /// The number of the event in which a node last left a shard's chain, by shard and node.
    pub(crate) left: BTreeMap<(ShardId, NodeId), u64>,
    /// The time at which each shard was last reissued.
    pub(crate) reissued: BTreeMap<ShardId, WallMs>,
    /// The open holds and alarms, with their start times.
    pub(crate) open: BTreeMap<(AlarmKind, String), WallMs>,
    /// The times at which each node went out of service, once per outage regardless of its number
    /// of chains.
    outages: BTreeMap<NodeId, Vec<WallMs>>,
    /// The times of those outages that were evictions for slowness.
    evictions: BTreeMap<NodeId, Vec<WallMs>>,
    /// The times at which an alarm about a node's full disk began.
    filled: BTreeMap<NodeId, Vec<WallMs>>,
    /// The time at which a chain last lost a member to a failure, a restart or an operator.
    pub(crate) member_lost: Option<WallMs>,
    /// The time at which a new node last registered.
    pub(crate) registered: Option<WallMs>,
    /// The time at which a move was last requested for each shard.
    pub(crate) moved: BTreeMap<ShardId, WallMs>,
    /// The times of the scaling controller's splits.
    splits: Vec<WallMs>,
}

/// The prefix of a full-disk alarm's subject. The node ID follows it.
pub(crate) const DISK_OF_NODE: &str = "disk of node ";

/// The prefix of the cause of an eviction for slowness.
pub(crate) const SLOW_MEMBER: &str = "SLOW_MEMBER";

/// Returns the absolute difference between two wall-clock times.
pub(crate) fn wall_distance(a: WallMs, b: WallMs) -> Duration {
    Duration::from_millis(a.0.abs_diff(b.0))
}

/// Returns true if there is a time `at`, and it is less than `window` from `wall`.
pub(crate) fn is_within(at: Option<WallMs>, window: Duration, wall: WallMs) -> bool {
    at.is_some_and(|at| wall_distance(wall, at) < window)
}

impl History {
    pub(crate) fn read<'a>(events: impl Iterator<Item = &'a Event>) -> Self {
        let mut history = Self::default();
        for event in events {
            history.take(event);
        }
        history
    }

    fn take(&mut self, event: &Event) {
        let by_loop = event.by == Controller::Membership;
        match event.action.as_str() {
            "remove-member" => {
                let Some((shard, node)) = shard_and_node(&event.subject) else {
                    return;
                };
                if event.by == Controller::Placement {
                    // The node was moved out, so the chain does not wait for its return.
                    self.left.remove(&(shard, node));
                    return;
                }
                self.left.insert((shard, node), event.no);
                self.member_lost = Some(event.at);
                if !by_loop {
                    return;
                }
                self.exclusions.push(Exclusion {
                    at: event.at,
                    node,
                    shard,
                });
                if self.out.insert(node) {
                    self.outages.entry(node).or_default().push(event.at);
                    if event.cause.starts_with(SLOW_MEMBER) {
                        self.evictions.entry(node).or_default().push(event.at);
                    }
                }
            }
            "append-member" => {
                if let Some((_, node)) = shard_and_node(&event.subject) {
                    self.out.remove(&node);
                }
            }
            "register" => self.registered = Some(event.at),
            "move-member" => self
                .moved
                .extend(shard_of(&event.subject).zip(Some(event.at))),
            "split" if event.by == Controller::Scaling => self.splits.push(event.at),
            "reissue" => {
                if let Some(shard) = shard_of(&event.subject) {
                    self.reissued.insert(shard, event.at);
                }
            }
            action if by_loop => {
                if let Some((kind, begins)) = AlarmKind::parse(action) {
                    let alarm = (kind, event.subject.clone());
                    if begins {
                        self.open.insert(alarm, event.at);
                        if let Some(node) = disk_of(&event.subject) {
                            self.filled.entry(node).or_default().push(event.at);
                        }
                    } else {
                        self.open.remove(&alarm);
                    }
                }
            }
            _ => {}
        }
    }

    /// Counts the scaling controller's splits within `window`.
    pub(crate) fn splits_within(&self, window: Duration, wall: WallMs) -> usize {
        let times = self.splits.iter();
        times
            .filter(|at| wall_distance(wall, **at) < window)
            .count()
    }

    /// Counts how often the disk of `node` became full within [`FULL_WINDOW`].
    pub(crate) fn times_full(&self, node: NodeId, wall: WallMs) -> usize {
        let times = self.filled.get(&node).into_iter().flatten();
        times
            .filter(|at| wall_distance(wall, **at) < FULL_WINDOW)
            .count()
    }

    /// Returns the remaining backoff before a flapping node may rejoin, or `None` if there is none.
    pub(crate) fn flap_backoff(&self, node: NodeId, wall: WallMs) -> Option<Duration> {
        backoff(self.outages.get(&node)?, FLAPS_MIN, FLAP_WAIT_FIRST, wall)
    }

    /// Like [`Self::flap_backoff`], for a node that was evicted as slow.
    pub(crate) fn slow_backoff(&self, node: NodeId, wall: WallMs) -> Option<Duration> {
        backoff(self.evictions.get(&node)?, 1, SLOW_WAIT_FIRST, wall)
    }

    /// Returns true if the node was evicted as slow, and has not been appended to a chain since.
    pub(crate) fn is_evicted(&self, node: NodeId) -> bool {
        let last = |times: &BTreeMap<NodeId, Vec<WallMs>>| times.get(&node)?.last().copied();
        self.out.contains(&node) && last(&self.evictions) == last(&self.outages)
    }
}

/// Returns the rest of a wait that begins with number `from` of the recent `times`, and doubles with
/// each further one.
fn backoff(times: &[WallMs], from: u32, first: Duration, wall: WallMs) -> Option<Duration> {
    let is_recent = |at: &&WallMs| wall_distance(wall, **at) < FLAP_WINDOW;
    let last = *times.iter().rfind(is_recent)?;
    let count = u32::try_from(times.iter().filter(is_recent).count()).unwrap_or(u32::MAX);
    let factor = 2_u32.saturating_pow(count.checked_sub(from)?);
    let wait = first.saturating_mul(factor).min(FLAP_WAIT_MAX);
    wait.checked_sub(wall_distance(wall, last))
        .filter(|left| !left.is_zero())
}

/// Parses an event subject of the form `shard 1 node 3`.
fn shard_and_node(subject: &str) -> Option<(ShardId, NodeId)> {
    let rest = subject.strip_prefix("shard ")?;
    let (shard, node) = rest.split_once(" node ")?;
    Some((
        ShardId::new(shard.parse().ok()?),
        NodeId::new(node.parse().ok()?),
    ))
}

fn shard_of(subject: &str) -> Option<ShardId> {
    let shard = subject.strip_prefix("shard ")?.split(' ').next()?;
    Some(ShardId::new(shard.parse().ok()?))
}

/// Returns the node named in the subject of a full-disk alarm, or `None` for any other subject.
pub(crate) fn disk_of(subject: &str) -> Option<NodeId> {
    let node = subject.strip_prefix(DISK_OF_NODE)?;
    node.parse().ok().map(NodeId::new)
}
