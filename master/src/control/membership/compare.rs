//! Finds the discrepancies that concern membership: failed or stale nodes, broken links, changes of
//! sync status, short chains, and the progress of learners.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig, Learner, Member};
use catena_proto::ids::{DiskId, Epoch, NodeId};
use catena_proto::limits::{LEASE_MAX, VALUE_BYTES_MAX};
use catena_proto::replica_data::ReplicaData;
use catena_proto::report::{ReplicaReport, ReplicaRole};
use catena_proto::time::Mono;

use super::admission::candidates::is_kept_out;
use super::deletion;
use crate::control::discrepancy::{Discrepancy, DropReason};
use crate::control::limits::{
    ALARM_AFTER, LEARNER_GONE_AFTER, LEARNER_IDLE_MAX, LEARNER_LAG_RECORDS_MAX,
    LEARNER_LAG_TIME_MAX, LEARNERS_PER_NODE_MAX,
};
use crate::control::observe::probes::Port;
use crate::control::observe::reachability::Reachability;
use crate::control::observe::{Observed, ObservedNode, Subscription};
use crate::control::round::in_service;
use crate::control::split;
use crate::state::{MasterState, Mutant, PendingSplit, ShardRecord};

/// Returns the discrepancies of nodes, then of links, then of each chain.
pub(crate) fn compare(
    desired: &MasterState,
    config: &ClusterConfig,
    observed: &Observed,
    now: Mono,
) -> Vec<Discrepancy> {
    let nodes = config.nodes.values();
    let comparison = Comparison {
        disks: nodes.map(|info| (info.node, info.disk)).collect(),
        reachability: Reachability::of(desired, observed, now),
        desired,
        config,
        observed,
        now,
    };
    let mut found = Vec::new();
    comparison.nodes(&mut found);
    let links = comparison.reachability.broken_links().into_iter();
    found.extend(links.map(|(low, high)| Discrepancy::LinkBroken { low, high }));
    let chains: Vec<_> = desired.chains_with_records().collect();
    for (chain, record) in &chains {
        comparison.members(chain, record, &mut found);
    }
    // A node can lag in any of its chains, so this set is complete only after all members have been
    // compared.
    let behind: BTreeSet<NodeId> = found.iter().filter_map(Discrepancy::lagging_node).collect();
    for (chain, record) in chains {
        comparison.length(chain, record, &behind, &mut found);
        comparison.learners(chain, record, &mut found);
    }
    found.extend(deletion::compare(desired, observed, now));
    found
}

struct Comparison<'a> {
    /// The disk of each registered node. The config's map is too slow for a lookup per member.
    disks: BTreeMap<NodeId, DiskId>,
    reachability: Reachability,
    desired: &'a MasterState,
    config: &'a ClusterConfig,
    observed: &'a Observed,
    now: Mono,
}

impl Comparison<'_> {
    fn nodes(&self, found: &mut Vec<Discrepancy>) {
        let serving = in_service(self.config);
        let follow: BTreeSet<NodeId> = self.config.learners.iter().map(|l| l.node).collect();
        for (node, registered) in &self.config.nodes {
            let node = *node;
            let seen = self.observed.node(node);
            if let Some(sign) = self.observed.absence(node, self.now)
                && serving.contains(&node)
            {
                found.push(Discrepancy::SeemsDead { node, sign });
            }
            // The checks below read the node's own report, and would blame it for having none yet.
            let Some(seen) = seen.filter(|s| s.is_connected() && s.last.is_some()) else {
                continue;
            };
            if seen.disk != registered.disk {
                // The node is about to be registered again.
                continue;
            }
            if seen.is_leaving() && seen.is_reporting(self.now) && serving.contains(&node) {
                found.push(Discrepancy::Leaving { node });
            }
            if seen.is_full() && seen.is_reporting(self.now) {
                found.push(Discrepancy::DiskFull { node });
            }
            if self.observed.probes.port(node) == Port::Closed {
                found.push(Discrepancy::PortClosed { node });
            }
            let serves = follow.contains(&node) || serving.contains(&node);
            self.versions(node, seen, serves, found);
            if let Some(refusal) = &seen.refusal {
                found.push(Discrepancy::Refusing {
                    node,
                    to: refusal.to,
                    reason: refusal.reason.clone(),
                });
            }
        }
    }

    /// Checks a node's config version. The effective version matters only for members and learners,
    /// since other nodes have no replica to apply it to.
    fn versions(
        &self,
        node: NodeId,
        seen: &ObservedNode,
        serves: bool,
        found: &mut Vec<Discrepancy>,
    ) {
        // Pushes are rate limited, and a node that only waits for its turn is not stale.
        let wanted = self.observed.position_due(node, self.desired.position());
        let serves = serves && !self.desired.has_mutant(Mutant::AckedIsEffective);
        if seen.acked < wanted || (serves && seen.effective < wanted) {
            found.push(Discrepancy::Stale {
                node,
                wanted,
                acked: seen.acked,
                effective: seen.effective,
            });
        }
    }

    /// Checks the epoch that is in effect on a replica, regardless of what the node has
    /// acknowledged.
    fn replica(
        &self,
        chain: &ChainConfig,
        member: &Member,
        seen: &ObservedNode,
        replica: Option<&ReplicaReport>,
    ) -> Option<Discrepancy> {
        let believed = self.desired.has_mutant(Mutant::AckedIsEffective);
        if believed || !seen.is_connected() || seen.last.is_none() || seen.disk != member.disk {
            return None;
        }
        let held = replica.map_or(Epoch::ZERO, |replica| replica.epoch);
        let is_due = || {
            let due = self
                .observed
                .position_due(member.node, self.desired.position());
            !self.observed.backlog.has_changed(chain.shard, due)
        };
        (held < chain.epoch && is_due()).then_some(Discrepancy::ReplicaStale {
            node: member.node,
            shard: chain.shard,
            wanted: chain.epoch,
            held,
        })
    }

    fn members(&self, chain: &ChainConfig, record: &ShardRecord, found: &mut Vec<Discrepancy>) {
        let shard = chain.shard;
        if let Some(PendingSplit { parent, child }) = record.pending_split()
            && child == shard
        {
            found.push(Discrepancy::Splitting { parent, child });
        }
        for member in &chain.members {
            let node = member.node;
            if let Some(&registered) = self.disks.get(&node)
                && registered != member.disk
            {
                found.push(Discrepancy::WrongDisk {
                    shard,
                    node,
                    named: member.disk,
                    registered,
                });
                continue;
            }
            let Some(seen) = self.observed.node(node) else {
                continue;
            };
            let replica = seen.replica(shard);
            found.extend(self.replica(chain, member, seen, replica));
            // J3: a replica that the merged config has stopped has lost nothing. The report of that
            // config may come later.
            let has_ended = |replica: &ReplicaReport| {
                replica.is_merging && replica.standing == ReplicaRole::Outside
            };
            if let Some(replica) = replica.filter(|replica| !has_ended(replica)) {
                found.extend(self.sync(chain, record, member, (seen, replica)));
                found.extend(self.beyond_repair(chain, record, member, (seen, replica)));
            }
        }
        let all_in_sync = chain
            .members
            .iter()
            .all(|m| record.in_sync().contains(&m.node));
        // C4: only members of a `creating` chain may start empty, so the phase lasts until each of
        // them has its replica.
        if chain.phase == ChainPhase::Creating && all_in_sync {
            found.push(Discrepancy::Created {
                shard,
                epoch: chain.epoch,
            });
        }
    }

    /// Detects a member that has lost its data and blocks the in-sync members: a head, which has no
    /// predecessor to repair from (S2), or a member that has ceded keys in a split (P5), or whose
    /// peers are in the middle of a merge (J6).
    fn beyond_repair(
        &self,
        chain: &ChainConfig,
        record: &ShardRecord,
        member: &Member,
        (seen, replica): (&ObservedNode, &ReplicaReport),
    ) -> Option<Discrepancy> {
        let node = member.node;
        let is_head = chain.head() == Some(member) && chain.phase == ChainPhase::Serving;
        let others = record.in_sync().iter().any(|other| *other != node);
        // An old report proves nothing: this master may be partitioned from the node.
        let is_news = seen.is_reporting(self.now);
        let lost = is_news && replica.epoch == chain.epoch && !replica.synced;
        let counted = record.in_sync().contains(&node);
        let shard = chain.shard;
        // M2: a removal needs another member with the data. A member that still counts as in sync
        // first has its loss recorded.
        if !others || !lost || counted {
            return None;
        }
        // Commits flow up from the tail, so the head of a new shard forks last, and is briefly
        // empty without any fault.
        if is_head && !split::is_before_fork(self.desired, self.observed, shard, node) {
            return Some(Discrepancy::HeadUnsynced { shard, node });
        }
        if replica.data == ReplicaData::Ceded {
            return Some(Discrepancy::Ceded { shard, node });
        }
        let merging = split::merging_member(self.observed, chain, self.now);
        merging.map(|_| Discrepancy::MissedMerge { shard, node })
    }

    /// Compares the reported sync status with the recorded one. A report counts only for its epoch,
    /// membership period and disk (M2).
    fn sync(
        &self,
        chain: &ChainConfig,
        record: &ShardRecord,
        member: &Member,
        (seen, replica): (&ObservedNode, &ReplicaReport),
    ) -> Option<Discrepancy> {
        let newest = seen.disk == member.disk
            && replica.epoch == chain.epoch
            && replica.joined_epoch == member.joined_epoch;
        if !newest {
            return None;
        }
        let (shard, node) = (chain.shard, member.node);
        let counted = record.in_sync().contains(&node);
        // S1: a replica that is persistently synced for this membership period was in sync once,
        // and every later commit needed it. It may be waiting for a predecessor now, and still be
        // the member that the chain has to continue with.
        let synced = replica.in_sync || (replica.synced && !replica.fenced);
        if synced && !counted && !self.desired.is_confirmation_deferred(shard, node) {
            return Some(Discrepancy::InSyncUnconfirmed {
                shard,
                node,
                epoch: chain.epoch,
                joined_epoch: member.joined_epoch,
                disk: member.disk,
            });
        }
        let ignored = self.desired.has_mutant(Mutant::LostSyncIgnored);
        (counted && !replica.synced && !ignored).then_some(Discrepancy::SyncLost {
            shard,
            node,
            joined_epoch: member.joined_epoch,
            disk: member.disk,
        })
    }

    fn length(
        &self,
        chain: &ChainConfig,
        record: &ShardRecord,
        behind: &BTreeSet<NodeId>,
        found: &mut Vec<Discrepancy>,
    ) {
        let shard = chain.shard;
        let (members, wanted) = (
            self.desired.staying_count(chain, record),
            self.desired.length_wanted(chain, record),
        );
        if chain.phase == ChainPhase::Creating {
            return;
        }
        if members < wanted {
            found.push(Discrepancy::Short {
                shard,
                members,
                leaving: chain.members.len() - members,
                wanted,
            });
        }
        // Every child starts without an in-sync member, and must not be reported as blocked for
        // that.
        if record.pending_split().is_some()
            && split::expects_fork(self.desired, self.observed, shard, self.now)
        {
            return;
        }
        let in_sync = record.in_sync().iter();
        let mut living = in_sync.filter(|node| self.observed.absence(**node, self.now).is_none());
        match (living.next(), living.next()) {
            (None, _) => found.push(Discrepancy::Blocked { shard }),
            (Some(last), None) if behind.contains(last) => {
                found.push(Discrepancy::LastInSyncStale { shard, node: *last });
            }
            _ => {}
        }
        let lasted = self.standstill(chain);
        if lasted >= ALARM_AFTER {
            found.push(Discrepancy::NotCommitting { shard, lasted });
        }
    }

    /// Returns the time for which the chain has been unable to commit, as far as its first reporting
    /// member shows.
    fn standstill(&self, chain: &ChainConfig) -> Duration {
        let mut members = chain
            .members
            .iter()
            .filter_map(|m| self.observed.node(m.node));
        let first = members.find(|seen| seen.is_reporting(self.now));
        first.map_or(Duration::ZERO, |s| s.standstill(chain.shard, self.now))
    }

    fn learners(&self, chain: &ChainConfig, record: &ShardRecord, found: &mut Vec<Discrepancy>) {
        let shard = chain.shard;
        for learner in self.config.learners_of(shard) {
            let node = learner.node;
            let registered = self.config.nodes.get(&node).map(|info| info.disk);
            let succeeds = |(from, to): (&NodeId, &NodeId)| {
                *to == node && !self.desired.is_move_obsolete(chain, record, *from)
            };
            let wanted = record.wanted().contains(&node) || record.moves().iter().any(succeeds);
            let length = self.desired.length_wanted(chain, record);
            let full = self.desired.staying_count(chain, record) >= length && !wanted;
            let why = if registered.is_none() || self.is_long_gone(node) {
                Some(DropReason::Gone)
            } else if registered != Some(learner.disk) {
                Some(DropReason::DiskChanged)
            } else if record.unwanted().contains(&node) {
                Some(DropReason::Unwanted)
            } else if is_kept_out(self.desired, self.config, chain, node) {
                Some(DropReason::Leaves)
            } else if self.observed.node(node).is_some_and(ObservedNode::is_full) {
                Some(DropReason::DiskFull)
            } else {
                full.then_some(DropReason::ChainFull)
            };
            if let Some(why) = why {
                found.push(Discrepancy::UselessLearner { shard, node, why });
                continue;
            }
            // A member with a new disk counts as in sync until that disk is registered.
            let is_in_sync = |member: NodeId| {
                let registered = self.config.nodes.get(&member).map(|info| info.disk);
                let seen = self.observed.node(member);
                record.in_sync().contains(&member)
                    && seen.is_none_or(|seen| Some(seen.disk) == registered)
            };
            let all_in_sync = chain.members.iter().all(|member| is_in_sync(member.node));
            // M1: the state machine refuses an append while a member is not in sync.
            let in_time = all_in_sync || self.desired.has_mutant(Mutant::AppendBeforeInSync);
            if in_time && chain.phase == ChainPhase::Serving {
                found.extend(self.progress(chain, learner));
            }
        }
    }

    /// Returns a discrepancy for a learner that has caught up, or that is not on its way there.
    fn progress(&self, chain: &ChainConfig, learner: &Learner) -> Option<Discrepancy> {
        let Learner { shard, node, disk } = *learner;
        let seen = self.observed.node(node);
        let idle = seen.map_or(Duration::ZERO, |seen| seen.standstill(shard, self.now));
        let seen = seen.filter(|seen| seen.is_reporting(self.now) && seen.disk == disk);
        // The tail will be its predecessor. Over a broken link it would never get in sync, and would
        // block every write.
        let tail = chain.tail()?.node;
        let has_link =
            !self.reachability.is_broken(tail, node) && self.reachability.reaches_anyone(tail);
        if let Some(lag) = seen.and_then(|seen| self.caught_up(chain, seen))
            && (has_link || self.desired.has_mutant(Mutant::LearnerAppendedEarly))
        {
            return Some(Discrepancy::CaughtUp {
                shard,
                node,
                disk,
                lag,
            });
        }
        // At a low rate limit, a chunk waits for those of all the node's other transfers.
        let queued_bytes = (LEARNERS_PER_NODE_MAX * VALUE_BYTES_MAX) as u64;
        let queued_secs = queued_bytes / self.config.settings.repair_bytes_per_s.max(1);
        let is_stuck = !has_link
            || seen.is_none_or(|seen| seen.replica(shard).is_none())
            || idle >= LEARNER_IDLE_MAX + Duration::from_secs(queued_secs);
        // A learner is not to blame for a chain that does not serve, a tail that may not know of it,
        // or its own late push. A chain below its floor may serve nothing for lack of that very learner.
        let is_excused = !self.observed.is_reporting(tail, self.now)
            || (self.standstill(chain) >= ALARM_AFTER && !self.config.floors.is_below(chain))
            || self.observed.backlog.waiting().contains(&node);
        (is_stuck && !is_excused).then_some(Discrepancy::StuckLearner {
            shard,
            node,
            idle,
            cut_off_from: (!has_link).then_some(tail),
        })
    }

    fn is_long_gone(&self, node: NodeId) -> bool {
        let gone_since = match self.observed.node(node).map(|seen| seen.subscription) {
            // The node may have reported to the previous leader, so its absence counts only from
            // here.
            None => self.observed.leader_since(),
            Some(Subscription::Broken { since }) => since,
            Some(Subscription::Connected { .. }) => return false,
        };
        self.now.since(gone_since) >= LEARNER_GONE_AFTER
    }

    /// M4: returns the learner's lag in records if it is small enough, and the node has been up for
    /// longer than `L_max` (R4).
    ///
    /// Reports are a second apart, which is many records under load. The chain's commit point is
    /// therefore extrapolated to the time of the learner's report, using the commit rate.
    fn caught_up(&self, chain: &ChainConfig, learner: &ObservedNode) -> Option<u64> {
        let shard = chain.shard;
        let replica = learner.replica(shard)?;
        let reported = learner.last.as_ref()?;
        let uptime = reported.report.uptime + self.now.since(reported.at);
        if self.desired.has_mutant(Mutant::LearnerAppendedEarly) {
            return Some(0);
        }
        // Writes wait for a new tail until it is in sync, so a replica that cannot get there at
        // once would block the chain, whatever position it reports.
        if replica.standing != ReplicaRole::Learner
            || replica.fenced
            || replica.copying
            || uptime <= LEASE_MAX
        {
            return None;
        }
        let members = chain.members.iter();
        let (source, commit) = members
            .filter_map(|m| self.observed.node(m.node))
            .filter(|seen| seen.is_reporting(self.now))
            .filter_map(|seen| Some((seen, seen.replica(shard)?.commit)))
            .max_by_key(|(_, commit)| *commit)?;
        let source_at = source.last.as_ref()?.at;
        let rate = source.commits_per_second(shard);
        let moved = |millis: u128| {
            let millis = u64::try_from(millis).unwrap_or(u64::MAX);
            rate.saturating_mul(millis) / 1_000
        };
        let ahead = moved(reported.at.since(source_at).as_millis());
        let beyond = moved(source_at.since(reported.at).as_millis());
        let lag = commit
            .plus(ahead)
            .since(replica.durable)
            .saturating_sub(beyond);
        // Under heavy load, a learner would never come within a fixed number of records.
        let allowed = LEARNER_LAG_RECORDS_MAX.max(moved(LEARNER_LAG_TIME_MAX.as_millis()));
        (lag <= allowed).then_some(lag)
    }
}
