//! The invariants of the control plane, checked against ground truth: the actual state of
//! processes, disks and links, not what the nodes reported.
//!
//! The rules for chain configs (C1, M1, M2) are checked by the `World` when a config is decided.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::control::limits::{
    EXCLUSION_INTERVAL, LEARNER_LAG_RECORDS_MAX, out_of_service_max,
};
use catena_master::control::{AbsenceReason, Discrepancy, Observed};
use catena_master::state::{
    Applied, ChainStep, Change, Command, Controller, Evidence, MasterState, Removal, WallMs,
};
use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig, ConfigPosition};
use catena_proto::ids::{DiskId, Epoch, NodeId, Seq, ShardId};
use catena_proto::limits::LEASE_MAX;
use catena_proto::time::Mono;

use super::CLUSTER;
use super::agent::Agent;

/// The maximum age of the link failure that confirms an exclusion: a report is valid for 1.5 s,
/// plus its transit time.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(4);
/// The maximum age of a report that a leader uses: it is valid for 1.5 s, and in transit for at
/// most 0.8 s.
const REPORT_AGE_MAX: Duration = Duration::from_millis(2_500);
/// A leader that no node has reached for this long must know that it is isolated.
const ISOLATED_AFTER: Duration = Duration::from_secs(2);
/// The possible difference between the checker's clock and the control loop's: two iterations.
const TOLERANCE: Duration = Duration::from_millis(50);
/// A process that has not run for this long is certainly unavailable.
const DOWN_AFTER: Duration = Duration::from_secs(4);

/// The past events that the invariant checks need to remember.
#[derive(Debug, Default)]
pub(super) struct Invariants {
    /// The last time at which each node reached each master.
    reached: BTreeMap<(u64, usize), Mono>,
    /// The send time of the last message that each master received from each node; `None` after a
    /// disconnect.
    last_received: BTreeMap<(u64, usize), Option<Mono>>,
    /// For each proposed removal, the members that its proposer could know to have all committed
    /// records. The key is the shard and the epoch that the removal ends.
    known: BTreeMap<(ShardId, Epoch), BTreeSet<NodeId>>,
    /// The control loop's exclusions since each chain was last at full length and in sync.
    unhealed: Vec<(WallMs, NodeId, ShardId)>,
    /// The chains, each with its epoch, from which an exclusion was proposed while they served, and
    /// their floors at that time.
    serving: BTreeMap<(ShardId, Epoch), usize>,
    /// The nodes that the control loop excluded and that have not been appended since.
    out: BTreeSet<NodeId>,
    /// The newest config position and epochs that each disk has held.
    held: BTreeMap<(u64, DiskId), (ConfigPosition, BTreeMap<ShardId, Epoch>)>,
    position: ConfigPosition,
}

/// A leader's proposal, with the ground truth at that time.
pub(super) struct Proposed<'a> {
    pub(super) master: usize,
    pub(super) state: &'a MasterState,
    pub(super) command: &'a Command,
    pub(super) agents: &'a BTreeMap<u64, Agent>,
    /// The leader's observations of the nodes.
    pub(super) observed: &'a Observed,
}

/// M4, R4: checks that an appended node has been up for longer than `L_max` and has caught up.
fn check_append(world: &mut World, proposed: &Proposed<'_>) {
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
    // If the leader has not yet seen a restart, the replica protects itself with a lease wait of
    // `L_max` (R4).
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
        world.oracle.committed_after(durable).count() as u64
    });
    // Allow twice the control loop's limit: reports are up to a second old, and commits can be
    // slow.
    if lag > 2 * LEARNER_LAG_RECORDS_MAX {
        let what = format!("node {n} is appended {lag} records behind");
        world
            .oracle
            .report_violation("M4: a joiner has caught up", what);
    }
}

/// Checks that only a failure takes a chain below its floor.
fn check_floor(world: &mut World, after: &MasterState, command: &Command, was_serving: bool) {
    let Change::ReconfigureChain {
        shard,
        step: ChainStep::Remove(removals),
        ..
    } = &command.change
    else {
        return;
    };
    let loses_live_copy = |removal: &Removal| matches!(removal.evidence, Evidence::Lives { .. });
    let is_voluntary = (command.by != Controller::Membership || was_serving)
        && removals.iter().any(loses_live_copy);
    let copies = after.shard(*shard).map_or(0, |r| r.in_sync().len());
    let floor = after.config().map_or(1, |c| c.floors.min_copies_of(*shard));
    if is_voluntary && copies < floor {
        let what = format!("shard {shard} has {copies} copies: {}", command.cause);
        let rule = "floor: no voluntary step goes below it";
        world.oracle.report_violation(rule, what);
    }
}

/// Checks that a drained node joins only a chain below its floor, and that placement leaves no chain
/// short.
fn check_placement(
    world: &mut World,
    before: Option<&ClusterConfig>,
    after: &MasterState,
    command: &Command,
) {
    let is_below = |shard| before.is_some_and(|c| c.floors.is_below(&c.chains[shard]));
    let joins = match &command.change {
        Change::ReconfigureChain {
            shard,
            step: ChainStep::Append { node, .. },
            ..
        }
        | Change::AddLearner { shard, node } => (!is_below(shard)).then_some(*node),
        _ => None,
    };
    if let Some(node) = joins.filter(|node| after.is_draining(*node)) {
        let what = format!("node {node} joins: {}", command.cause);
        let rule = "placement: a drained node joins no chain";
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
    // Reordering removes members and appends them again, so the chain is short meanwhile (M1).
    let turns = after.shard(*shard).is_some_and(|r| !r.order().is_empty());
    if command.by == Controller::Placement && !turns && left < after.replicas_wanted() {
        let what = format!("shard {shard} has {left} members: {}", command.cause);
        let rule = "placement: a member leaves only after its replacement has joined";
        world.oracle.report_violation(rule, what);
    }
}

/// Returns true if the leader can see that `chain` commits: each member has long had a working disk and
/// links to the others, and reports that it is in sync in the chain's epoch.
fn serves(world: &World, proposed: &Proposed<'_>, chain: &ChainConfig) -> bool {
    let is_old = |at: &Mono| world.now.since(*at) > CONFIRMED_WITHIN;
    let has_links = |agent: &Agent| {
        let members = chain.members.iter();
        (members.filter_map(|member| agent.found_broken.get(&member.node.get()))).all(is_old)
    };
    chain.members.iter().all(|member| {
        let seen = proposed.observed.node(member.node);
        let replica = seen.and_then(|seen| seen.replica(chain.shard));
        let agent = proposed.agents.get(&member.node.get());
        replica.is_some_and(|replica| replica.epoch == chain.epoch && replica.serving_reads)
            && seen
                .and_then(|seen| seen.last.as_ref()?.report.health)
                .is_some_and(|health| health.disk_stall.is_zero())
            && agent.is_some_and(|agent| is_old(&agent.started) && has_links(agent))
    })
}

/// Returns true if a broken link is among the stated causes of a removal.
fn is_for_link(command: &Command) -> bool {
    command.cause.contains("subchain")
}

/// Returns the shard and the removals if the command is an exclusion by the membership controller.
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

impl Invariants {
    /// Returns the checker's state after the masters are restored. Only the nodes' configs carry
    /// over, since they still must not regress.
    pub(super) fn after_restore(before: Self) -> Self {
        Self {
            held: before.held,
            ..Self::default()
        }
    }

    /// Records that a node's subscription to a master works.
    pub(super) fn on_reached(&mut self, now: Mono, pair: (u64, usize)) {
        self.reached.insert(pair, now);
    }

    /// Records that a master received a message that a node sent at `sent_at`, or a disconnect if
    /// that is `None`.
    pub(super) fn on_message(&mut self, now: Mono, pair: (u64, usize), sent_at: Option<Mono>) {
        // This includes messages that were queued during a partition: the master cannot see their
        // age.
        self.reached.insert(pair, now);
        self.last_received.insert(pair, sent_at);
    }

    /// Records, for a proposed removal, which members `master` could know to have all committed
    /// records.
    pub(super) fn record_known_complete(
        &mut self,
        world: &mut World,
        master: usize,
        change: &Change,
    ) {
        let Change::ReconfigureChain {
            shard,
            expected_epoch,
            step: ChainStep::Remove(_),
        } = change
        else {
            return;
        };
        let complete: Vec<NodeId> = world.within(*shard, |world| {
            let members = world.chain().into_iter().flat_map(|c| &c.members);
            let complete = members.filter(|member| {
                let last_received = self
                    .last_received
                    .get(&(member.node.get(), master))
                    .copied();
                let recent = |sent_at: &Mono| world.now.since(*sent_at) <= REPORT_AGE_MAX;
                let last_received = last_received.flatten().filter(recent);
                last_received.is_some_and(|sent_at| world.had_all_committed_at(member, sent_at))
            });
            complete.map(|member| member.node).collect()
        });
        let known = self.known.entry((*shard, *expected_epoch));
        known.or_default().extend(complete);
    }

    /// Returns the members that were known to have all committed records when the removal that ends
    /// `epoch` was proposed.
    pub(super) fn known_complete(&self, shard: ShardId, epoch: Epoch) -> BTreeSet<NodeId> {
        self.known.get(&(shard, epoch)).cloned().unwrap_or_default()
    }

    fn last_reached(&self, master: usize, of: impl Fn(u64) -> bool) -> Mono {
        let pairs = self.reached.iter();
        let of = pairs.filter(|((n, m), _)| *m == master && of(*n));
        of.map(|(_, at)| *at).max().unwrap_or(Mono::ZERO)
    }

    /// Checks a proposal: a node is excluded as dead only if a peer confirms it, and never by an
    /// isolated leader.
    pub(super) fn check_proposal(&mut self, world: &mut World, proposed: &Proposed<'_>) {
        self.record_known_complete(world, proposed.master, &proposed.command.change);
        let Some(config) = proposed.state.config() else {
            return;
        };
        check_append(world, proposed);
        let Some((shard, removals)) = exclusions(proposed.command) else {
            return;
        };
        let Some(chain) = config.chains.get(&shard) else {
            return;
        };
        if serves(world, proposed, chain) {
            let floor = config.floors.min_copies_of(shard);
            self.serving.insert((shard, chain.epoch), floor);
        }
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
            if world.now.since(reached) > ISOLATED_AFTER {
                let what = format!(
                    "master {} is isolated but excludes node {n}: {why}",
                    proposed.master
                );
                let rule = "SUSPICION_HOLD: an isolated leader excludes no node";
                world.oracle.report_violation(rule, what);
            }
            // The node counts as excluded for being dead if the stated cause says so, or if it has
            // not reached this master for a long time.
            let signs = [
                AbsenceReason::NeverCame,
                AbsenceReason::Broken,
                AbsenceReason::Silent,
            ];
            // The cause covers all the members that leave, each for its own reason.
            let is_stated = |sign| why.contains(&Discrepancy::SeemsDead { node, sign }.to_string());
            let death = signs.into_iter().any(is_stated);
            let lately = self.last_reached(proposed.master, |o| o == n);
            if !death && world.now.since(lately) <= CONFIRMED_WITHIN {
                continue;
            }
            let recent = |at: &Mono| world.now.since(*at) <= CONFIRMED_WITHIN;
            let saw = |agent: &Agent| agent.found_broken.get(&n).is_some_and(recent);
            let mut peers = proposed.agents.iter().filter(|(f, _)| **f != n);
            let own = proposed.agents.get(&n).into_iter();
            let mut own = own.flat_map(|agent| agent.found_broken.values());
            let is_confirmed = peers.any(|(_, agent)| saw(agent))
                || (is_for_link(proposed.command) && own.any(recent));
            if !is_confirmed {
                let what =
                    format!("node {n} is excluded, but no peer's link to it was broken: {why}");
                world
                    .oracle
                    .report_violation("a peer must confirm a node's death", what);
            }
        }
    }

    /// Checks that node `n`, whose push waits for the rate limit, is held only to configs that it was
    /// sent or has had. `known` is the newest that it was sent or has now.
    pub(super) fn check_waiting(
        &self,
        world: &mut World,
        n: u64,
        known: ConfigPosition,
        found: &[Discrepancy],
    ) {
        let held = self.held.iter().filter(|((node, _), _)| *node == n);
        let known = held
            .map(|(_, (position, _))| *position)
            .fold(known, Ord::max);
        let is_blame = |discrepancy: &&Discrepancy| {
            matches!(discrepancy, Discrepancy::Stale { node, wanted, .. }
                if node.get() == n && *wanted > known)
        };
        if let Some(blame) = found.iter().find(is_blame) {
            let rule = "a node that waits for its push is not stale";
            world.oracle.report_violation(rule, blame.to_string());
        }
    }

    /// Checks a committed command: the exclusion budgets, placement, and that config positions only
    /// increase.
    pub(super) fn check_commit(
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
                .report_violation("C1: config positions never decrease", what);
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
        check_placement(world, before, after, command);
        // The floor may have been raised while an eviction was in flight.
        let was_evicted = |(shard, _)| {
            let epoch = before.and_then(|c| c.chains.get(&shard)).map(|c| c.epoch);
            let floor = after.config().map(|c| c.floors.min_copies_of(shard));
            epoch.is_some_and(|epoch| self.serving.get(&(shard, epoch)) == floor.as_ref())
        };
        check_floor(
            world,
            after,
            command,
            exclusions(command).is_some_and(was_evicted),
        );
        if let Some((shard, removals)) = exclusions(command) {
            let chain = before.and_then(|c| c.chains.get(&shard));
            // C4: a chain that is being created has never served, so the budgets do not apply.
            if let Some(chain) = chain.filter(|c| c.phase != ChainPhase::Creating) {
                for removal in removals {
                    self.excluded(world, agents, after, command, (chain, removal));
                }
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
        (chain, removal): (&ChainConfig, &Removal),
    ) {
        let (shard, node) = (chain.shard, removal.node);
        let was_serving = self.serving.contains_key(&(shard, chain.epoch));
        let every = u64::try_from(EXCLUSION_INTERVAL.as_millis()).unwrap_or(u64::MAX);
        let soon = |at: &WallMs| command.at.0.abs_diff(at.0) < every;
        let other = self
            .unhealed
            .iter()
            .find(|(at, other, _)| *other != node && soon(at));
        if let Some((at, other, _)) = other.filter(|_| was_serving) {
            let ms = command.at.0.abs_diff(at.0);
            let what = format!(
                "node {node} is excluded {ms} ms after node {other}: {}",
                command.cause
            );
            world
                .oracle
                .report_violation("budget: one exclusion per 10 s from a serving chain", what);
        }
        self.unhealed.push((command.at, node, shard));
        self.out.insert(node);
        let away = |n: &NodeId| {
            let last_ran = agents.get(&n.get()).map_or(Mono::ZERO, |a| a.last_ran);
            world.now.since(last_ran) > DOWN_AFTER
        };
        let others = self.out.iter().filter(|n| **n != node && away(n)).count();
        let registered = after.config().map_or(0, |c| c.nodes.len());
        let copies = after
            .shard(shard)
            .map_or(0, |record| record.in_sync().len());
        let is_limited = (was_serving || copies < 2) && removal.evidence != Evidence::Unsynced;
        // A member that leaves because of a broken link is still in service.
        let is_faulty = !is_for_link(command);
        if is_limited && others + usize::from(is_faulty) > out_of_service_max(registered) {
            let what = format!(
                "node {node} is excluded while {others} of {registered} nodes are already \
                 excluded and down"
            );
            world
                .oracle
                .report_violation("budget: never more than half of the nodes", what);
        }
    }

    /// Forgets the exclusions from chains that are at full length and in sync again.
    fn heal(&mut self, after: &MasterState) {
        self.unhealed.retain(|(.., shard)| {
            let chain = after.config().and_then(|c| c.chains.get(shard));
            let complete = chain
                .zip(after.shard(*shard))
                .is_some_and(|(chain, record)| {
                    let mut members = chain.members.iter();
                    chain.members.len() >= after.replicas_wanted()
                        && members.all(|m| record.in_sync().contains(&m.node))
                });
            !complete
        });
    }

    /// Checks that no node's config regresses (C1) or belongs to another cluster.
    pub(super) fn check_node_configs(&mut self, world: &mut World, agents: &BTreeMap<u64, Agent>) {
        for (n, agent) in agents {
            let chains = agent.config.chains.iter();
            let epochs: BTreeMap<ShardId, Epoch> = chains.map(|(s, c)| (*s, c.epoch)).collect();
            if agent.config.cluster != CLUSTER {
                let what = format!("node {n} holds a config of {}", agent.config.cluster);
                let rule = "no config of another cluster is accepted";
                world.oracle.report_violation(rule, what);
            }
            let now = (agent.config.position, epochs);
            let key = (*n, agent.disk);
            let held = self.held.entry(key).or_insert_with(|| now.clone());
            let epoch_of = |shard: &ShardId| now.1.get(shard).copied().unwrap_or(Epoch::ZERO);
            let is_merged = |shard: &ShardId| !now.1.contains_key(shard) && world.has_merges();
            let mut epochs = held.1.iter().filter(|(shard, _)| !is_merged(shard));
            let back = epochs.any(|(shard, held)| epoch_of(shard) < *held);
            if now.0 < held.0 || back {
                let what = format!("node {n} went from {held:?} back to {now:?}");
                world
                    .oracle
                    .report_violation("C1: a node's config never regresses", what);
            }
            *held = now;
        }
    }
}
