//! What the event log tells the loop: budgets, damping and open notes are derived from it, so that a change of
//! leader resets none of them (DESIGN §4.3).
//!
//! Times in the log are wall clocks of different masters, for budgets only. A
//! clock that jumped (FAULTS 17) makes an event look hours away, on either side;
//! that is never "just now".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::ids::{NodeId, ShardId};

use crate::control::limits::{FLAP_WAIT_FIRST, FLAP_WAIT_MAX, FLAP_WINDOW, FLAPS_MIN, FULL_WINDOW};
use crate::state::{Controller, Event, WallMs};

/// What kind of note.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AlarmKind {
    /// The loop would act, and must not (`SUSPICION_HOLD`).
    Hold,
    /// Somebody should look.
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

    /// The word of an event's action, and whether it begins there or is over.
    pub(crate) fn parse(action: &str) -> Option<(Self, bool)> {
        [Self::Hold, Self::Alarm].into_iter().find_map(|kind| {
            let begins = action == kind.begin_action();
            (begins || action == kind.end_action()).then_some((kind, begins))
        })
    }
}

/// One member that the loop took out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exclusion {
    pub(crate) at: WallMs,
    pub(crate) node: NodeId,
    pub(crate) shard: ShardId,
}

/// The event log as far as the loop cares.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// Exclusions, oldest first.
    pub(crate) exclusions: Vec<Exclusion>,
    /// Nodes that were taken out and appended nowhere since.
    pub(crate) out: BTreeSet<NodeId>,
    /// The number of the event with which a node left a shard last.
    pub(crate) left: BTreeMap<(ShardId, NodeId), u64>,
    /// When a shard was reissued last.
    pub(crate) reissued: BTreeMap<ShardId, WallMs>,
    /// Notes that began and are not over, and when they did.
    pub(crate) open: BTreeMap<(AlarmKind, String), WallMs>,
    /// The times at which a node went out of service, each once however many chains it was in.
    outages: BTreeMap<NodeId, Vec<WallMs>>,
    /// The times at which an alarm about a node's full disk began.
    filled: BTreeMap<NodeId, Vec<WallMs>>,
}

/// The subject of the alarm about a full disk, up to the node's number.
pub(crate) const DISK_OF_NODE: &str = "disk of node ";

/// The time between two wall clocks, whichever is ahead.
pub(crate) fn wall_distance(a: WallMs, b: WallMs) -> Duration {
    Duration::from_millis(a.0.abs_diff(b.0))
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
                    // It gave its place away: the chain does not wait for it.
                    self.left.remove(&(shard, node));
                    return;
                }
                self.left.insert((shard, node), event.no);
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
                }
            }
            "append-member" => {
                if let Some((_, node)) = shard_and_node(&event.subject) {
                    self.out.remove(&node);
                }
            }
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

    /// Counts how often the disk of `node` became full within [`FULL_WINDOW`].
    pub(crate) fn times_full(&self, node: NodeId, wall: WallMs) -> usize {
        let times = self.filled.get(&node).into_iter().flatten();
        times
            .filter(|at| wall_distance(wall, **at) < FULL_WINDOW)
            .count()
    }

    /// How long a node that flaps must still wait before it is taken in again; `None` if it need not (FAULTS 21).
    pub(crate) fn flap_backoff(&self, node: NodeId, wall: WallMs) -> Option<Duration> {
        let outages = self.outages.get(&node)?.iter();
        let recent: Vec<WallMs> = outages
            .filter(|at| wall_distance(wall, **at) < FLAP_WINDOW)
            .copied()
            .collect();
        let last = *recent.last()?;
        let count = u32::try_from(recent.len()).unwrap_or(u32::MAX);
        let beyond = count.checked_sub(FLAPS_MIN)?;
        let factor = 2_u32.saturating_pow(beyond);
        let wait = FLAP_WAIT_FIRST.saturating_mul(factor).min(FLAP_WAIT_MAX);
        wait.checked_sub(wall_distance(wall, last))
            .filter(|left| !left.is_zero())
    }
}

/// `shard 1 node 3`, as `state` writes it.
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

/// Parses the subject of the alarm about a full disk.
pub(crate) fn disk_of(subject: &str) -> Option<NodeId> {
    let node = subject.strip_prefix(DISK_OF_NODE)?;
    node.parse().ok().map(NodeId::new)
}
