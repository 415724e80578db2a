//! What the masters must never do, held against the truth: the real processes, disks and links, not what was reported.
//!
//! Chains themselves (C1, M1, M2) are judged by the stage when they are decided.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::control::limits::{
    EXCLUSION_INTERVAL, LEARNER_LAG_RECORDS_MAX, out_of_service_max,
};
use catena_master::control::{AbsenceReason, Observed};
use catena_master::state::{
    Applied, ChainStep, Change, Command, Controller, Evidence, MasterState, Removal, WallMs,
};
use catena_proto::config::{ChainPhase, ClusterConfig, ConfigPosition};
use catena_proto::ids::{DiskId, Epoch, NodeId, Seq, ShardId};
use catena_proto::limits::LEASE_MAX;
use catena_proto::time::Mono;

use super::CLUSTER;
use super::agent::Agent;

/// A witness's link was broken at most this long ago: a report counts for 1.5 s, and travels.
const WITNESSED_WITHIN: Duration = Duration::from_secs(4);
/// A report counts for 1.5 s, and is under way for 0.8 s at most.
const HEARD_WITHIN: Duration = Duration::from_millis(2_500);
/// A leader that nobody has reached for this long knows it.
const UNREACHED_AFTER: Duration = Duration::from_secs(2);
/// Two turns: what a clock of ours and one of the loop's may differ by.
const TOLERANCE: Duration = Duration::from_millis(50);
/// A process that has been away this long is of no use in anybody's eyes.
const AWAY_AFTER: Duration = Duration::from_secs(4);

/// What is remembered for the rules that look at more than one moment.
#[derive(Debug, Default)]
pub(super) struct Judge {
    /// When each node last reached each master.
    reached: BTreeMap<(u64, usize), Mono>,
    /// When the newest thing was said that each master has heard of each node; `None` once that one is gone.
    heard: BTreeMap<(u64, usize), Option<Mono>>,
    /// Members that held everything as far as the proposer could know, by the epoch that a removal was proposed for.
    known: BTreeMap<(ShardId, Epoch), BTreeSet<NodeId>>,
    /// Exclusions by the loop since the chain was whole last.
    unhealed: Vec<(WallMs, NodeId, ShardId)>,
    /// Nodes that the loop took out and nobody appended since.
    out: BTreeSet<NodeId>,
    /// The newest config that each disk held.
    held: BTreeMap<(u64, DiskId), (ConfigPosition, BTreeMap<ShardId, Epoch>)>,
    position: ConfigPosition,
}

/// What a leader proposes, with what is true at that moment.
pub(super) struct Proposed<'a> {
    pub(super) master: usize,
    pub(super) state: &'a MasterState,
    pub(super) command: &'a Command,
    pub(super) agents: &'a BTreeMap<u64, Agent>,
    /// What this leader was told.
    pub(super) observed: &'a Observed,
}

/// Whether a node's reports truly reach this master now.
fn reaches(
    world: &World,
    agents: &BTreeMap<u64, Agent>,
    cut: &BTreeSet<(u64, usize)>,
    (n, master): (u64, usize),
) -> bool {
    let subscribed = agents.get(&n).and_then(|a| a.subscribed);
    subscribed.is_some_and(|s| s.master == master)
        && !cut.contains(&(n, master))
        && world.is_running(n)
}

/// M4, R4: who is appended by the loop has been up for longer than `L_max`, and is close.
fn judge_append(world: &mut World, proposed: &Proposed<'_>) {
    let Change::ReconfigureChain {
        shard,
        step: ChainStep::Append { node, .. },
        ..
    } = &proposed.command.change
    else {
        return;
    };
    let n = node.get();
    let Some(agent) = proposed.agents.get(&n) else {
        return;
    };
    // A start of which the leader has not heard yet is the replica's to judge: it owes for L_max after it (R4).
    let seen = proposed.observed.node(*node).map(|seen| seen.incarnation);
    if seen != Some(agent.incarnation) {
        return;
    }
    let up = world.now.since(agent.started);
    if up + TOLERANCE < LEASE_MAX {
        let what = format!("node {n} is appended {up:?} after its start");
        let rule = "M4, R4: a joiner is up for longer than L_max";
        world.oracle.report_violation(rule, what);
    }
    let lag = world.within(*shard, |world| {
        let durable = world.nodes.get(&n).map_or(Seq::ZERO, |o| o.disk.durable());
        let committed = world.oracle.committed().last();
        committed.map_or(Seq::ZERO, |(s, _)| *s).since(durable)
    });
    // Twice what the loop allows: reports are a second old, and a run commits slowly.
    if lag > 2 * LEARNER_LAG_RECORDS_MAX {
        let what = format!("node {n} is appended {lag} records behind");
        world.oracle.report_violation("M4: a joiner is close", what);
    }
}

/// §4.4: what an operator drains joins nothing, and leaves no chain shorter than wanted.
fn judge_places(world: &mut World, after: &MasterState, command: &Command) {
    let joins = match &command.change {
        Change::ReconfigureChain {
            step: ChainStep::Append { node, .. },
            ..
        }
        | Change::AddLearner { node, .. } => Some(*node),
        _ => None,
    };
    if let Some(node) = joins.filter(|node| after.is_draining(*node)) {
        let what = format!("node {node} joins: {}", command.cause);
        let rule = "places: a drained node joins nothing (DESIGN §4.4)";
        world.oracle.report_violation(rule, what);
    }
    let Change::ReconfigureChain {
        shard,
        step: ChainStep::Remove(_),
        ..
    } = &command.change
    else {
        return;
    };
    let chain = after.config().and_then(|c| c.chains.get(shard));
    let left = chain.map_or(0, |chain| chain.members.len());
    // A new order is made by members that leave and come back (M1).
    let turns = after.shard(*shard).is_some_and(|r| !r.order().is_empty());
    if command.by == Controller::Placement && !turns && left < after.replicas_wanted() {
        let what = format!("shard {shard} has {left} members: {}", command.cause);
        let rule = "places: who is to leave stays until another one is there (DESIGN §4.4)";
        world.oracle.report_violation(rule, what);
    }
}

/// The removals of a command of the loop, and the shard that they are from.
fn exclusions(command: &Command) -> Option<(ShardId, &[Removal])> {
    match &command.change {
        Change::ReconfigureChain {
            shard,
            step: ChainStep::Remove(removals),
            ..
        } if command.by == Controller::Membership => Some((*shard, removals)),
        _ => None,
    }
}

impl Judge {
    /// New masters: what nodes hold must still never go back, and nothing else is remembered.
    pub(super) fn after_restore(before: Self) -> Self {
        Self {
            held: before.held,
            ..Self::default()
        }
    }

    /// A leader's turn begins: who reaches it?
    pub(super) fn reached(
        &mut self,
        world: &World,
        master: usize,
        agents: &BTreeMap<u64, Agent>,
        cut: &BTreeSet<(u64, usize)>,
    ) {
        for n in agents.keys() {
            if reaches(world, agents, cut, (*n, master)) {
                self.reached.insert((*n, master), world.now);
            }
        }
    }

    /// A master heard something of a node that was said at this moment; `None`: that it is gone.
    pub(super) fn heard(&mut self, now: Mono, pair: (u64, usize), said: Option<Mono>) {
        // Also what waited while they did not reach each other: it sounds as new as any.
        self.reached.insert(pair, now);
        self.heard.insert(pair, said);
    }

    /// A removal is proposed: what could this master know of those that stay?
    pub(super) fn note_known(&mut self, world: &mut World, master: usize, change: &Change) {
        let Change::ReconfigureChain {
            shard,
            expected_epoch,
            step: ChainStep::Remove(_),
        } = change
        else {
            return;
        };
        let whole: Vec<NodeId> = world.within(*shard, |world| {
            let members = world.chain().into_iter().flat_map(|c| &c.members);
            let whole = members.filter(|member| {
                let heard = self.heard.get(&(member.node.get(), master)).copied();
                let recent = |said: &Mono| world.now.since(*said) <= HEARD_WITHIN;
                let heard = heard.flatten().filter(recent);
                heard.is_some_and(|said| world.had_all_committed_at(member, said))
            });
            whole.map(|member| member.node).collect()
        });
        let known = self.known.entry((*shard, *expected_epoch));
        known.or_default().extend(whole);
    }

    /// Who held everything as far as could be known when the end of this epoch was proposed.
    pub(super) fn known(&self, shard: ShardId, epoch: Epoch) -> BTreeSet<NodeId> {
        self.known.get(&(shard, epoch)).cloned().unwrap_or_default()
    }

    fn last_reached(&self, master: usize, of: impl Fn(u64) -> bool) -> Mono {
        let pairs = self.reached.iter();
        let of = pairs.filter(|((n, m), _)| *m == master && of(*n));
        of.map(|(_, at)| *at).max().unwrap_or(Mono::ZERO)
    }

    /// No exclusion for death without a witness, and none by a leader that is cut off.
    pub(super) fn proposed(&mut self, world: &mut World, proposed: &Proposed<'_>) {
        self.note_known(world, proposed.master, &proposed.command.change);
        let Some(config) = proposed.state.config() else {
            return;
        };
        judge_append(world, proposed);
        let Some((shard, removals)) = exclusions(proposed.command) else {
            return;
        };
        let Some(chain) = config.chains.get(&shard) else {
            return;
        };
        for removal in removals {
            let node = removal.node;
            let n = node.get();
            let registered = config.nodes.get(&node).map(|info| info.disk);
            let entry = chain.members.iter().find(|m| m.node == node);
            let other_disk = entry.map(|m| m.disk) != registered;
            if other_disk || chain.phase == ChainPhase::Creating {
                continue;
            }
            let why = &proposed.command.cause;
            let reached = self.last_reached(proposed.master, |_| true);
            if world.now.since(reached) > UNREACHED_AFTER {
                let what = format!(
                    "nobody reaches master {}, it excludes node {n}: {why}",
                    proposed.master
                );
                let rule = "SUSPICION_HOLD: a leader that is cut off excludes nobody";
                world.oracle.report_violation(rule, what);
            }
            // A death by the loop's own word, or of somebody that it cannot have heard for long.
            let signs = [
                AbsenceReason::NeverCame,
                AbsenceReason::Broken,
                AbsenceReason::Silent,
            ];
            let death = signs.iter().any(|sign| why.contains(sign.as_str()));
            let lately = self.last_reached(proposed.master, |o| o == n);
            if !death && world.now.since(lately) <= WITNESSED_WITHIN {
                continue;
            }
            let recent = |at: &Mono| world.now.since(*at) <= WITNESSED_WITHIN;
            let saw = |agent: &Agent| agent.found_broken.get(&n).is_some_and(recent);
            let mut fellows = proposed.agents.iter().filter(|(f, _)| **f != n);
            let witnessed = fellows.any(|(_, agent)| saw(agent));
            if !witnessed {
                let what =
                    format!("node {n} is excluded, and no fellow's link to it was broken: {why}");
                world
                    .oracle
                    .report_violation("a death needs a witness (DESIGN §4.3)", what);
            }
        }
    }

    /// A command was committed: budgets, and the state's own positions.
    pub(super) fn committed(
        &mut self,
        world: &mut World,
        agents: &BTreeMap<u64, Agent>,
        after: &MasterState,
        before: Option<&ClusterConfig>,
        command: &Command,
        applied: &Applied,
    ) {
        let position = after.position();
        if position < self.position {
            let what = format!("{:?} came after {:?}", position, self.position);
            world
                .oracle
                .report_violation("C1: positions never go back", what);
        }
        self.position = position;
        if !matches!(applied, Applied::Changed(_)) {
            return self.heal(after);
        }
        if let Change::ReconfigureChain {
            step: ChainStep::Append { node, .. },
            ..
        } = &command.change
        {
            self.out.remove(node);
        }
        judge_places(world, after, command);
        if let Some((shard, removals)) = exclusions(command) {
            let chain = before.and_then(|c| c.chains.get(&shard));
            // C4: nobody has served yet.
            let serves = chain.is_some_and(|c| c.phase != ChainPhase::Creating);
            for removal in removals.iter().filter(|_| serves) {
                self.excluded(world, agents, after, command, (shard, removal));
            }
        }
        self.heal(after);
    }

    fn excluded(
        &mut self,
        world: &mut World,
        agents: &BTreeMap<u64, Agent>,
        after: &MasterState,
        command: &Command,
        (shard, removal): (ShardId, &Removal),
    ) {
        let node = removal.node;
        let every = u64::try_from(EXCLUSION_INTERVAL.as_millis()).unwrap_or(u64::MAX);
        let soon = |at: &WallMs| command.at.0.abs_diff(at.0) < every;
        let other = self
            .unhealed
            .iter()
            .find(|(at, other, _)| *other != node && soon(at));
        if let Some((at, other, _)) = other {
            let ms = command.at.0.abs_diff(at.0);
            let what = format!(
                "node {node} is excluded {ms} ms after node {other}: {}",
                command.cause
            );
            world
                .oracle
                .report_violation("budget: one exclusion each 10 s", what);
        }
        self.unhealed.push((command.at, node, shard));
        self.out.insert(node);
        let away = |n: &NodeId| {
            let looked = agents.get(&n.get()).map_or(Mono::ZERO, |a| a.looked);
            world.now.since(looked) > AWAY_AFTER
        };
        let others = self.out.iter().filter(|n| **n != node && away(n)).count();
        let registered = after.config().map_or(0, |c| c.nodes.len());
        if others >= out_of_service_max(registered) && removal.evidence != Evidence::Unsynced {
            let what = format!(
                "node {node} is excluded while {others} of {registered} nodes are out and away"
            );
            world
                .oracle
                .report_violation("budget: never past half of the nodes", what);
        }
    }

    /// A chain that is whole has healed.
    fn heal(&mut self, after: &MasterState) {
        self.unhealed.retain(|(.., shard)| {
            let chain = after.config().and_then(|c| c.chains.get(shard));
            let whole = chain
                .zip(after.shard(*shard))
                .is_some_and(|(chain, record)| {
                    let mut members = chain.members.iter();
                    chain.members.len() >= after.replicas_wanted()
                        && members.all(|m| record.in_sync().contains(&m.node))
                });
            !whole
        });
    }

    /// What nodes hold never goes back (C1).
    pub(super) fn look(&mut self, world: &mut World, agents: &BTreeMap<u64, Agent>) {
        for (n, agent) in agents {
            let chains = agent.config.chains.iter();
            let epochs: BTreeMap<ShardId, Epoch> = chains.map(|(s, c)| (*s, c.epoch)).collect();
            if agent.config.cluster != CLUSTER {
                let what = format!("node {n} holds a config of {}", agent.config.cluster);
                let rule = "FAULTS 25: no config of another cluster";
                world.oracle.report_violation(rule, what);
            }
            let now = (agent.config.position, epochs);
            let key = (*n, agent.disk);
            let held = self.held.entry(key).or_insert_with(|| now.clone());
            let epoch_of = |shard: &ShardId| now.1.get(shard).copied().unwrap_or(Epoch::ZERO);
            let back = held.1.iter().any(|(shard, held)| epoch_of(shard) < *held);
            if now.0 < held.0 || back {
                let what = format!("node {n} went from {held:?} back to {now:?}");
                world
                    .oracle
                    .report_violation("C1: a node's config never goes back", what);
            }
            *held = now;
        }
    }
}
