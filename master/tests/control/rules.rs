//! The safety rules of the control loop, checked at every step of every scenario and property. They
//! are derived from the observations, independently of the loop's own logic.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_master::control::{MEMBERSHIP, Observed, PLACEMENT, limits};
use catena_master::state::{
    ChainStep, Change, Command, Controller, Evidence, MasterState, Removal, SCALING, WallMs,
};
use catena_proto::config::{ChainConfig, ClusterConfig};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::replica_data::ReplicaData;
use catena_proto::report::{Deletion, ReplicaReport, Report};
use catena_proto::time::Mono;

use crate::control::copy_rules::{Transfers, assert_floor_kept};

/// The checker's state between steps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    exclusions: Vec<(WallMs, NodeId, ShardId)>,
    transfers: Transfers,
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
        self.transfers.check(state, observed, commands);
        commands
            .iter()
            .for_each(|command| assert_floor_kept(state, observed, now, command));
        let mut reconfigured = BTreeSet::new();
        for command in commands
            .iter()
            .filter(|command| command.by != Controller::System)
        {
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
                takes_over
                    || matches!(command.change, Change::Note { .. })
                    || !state.is_paused(name),
                "a paused loop proposes nothing of its own: {command:?}"
            );
            if let Change::AddLearner { node, .. } = &command.change {
                let seen = observed.node(*node);
                assert!(seen.is_some_and(|s| !s.is_full()), "node {node} is full");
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
            let leaves = |node: &NodeId| removals.iter().any(|removal| removal.node == *node);
            let in_sync = state.shard(*shard).expect("a record").in_sync();
            let copies = in_sync.iter().filter(|node| !leaves(node)).count();
            let was_serving = serves(state, observed, now, chain);
            for removal in removals {
                let node = removal.node;
                assert_ne!(command.cause, "");
                assert_not_last_in_sync(state, *shard, node);
                assert_justified(state, observed, now, *shard, removal, copies);
                if was_serving {
                    self.assert_rate(state, wall, node);
                }
                // An unsynced member's removal loses nothing, and may be what lets the chain heal.
                if (was_serving || copies < 2) && removal.evidence != Evidence::Unsynced {
                    let is_faulty = was_serving || !reaches_anyone(observed, now, node);
                    self.assert_half(state, observed, now, (node, is_faulty));
                }
                self.exclusions.push((wall, node, *shard));
            }
        }
    }

    fn assert_rate(&self, state: &MasterState, wall: WallMs, node: NodeId) {
        for (at, other, shard) in &self.exclusions {
            let recent = u128::from(wall.0.abs_diff(at.0)) < limits::EXCLUSION_INTERVAL.as_millis();
            let config = state.config().expect("created");
            let chain = heir(config, *shard);
            let in_sync = state.shard(chain.shard).expect("a record").in_sync();
            let is_healed = chain.members.len() >= state.replicas_wanted()
                && chain.members.iter().all(|m| in_sync.contains(&m.node));
            assert!(
                *other == node || !recent || is_healed,
                "budget: node {node} is excluded soon after node {other} left shard {shard}: {chain:?}"
            );
        }
    }

    fn assert_half(
        &self,
        state: &MasterState,
        observed: &Observed,
        now: Mono,
        (node, is_faulty): (NodeId, bool),
    ) {
        let config = state.config().expect("created");
        let serves = |n: &NodeId| config.chains.values().any(|c| c.position(*n).is_some());
        // Including this node, at most half of the nodes (and at least one) may be out of service.
        let is_short = |c: &ChainConfig| c.members.len() < state.replicas_wanted();
        let taken: BTreeSet<NodeId> = self.exclusions.iter().map(|(_, n, _)| *n).collect();
        let is_missed = |node: &NodeId| !reaches_anyone(observed, now, *node);
        let gone = |n: &&NodeId| **n != node && !serves(n) && is_missed(n);
        let out = taken.iter().filter(gone).count();
        let unhealed = config.chains.values().any(is_short);
        assert!(
            !unhealed
                || out + usize::from(is_faulty) <= limits::out_of_service_max(config.nodes.len()),
            "budget: {out} nodes are already out of service, and node {node} would be excluded too"
        );
    }
}

/// Returns the chain of `shard`, or the one that has its first key since its merge.
fn heir(config: &ClusterConfig, shard: ShardId) -> &ChainConfig {
    let merged = || config.chain_of(&config.retired[&shard].start);
    config.chains.get(&shard).or_else(merged).expect("no gap")
}

/// Returns the current report of `node`.
fn report(observed: &Observed, now: Mono, node: NodeId) -> Option<&Report> {
    let seen = observed.node(node).filter(|seen| seen.is_reporting(now))?;
    Some(&seen.last.as_ref()?.report)
}

/// Returns true if `node` reaches the leader or a reporting peer.
fn reaches_anyone(observed: &Observed, now: Mono, node: NodeId) -> bool {
    let mut reporting = observed.nodes().filter(|(_, seen)| seen.is_reporting(now));
    reporting.any(|(n, seen)| n == node || seen.link(node).is_some_and(|link| link.alive))
}

/// Returns true if some report shows that `receiver` gets no frames from `sender`.
fn is_down(observed: &Observed, now: Mono, sender: NodeId, receiver: NodeId) -> bool {
    let mut reports = observed
        .nodes()
        .filter_map(|(n, _)| Some((n, report(observed, now, n)?)));
    reports.any(|(n, report)| {
        let mut forwarded = report.forwarded.iter();
        (n == receiver && report.links.iter().any(|l| l.fellow == sender && !l.alive))
            || forwarded.any(|links| links.peer == receiver && links.lost.contains(&sender))
    })
}

/// Returns true if the reports show no reason why `chain` could not commit.
pub(super) fn serves(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    chain: &ChainConfig,
) -> bool {
    let nodes = &state.config().expect("created").nodes;
    chain.members.iter().all(|member| {
        let Some(report) = report(observed, now, member.node) else {
            return false;
        };
        let replica = report.replicas.iter().find(|r| r.shard == chain.shard);
        let mut others = chain.members.iter();
        replica.is_some_and(|replica| replica.epoch == chain.epoch && replica.synced)
            && nodes[&member.node].disk == member.disk
            && report
                .health
                .is_none_or(|health| health.disk_stall.is_zero())
            && !others.any(|other| is_down(observed, now, other.node, member.node))
    })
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

/// A node is excluded only if its own report shows a fault, or some report a broken link. `copies` is
/// the number of in-sync members that stay.
fn assert_justified(
    state: &MasterState,
    observed: &Observed,
    now: Mono,
    shard: ShardId,
    removal: &Removal,
    copies: usize,
) {
    let (node, evidence) = (removal.node, &removal.evidence);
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
    let mut members = chain.members.iter();
    let has_broken_link = members
        .any(|m| is_down(observed, now, m.node, node) || is_down(observed, now, node, m.node));
    if observed.is_reporting(node, now) {
        let seen = observed.node(node).expect("it reports");
        let behind = seen.acked < state.position() || seen.effective < state.position();
        let replica = seen.replica(shard).map(|r| r.epoch) != Some(chain.epoch);
        let refuses = seen.refusal.is_some();
        // S2: a head that lost its data has no predecessor to repair from.
        let is_head = chain.members.first().is_some_and(|m| m.node == node);
        // P5: nor is a member repaired that has ceded keys in a split.
        // J6: nor one whose peers are merging.
        let mut peers = chain
            .members
            .iter()
            .filter_map(|m| observed.node(m.node)?.replica(shard));
        let is_merging = peers.any(|r| r.is_merging);
        let is_final = |r: &ReplicaReport| is_head || r.data == ReplicaData::Ceded || is_merging;
        let lost = seen
            .replica(shard)
            .is_some_and(|r| !r.synced && is_final(r));
        let replaced = seen.is_full() && can_replace(state, observed, now, chain, node);
        let slow = is_slow(state, observed, now, shard, node);
        assert!(
            behind || replica || has_broken_link || refuses || lost || replaced || slow,
            "node {node} is healthy but is excluded from shard {shard}"
        );
    } else {
        assert!(
            has_broken_link || (about.contains(&false) && !about.contains(&true)),
            "node {node} is excluded without a peer's confirmation: {about:?}"
        );
        let out_of_contact = config
            .nodes
            .keys()
            .filter(|n| !reaches_anyone(observed, now, **n));
        let out_of_contact = out_of_contact.filter(|n| !state.is_draining(**n));
        assert!(
            copies >= 2
                || *evidence == Evidence::Unsynced
                || !state
                    .shard(shard)
                    .expect("a record")
                    .in_sync()
                    .contains(&node)
                || out_of_contact.count() <= limits::out_of_service_max(config.nodes.len()),
            "the leader cannot reach most nodes, but leaves one copy without node {node}"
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
    let report = |node: NodeId| report(observed, now, node);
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
    let chain = heir(config, shard);
    // J8: the replica of a retired shard is in no chain, and stays in its last epoch.
    let is_retired = chain.shard != shard;
    let (shard, epoch) = (chain.shard, if is_retired { chain.epoch } else { epoch });
    let mut learners = config.learners_of(shard).iter();
    let is_outside = chain.position(node).is_none() && learners.all(|l| l.node != node);
    let in_sync = chain.members.iter().filter(|member| {
        let seen = observed.node(member.node).filter(|s| s.is_reporting(now));
        let replica = seen.and_then(|seen| seen.replica(shard));
        replica
            .is_some_and(|replica| replica.epoch == epoch && replica.in_sync && !replica.is_merging)
    });
    let needed = chain.members.len().max(state.replicas_wanted());
    assert!(
        chain.epoch == epoch && is_outside && in_sync.count() >= needed,
        "M5: node {node} may delete its replica of {chain:?}"
    );
}
