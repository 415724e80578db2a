//! The measure of balance: the bytes and the work of each node, and the potential that they add up
//! to.
//!
//! The potential is the sum, over all nodes, of the squares of their work and of their bytes, both
//! relative to the average node. It is lowest when the nodes are equal, and no step changes the
//! averages. A step must lower it by a margin in proportion to what the step shifts. With fixed
//! measurements the steps therefore end, and only a change of twice that margin can reverse one.
//!
//! Placement gives chains with the same members one head, which can raise the potential. Unless a
//! member is near its capacity, a step must therefore also gain without the heads' additional work.
//! Otherwise moves and reorderings could undo each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catena_proto::config::{ChainConfig, ClusterConfig};
use catena_proto::ids::{NodeId, ShardId};

use crate::control::limits::NEAR_CAPACITY_PERCENT;
use crate::control::observe::{Observed, ObservedNode, Weight};
use crate::state::MasterState;

/// The difference between two nodes, relative to the average node, that must remain after a step
/// for the step to be worthwhile. It exceeds the noise of smoothed rates and estimated sizes.
pub(crate) const MARGIN: f64 = 0.1;
/// The additional work of the head for a write, which costs every member 1. The head also serves
/// the client and decides the write.
const HEAD_WORK: f64 = 0.5;
/// The most that this additional work is assumed to be, for an estimate that must not be too low.
const HEAD_WORK_MAX: f64 = 1.5;
/// The work of a read, for the one member that serves it.
const READ_WORK: f64 = 0.5;
/// The lower bound of the average size, so that differences of a few MiB move nothing.
const AVERAGE_BYTES_MIN: f64 = (64 << 20) as f64;
/// The lower bound of the average work, unless an operator has set a lower rate for hot shards.
const AVERAGE_WORK_MIN: u64 = 300;
/// Disks that can hold this many times the average are alike. A smaller one gets less data, in
/// proportion to its capacity.
const AMPLE_CAPACITY: f64 = 4.0;
/// The upper bound of a disk's scarcity, so that an almost full disk does not override everything.
const SCARCITY_MAX: f64 = 64.0;
/// The space that a new replica needs, as a multiple of its size: the rows, and their compaction.
const SPACE_FACTOR: f64 = 2.0;

/// The bytes and the work that replicas put on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Usage {
    bytes: f64,
    /// The work as a member.
    member: f64,
    /// The additional work as a head.
    head: f64,
}

impl Usage {
    /// Returns the usage of `node` in a chain with these members.
    fn of(weight: Weight, members: &[NodeId], node: NodeId) -> Self {
        let Some(position) = members.iter().position(|member| *member == node) else {
            return Self::default();
        };
        Self {
            bytes: weight.bytes,
            member: member_work(weight, members.len()),
            head: match position {
                0 => HEAD_WORK * weight.writes_per_s,
                _ => 0.0,
            },
        }
    }

    fn work(&self) -> f64 {
        self.member + self.head
    }

    fn add(&mut self, other: Self, sign: f64) {
        self.bytes += sign * other.bytes;
        self.member += sign * other.member;
        self.head += sign * other.head;
    }
}

/// Returns the members of a chain, head first.
pub(crate) fn member_nodes(chain: &ChainConfig) -> Vec<NodeId> {
    chain.members.iter().map(|m| m.node).collect()
}

/// Returns the work that a shard gives each of its members: every write, and a share of the reads.
pub(crate) fn member_work(weight: Weight, members: usize) -> f64 {
    weight.writes_per_s + READ_WORK * weight.reads_per_s / members.max(1) as f64
}

/// The effect of a step on the potential. Positive values are improvements.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Gain {
    pub(crate) work: f64,
    pub(crate) bytes: f64,
    /// The work and the bytes that nodes take on, relative to the average node.
    shifted: f64,
}

impl Gain {
    /// Returns the part of the gain that exceeds `margin`.
    pub(crate) fn beyond(&self, margin: f64) -> f64 {
        // Shifting x from a to b gains 2x(a − b − x).
        self.work + self.bytes - 2.0 * margin * self.shifted
    }

    /// Returns true if the step leaves the potential at most as high, apart from rounding.
    pub(crate) fn is_harmless(&self) -> bool {
        self.beyond(0.0) >= -1e-12
    }
}

/// The usage of all nodes under one placement.
#[derive(Clone, Debug)]
pub(crate) struct Balance {
    weights: Arc<BTreeMap<ShardId, Weight>>,
    nodes: BTreeMap<NodeId, Usage>,
    /// The desired length of a chain.
    replicas: usize,
    /// The bytes that each node could hold: its replicas and its free space. Absent if unknown.
    capacities: BTreeMap<NodeId, f64>,
    /// The reciprocal of the average work; 0 while the whole cluster has next to none.
    per_work: f64,
    /// The same, without the additional work of heads.
    per_member_work: f64,
    /// The nodes that are near their capacity.
    near_capacity: BTreeSet<NodeId>,
    /// The reciprocal of the average size; 0 while the whole cluster has next to no data.
    per_byte: f64,
}

impl Balance {
    /// Returns the balance of a cluster whose nodes have no replicas yet.
    pub(crate) fn new(desired: &MasterState, config: &ClusterConfig, observed: &Observed) -> Self {
        let weights = Arc::clone(observed.load_history().weights());
        let replicas = desired.replicas_wanted();
        let (mut as_members, mut as_heads, mut bytes) = (0.0, 0.0, 0.0);
        for weight in weights.values() {
            as_members += member_work(*weight, replicas) * replicas as f64;
            as_heads += HEAD_WORK * weight.writes_per_s;
            bytes += weight.bytes * replicas as f64;
        }
        // A draining node will carry nothing, so it would make the average too low for the others.
        let staying = config
            .nodes
            .keys()
            .filter(|node| !desired.is_draining(**node));
        let nodes = staying.count().max(1) as f64;
        // A total below the margin allows no step, and its noise must not hold up those by count.
        let reciprocal = |total: f64, floor: f64| {
            if total < floor * MARGIN / 2.0 {
                0.0
            } else {
                1.0 / floor.max(total / nodes)
            }
        };
        let work_min = AVERAGE_WORK_MIN.min(desired.scaling().hot_requests_per_s);
        let capacities = observed.nodes();
        let capacities = capacities.filter_map(|(node, seen)| Some((node, capacity(seen)?)));
        let near_capacity = observed.nodes().filter_map(|(node, seen)| {
            (seen.load()?.utilization_percent? >= NEAR_CAPACITY_PERCENT).then_some(node)
        });
        Self {
            weights,
            nodes: BTreeMap::new(),
            replicas,
            capacities: capacities.collect(),
            per_work: reciprocal(as_members + as_heads, work_min as f64),
            per_member_work: reciprocal(as_members, work_min as f64),
            near_capacity: near_capacity.collect(),
            per_byte: reciprocal(bytes, AVERAGE_BYTES_MIN),
        }
    }

    /// Returns true if the cluster is empty and idle, so that only counts matter.
    pub(crate) fn is_weightless(&self) -> bool {
        self.per_work == 0.0 && self.per_byte == 0.0
    }

    pub(crate) fn is_near_capacity(&self, node: NodeId) -> bool {
        self.near_capacity.contains(&node)
    }

    pub(crate) fn weight(&self, shard: ShardId) -> Weight {
        self.weights.get(&shard).copied().unwrap_or_default()
    }

    /// Adds a chain's replicas to its members.
    pub(crate) fn add_chain(&mut self, shard: ShardId, members: &[NodeId]) {
        if let Some(weight) = self.weights.get(&shard).copied() {
            self.shift(weight, &[], members);
        }
    }

    /// Adds a replica to `node`, which follows the chain of `shard`.
    pub(crate) fn add_learner(&mut self, shard: ShardId, node: NodeId) {
        let usage = self.learner_usage(shard);
        self.nodes.entry(node).or_default().add(usage, 1.0);
    }

    fn learner_usage(&self, shard: ShardId) -> Usage {
        let weight = self.weight(shard);
        Usage {
            bytes: weight.bytes,
            member: member_work(weight, self.replicas),
            head: 0.0,
        }
    }

    /// Returns the rise of the potential if `node` gets another replica of `shard`.
    pub(crate) fn cost_of_replica(&self, shard: ShardId, node: NodeId) -> f64 {
        let gain = self.gain_on(node, self.learner_usage(shard));
        gain.beyond(0.0).abs()
    }

    /// Moves `weight` from the members `before` to the members `after`.
    pub(crate) fn shift(&mut self, weight: Weight, before: &[NodeId], after: &[NodeId]) {
        for (members, sign) in [(before, -1.0), (after, 1.0)] {
            for node in members {
                let usage = Usage::of(weight, members, *node);
                self.nodes.entry(*node).or_default().add(usage, sign);
            }
        }
    }

    /// Returns the effect that [`Balance::shift`] would have. Unless one of `before` is near its
    /// capacity, it is no better than the effect without the heads' additional work.
    pub(crate) fn gain(&self, weight: Weight, before: &[NodeId], after: &[NodeId]) -> Gain {
        let joining = after.iter().filter(|node| !before.contains(node));
        let (mut total, mut as_members) = (Gain::default(), 0.0);
        for node in before.iter().chain(joining) {
            let mut change = Usage::of(weight, after, *node);
            change.add(Usage::of(weight, before, *node), -1.0);
            let gain = self.gain_on(*node, change);
            total.work += gain.work;
            total.bytes += gain.bytes;
            total.shifted += gain.shifted;
            let [had, added] =
                [self.usage(*node), change].map(|it| it.member * self.per_member_work);
            as_members -= added * (2.0 * had + added);
        }
        if !before.iter().any(|node| self.is_near_capacity(*node)) {
            total.work = total.work.min(as_members);
        }
        total
    }

    fn gain_on(&self, node: NodeId, change: Usage) -> Gain {
        let (work, bytes) = (change.work() * self.per_work, change.bytes * self.per_byte);
        let scarcity = self.scarcity(node);
        let held = self.usage(node).bytes * self.per_byte;
        Gain {
            // Adding x to a node that has a raises its square by x(2a + x).
            work: -work * (2.0 * self.relative_work(node) + work),
            bytes: -bytes * (2.0 * held + bytes) * scarcity,
            shifted: work.max(0.0) + bytes.max(0.0) * scarcity,
        }
    }

    fn usage(&self, node: NodeId) -> Usage {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// Returns the factor by which a byte on `node` counts more than one on an ample disk.
    fn scarcity(&self, node: NodeId) -> f64 {
        match self.capacities.get(&node) {
            Some(capacity) if self.per_byte > 0.0 => {
                (AMPLE_CAPACITY / (capacity * self.per_byte)).clamp(1.0, SCARCITY_MAX)
            }
            _ => 1.0,
        }
    }

    /// Returns the work of `node`, where the average node has at most 1.
    pub(crate) fn relative_work(&self, node: NodeId) -> f64 {
        self.usage(node).work() * self.per_work
    }

    /// Returns the bytes of `node`, where the average node with an ample disk has at most 1.
    pub(crate) fn relative_bytes(&self, node: NodeId) -> f64 {
        self.usage(node).bytes * self.per_byte * self.scarcity(node)
    }

    /// Returns the work of `node` without its additional work as a head.
    pub(crate) fn work_as_member(&self, node: NodeId) -> f64 {
        self.usage(node).member
    }

    /// Returns the largest factor by which the work of `node` grows if it also heads chains with
    /// these writes, of which it is a member already.
    pub(crate) fn growth_as_head(&self, node: NodeId, writes_per_s: f64) -> f64 {
        let usage = self.usage(node);
        let work = usage.member + usage.head * HEAD_WORK_MAX / HEAD_WORK;
        1.0 + HEAD_WORK_MAX * writes_per_s / work.max(1.0)
    }

    /// Estimates the best gain beyond [`MARGIN`] from moving one replica off `node`,
    /// given the lowest relative work and bytes of any node. It is 0 if no such move is worthwhile.
    pub(crate) fn promise(
        &self,
        (weight, members): (Weight, &[NodeId]),
        node: NodeId,
        (work_min, bytes_min): (f64, f64),
    ) -> f64 {
        let usage = Usage::of(weight, members, node);
        let work = self.relative_work(node) - work_min - MARGIN;
        let bytes = self.relative_bytes(node) - bytes_min - MARGIN;
        2.0 * usage.work() * self.per_work * work.max(0.0)
            + 2.0 * usage.bytes * self.per_byte * bytes.max(0.0)
    }

    /// Returns true if the disk of `node` has space for another replica of this weight.
    pub(crate) fn has_space(&self, node: NodeId, weight: Weight) -> bool {
        let needed = self.usage(node).bytes + SPACE_FACTOR * weight.bytes;
        let capacity = self.capacities.get(&node);
        weight.bytes == 0.0 || capacity.is_none_or(|capacity| needed <= *capacity)
    }
}

/// Returns the bytes that a node could hold, if it has measured its disk.
fn capacity(seen: &ObservedNode) -> Option<f64> {
    let load = seen.load().filter(|load| load.disk_total_bytes > 0)?;
    // Other files may share the disk, so its total size would overstate the room for replicas.
    let held: f64 = load.shards.iter().map(|shard| shard.bytes as f64).sum();
    Some(held + load.disk_free_bytes as f64)
}
