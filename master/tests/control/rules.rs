//! The safety rules of the control loop, checked at every step of every scenario and property. They
//! are derived from the observations, independently of the loop's own logic.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_master::control::{MEMBERSHIP, Observed, PLACEMENT, limits};
use catena_master::state::{
    ChainStep, Change, Command, Controller, Evidence, MasterState, Removal, SCALING, WallMs,
};
use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::report::{Deletion, RANGE_CEDED, ReplicaReport, Report};
use catena_proto::time::Mono;

/// The checker's state between steps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    exclusions: Vec<(WallMs, NodeId, ShardId)>,
    /// The nodes whose last exclusion was for slowness.
    slow: BTreeSet<NodeId>,
}

impl Rules {
    pub(crate) fn check(
        &mut self,
        state: &MasterState,
        observed: &Observed,
        now: Mono,
        wall: WallMs,
        commands: &[Command],
    ) {
        let mut copies = state.config().map_or(0, |c| c.learners.len());
        let mut reconfigured = BTreeSet::new();
        let mut gone: BTreeSet<NodeId> = BTreeSet::new();
        for command in commands.iter().filter(|it| it.by != Controller::System) {
            let takes_over = matches!(
                command.change,
                Change::ConfirmInSync { .. }
                    | Change::LoseSync { .. }
                    | Change::BeginServing { .. }
            );
            let name = match command.by {
                Controller::Placement => PLACEMENT,
                Controller::Scaling => {
                    assert!(state.scaling().enabled, "splitting is off: {command:?}");
                    SCALING
                }
                _ => MEMBERSHIP,
            };
            assert!(
                takes_over || !state.is_paused(name),
                "a paused loop proposes nothing of its own: {command:?}"
            );
            if matches!(command.change, Change::DropLearner { .. }) {
                copies -= 1;
            }
            if let Change::AddLearner { shard, node } = &command.change {
                copies += 1;
                let seen = observed.node(*node);
                assert!(seen.is_some_and(|s| !s.is_full()), "node {node} is full");
                assert_transfer_budget(state, *shard, *node, copies);
            }
            let Change::ReconfigureChain {
                shard,
                expected_epoch,
                step,
            } = &command.change
            else {
                continue;
            };
            assert!(
                reconfigured.insert(*shard),
                "at most one reconfiguration per shard"
            );
            let chain = &state.config().expect("created").chains[shard];
            assert_eq!(*expected_epoch, chain.epoch);
            let ChainStep::Remove(removals) = step else {
                continue;
            };
            if command.by == Controller::Placement {
                for removal in removals {
                    assert_safe_placement_removal(state, *shard, removal.node);
                }
                continue;
            }
            if command.by == Controller::System {
                for removal in removals {
                    assert_shutting_down(state, observed, now, *shard, removal);
                }
                continue;
            }
            for removal in removals {
                let node = removal.node;
                gone.insert(node);
                assert_ne!(command.cause, "");
                assert_not_last_in_sync(state, *shard, node);
                assert_justified(state, observed, now, *shard, node, &removal.evidence);
                self.within_budget(state, observed, (now, wall), node, &removal.evidence);
                self.exclusions.push((wall, node, *shard));
                if is_slow(state, observed, now, *shard, node) {
                    self.slow.insert(node);
                } else {
                    self.slow.remove(&node);
                }
            }
        }
        assert!(gone.len() <= 1, "at most one exclusion per step: {gone:?}");
    }

    fn within_budget(
        &self,
        state: &MasterState,
        observed: &Observed,
        (now, wall): (Mono, WallMs),
        node: NodeId,
        evidence: &Evidence,
    ) {
        for (at, other, shard) in &self.exclusions {
            let recent = u128::from(wall.0.abs_diff(at.0)) < limits::EXCLUSION_INTERVAL.as_millis();
            let config = state.config().expect("created");
            let chain = &config.chains[shard];
            let in_sync = state.shard(*shard).expect("a record").in_sync();
            let is_healed = chain.members.len() >= state.replicas_wanted()
                && chain.members.iter().all(|m| in_sync.contains(&m.node));
            assert!(
                *other == node || !recent || is_healed,
                "budget: node {node} is excluded soon after node {other} left shard {shard}: {chain:?}"
            );
        }
        if *evidence == Evidence::Unsynced {
            return; // Its removal loses nothing, and may be what lets the chain heal.
        }
        let config = state.config().expect("created");
        let serves = |n: &NodeId| config.chains.values().any(|c| c.position(*n).is_some());
        // Including this node, at most half of the nodes (and at least one) may be out of service.
        let is_short = |c: &ChainConfig| c.members.len() < state.replicas_wanted();
        let taken: BTreeSet<NodeId> = self.exclusions.iter().map(|(_, n, _)| *n).collect();
        // A node that is healthy again and was replaced everywhere counts as a spare.
        let is_missed = |node: &NodeId| {
            let mut went = self.exclusions.iter().filter(|(_, n, _)| n == node);
            let unhealed = went.any(|(_, _, shard)| is_short(&config.chains[shard]));
            (unhealed && !self.slow.contains(node)) || !observed.is_reporting(*node, now)
        };
        let gone = |n: &&NodeId| **n != node && !serves(n) && is_missed(n);
        let out = taken.iter().filter(gone).count();
        let unhealed = config.chains.values().any(is_short);
        assert!(
            !unhealed || out < limits::out_of_service_max(config.nodes.len()).max(1),
            "budget: {out} nodes are already out of service, and node {node} would be excluded too"
        );
    }
}

/// Repairs and moves share one transfer budget, most of which is reserved for repairs.
fn assert_transfer_budget(state: &MasterState, shard: ShardId, node: NodeId, copies: usize) {
    let config = state.config().expect("created");
    let nodes = config.nodes.len();
    let is_healed = config.chains[&shard].members.len() >= state.replicas_wanted();
    let requested = state.shard(shard).expect("a record").wanted();
    let most = match is_healed && !requested.contains(&node) {
        true => limits::moves_max(nodes),
        false => limits::transfers_max(nodes),
    };
    assert!(
        copies <= most,
        "{copies} concurrent transfers exceed the limit of {most}"
    );
}

/// A move adds before it removes. Only a reordering shortens a chain, and only while all other
/// members are in sync.
fn assert_safe_placement_removal(state: &MasterState, shard: ShardId, node: NodeId) {
    assert_not_last_in_sync(state, shard, node);
    let chain = &state.config().expect("created").chains[&shard];
    let record = state.shard(shard).expect("a record");
    let mut others = chain.members.iter().filter(|m| m.node != node);
    assert!(
        others.all(|m| record.in_sync().contains(&m.node)),
        "node {node} leaves shard {shard} while another one is not in sync"
    );
    let wanted = state.replicas_wanted();
    assert!(
        chain.members.len() > wanted || record.order().contains(&node),
        "shard {shard} is shorter than wanted without node {node}"
    );
}

/// The node reported its own shutdown, and an in-sync member stays.
fn assert_shutting_down(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    shard: ShardId,
    removal: &Removal,
) {
    let leaves = |node: NodeId| {
        let seen = observed.node(node);
        let last = seen.and_then(|seen| seen.last.as_ref());
        last.is_some_and(|reported| reported.report.leaving)
    };
    let node = removal.node;
    assert!(
        leaves(node) && observed.is_reporting(node, now),
        "node {node} did not report a shutdown before it left shard {shard}"
    );
    assert_not_last_in_sync(state, shard, node);
    let in_sync = state.shard(shard).expect("a record").in_sync();
    assert!(
        in_sync.iter().any(|n| *n != node && !leaves(*n)),
        "all in-sync members of shard {shard} are shutting down, so the chain must not change"
    );
}

fn assert_not_last_in_sync(state: &MasterState, shard: ShardId, node: NodeId) {
    let in_sync = state.shard(shard).expect("a record").in_sync();
    let chain = &state.config().expect("created").chains[&shard];
    let creating = chain.phase == catena_proto::config::ChainPhase::Creating;
    let stays = in_sync.iter().any(|n| *n != node);
    assert!(
        stays || creating,
        "M2: shard {shard} would lose node {node}, its last in-sync member"
    );
}

/// An unreachable node is excluded only if a peer confirms the failure and none contradicts it. A
/// reporting node is excluded only if its own report, or a peer's link report, shows a fault.
fn assert_justified(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    shard: ShardId,
    node: NodeId,
    evidence: &Evidence,
) {
    let config = state.config().expect("created");
    let chain = &config.chains[&shard];
    let registered = config.nodes.get(&node).map(|info| info.disk);
    if chain
        .members
        .iter()
        .any(|m| m.node == node && Some(m.disk) != registered)
    {
        return; // C4: the node itself registered another disk.
    }
    let about: Vec<bool> = observed
        .nodes()
        .filter(|(n, seen)| *n != node && seen.is_reporting(now))
        .filter(|(_, seen)| {
            let at = seen.last.as_ref().map_or(Mono::ZERO, |r| r.at);
            at > observed.last_sign(node) || observed.is_reporting(node, now)
        })
        .filter_map(|(_, seen)| seen.link(node).map(|l| l.alive))
        .collect();
    if observed.is_reporting(node, now) {
        let seen = observed.node(node).expect("it reports");
        let behind = seen.acked < state.position() || seen.effective < state.position();
        let replica = seen.replica(shard).map(|r| r.epoch) != Some(chain.epoch);
        let own = seen
            .last
            .as_ref()
            .is_some_and(|r| r.report.links.iter().any(|l| !l.alive));
        let cut = own || about.contains(&false);
        let refuses = seen.refusal.is_some();
        // S2: a head that lost its data has no predecessor to repair from.
        let is_head = chain.members.first().is_some_and(|m| m.node == node);
        // P5: nor is a member repaired that has ceded keys in a split.
        let is_final = |r: &ReplicaReport| is_head || r.why == RANGE_CEDED;
        let lost = seen
            .replica(shard)
            .is_some_and(|r| !r.synced && is_final(r));
        let replaced = seen.is_full() && can_replace(state, observed, now, chain, node);
        let slow = is_slow(state, observed, now, shard, node);
        assert!(
            behind || replica || cut || refuses || lost || replaced || slow,
            "node {node} is healthy but is excluded from shard {shard}"
        );
    } else {
        assert!(
            about.contains(&false) && !about.contains(&true),
            "node {node} is excluded without a peer's confirmation, or against a peer's report: {about:?}"
        );
        let in_service: BTreeSet<NodeId> = config
            .chains
            .values()
            .flat_map(|c| c.members.iter().map(|m| m.node))
            .collect();
        let unseen = in_service.iter().filter(|n| {
            let seen = observed.node(**n);
            seen.is_none_or(|s| !s.is_connected() || s.is_silent(now))
        });
        assert!(
            unseen.count() * 2 <= in_service.len(),
            "the leader cannot reach most nodes, but excludes node {node}"
        );
    }
    if let Evidence::SeemsDead {
        survivor,
        survivor_reported,
        last_sign,
        ..
    } = evidence
    {
        assert!(survivor_reported > last_sign, "M2");
        let in_sync = state.shard(shard).expect("a record").in_sync();
        assert!(in_sync.contains(survivor) && *survivor != node, "M2");
    }
}

/// A slow member goes only if two in-sync members stay, and one is far faster by its disk or link.
fn is_slow(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    shard: ShardId,
    node: NodeId,
) -> bool {
    let report = |node: NodeId| {
        let seen = observed.node(node).filter(|seen| seen.is_reporting(now))?;
        Some(&seen.last.as_ref()?.report)
    };
    let Some(health) = report(node).and_then(|report| report.health) else {
        return false;
    };
    let in_sync = state.shard(shard).expect("a record").in_sync().iter();
    let others: Vec<_> = in_sync
        .filter(|n| **n != node)
        .filter_map(|n| report(*n))
        .collect();
    let is_faster = |other: &&Report| {
        let disk = other.health.unwrap_or_default().disk_wait();
        let link = other.links.iter().find(|link| link.fellow == node);
        let link = link.and_then(|link| link.pace.link).unwrap_or_default();
        health.disk_wait() >= (disk * 8).max(Duration::from_millis(100))
            || (link >= Duration::from_millis(250) && !health.is_overloaded)
    };
    others.len() >= 2 && others.iter().any(is_faster)
}

/// A full member goes only if no other member is full, and the chain keeps or regains its length.
fn can_replace(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    chain: &ChainConfig,
    full: NodeId,
) -> bool {
    let mut others = observed.nodes().filter(|(node, _)| *node != full);
    let others_write = others.all(|(node, seen)| chain.position(node).is_none() || !seen.is_full());
    let has_spare = observed.nodes().any(|(node, seen)| {
        chain.position(node).is_none() && seen.is_reporting(now) && !seen.is_short_of_space()
    });
    others_write && (has_spare || chain.members.len() > state.replicas_wanted())
}

/// M5: the chain has its length without the node, and every member is in sync in this very epoch.
pub(crate) fn may_delete(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    node: NodeId,
    Deletion { shard, epoch }: Deletion,
) {
    let config = state.config().expect("created");
    let chain = &config.chains[&shard];
    let mut learners = config.learners_of(shard).iter();
    let is_outside = chain.position(node).is_none() && learners.all(|l| l.node != node);
    let in_sync = chain.members.iter().filter(|member| {
        let seen = observed.node(member.node).filter(|s| s.is_reporting(now));
        let replica = seen.and_then(|seen| seen.replica(shard));
        replica.is_some_and(|replica| replica.epoch == epoch && replica.in_sync)
    });
    let needed = chain.members.len().max(state.replicas_wanted());
    assert!(
        chain.epoch == epoch && is_outside && in_sync.count() >= needed,
        "M5: node {node} may delete its replica of {chain:?}"
    );
}
