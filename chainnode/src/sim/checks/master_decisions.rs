//! Checks configs that simulated masters decide against the true state of all disks, not against
//! reports.

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase, Member};
use catena_proto::ids::{DiskId, Incarnation, NodeId};
use catena_proto::limits::LEASE_MAX;
use catena_proto::time::Mono;

use crate::sim::cluster::world::World;

impl World {
    /// Records a config that the masters have decided, and reports any violation of rules C1, M1
    /// and M2. Distributing it is up to the masters.
    ///
    /// `known` are the members that had all committed records as far as the masters could know:
    /// their reports were true when sent.
    pub fn decide(&mut self, chain: ChainConfig, known: &BTreeSet<NodeId>) {
        if let Some(old) = self.chain.clone() {
            self.check_decision(&old, &chain, known);
        }
        self.check_epoch_is_unique(&chain);
        self.record_config(chain);
    }

    pub(in crate::sim) fn check_epoch_is_unique(&mut self, chain: &ChainConfig) {
        if let Some(existing) = self
            .config_at(chain.epoch)
            .filter(|existing| *existing != chain)
        {
            let what = format!("{:?} and {:?}", existing.members, chain.members);
            let rule = "C2: an epoch is issued once";
            self.oracle.report_violation(rule, what);
        }
    }

    /// Continues from the config that restored masters adopted, ignoring later decisions.
    ///
    /// It must be the newest config that any of its members acts on, or have the same members. In
    /// that case the newer one stems from an earlier restore and has just arrived from a peer.
    pub fn resume_from(&mut self, chain: &ChainConfig) {
        let beyond = |m: &&Member| {
            let epoch = self.oracle.active_epoch(m.node);
            let active = self.config_at(epoch);
            let is_other = active.is_none_or(|active| active.members != chain.members);
            self.is_disk_of(m) && epoch > chain.epoch && is_other
        };
        if let Some(member) = chain.members.iter().find(beyond) {
            let what = format!(
                "node {} is in epoch {}, but the masters resume from epoch {}",
                member.node,
                self.oracle.active_epoch(member.node),
                chain.epoch
            );
            let rule = "restored masters resume from the configs that nodes hold";
            self.oracle.report_violation(rule, what);
        }
        self.chain = Some(chain.clone());
    }

    fn check_decision(&mut self, old: &ChainConfig, new: &ChainConfig, known: &BTreeSet<NodeId>) {
        if new.epoch <= old.epoch {
            let what = format!("epoch {} was decided after {}", new.epoch, old.epoch);
            self.oracle
                .report_violation("C1: epochs never go back", what);
        }
        if (self.pending_merge()).is_some_and(|(right, _)| right != new.shard) {
            let rule = "J1: the left chain of a pending merge does not change";
            self.oracle
                .report_violation(rule, format!("{old:?} became {new:?}"));
        }
        if new.recovered == new.epoch {
            // M3: an operator accepted the data loss, so the remaining data counts as in sync.
            self.synced_members.extend(&new.members);
            return;
        }
        if self.has_destroyed_disk && self.merges.iter().any(|merge| merge.configs.contains(new)) {
            // J7: the left chain only follows the removals from the right one, which were checked
            // before the disk was lost.
            return;
        }
        if old.phase == ChainPhase::Creating {
            // C4: the chain has not served yet, so there is nothing to lose.
            return;
        }
        let kept = |m: &&Member| new.members.contains(m);
        let stay: Vec<Member> = old.members.iter().filter(kept).copied().collect();
        let joins = new.members.len() - stay.len();
        let removes = stay.len() < old.members.len();
        let in_order = new.members.starts_with(&stay);
        let nodes = |chain: &ChainConfig| -> Vec<u64> {
            chain.members.iter().map(|m| m.node.get()).collect()
        };
        let (before, after) = (nodes(old), nodes(new));
        if !in_order || joins > 1 || (removes && joins > 0) {
            let what = format!("{before:?} became {after:?}");
            let rule = "M1: a change removes members, or appends one tail";
            self.oracle.report_violation(rule, what);
        }
        let is_complete = |m: &Member| self.has_all_committed(m) || known.contains(&m.node);
        if removes && !stay.iter().any(is_complete) {
            let what =
                format!("{before:?} became {after:?}: no remaining disk has all committed records");
            self.oracle
                .report_violation("M2: the last in-sync member is never removed", what);
        }
        let waits = old.members.iter().find(|m| !self.was_in_sync(m));
        if let Some(waits) = waits.filter(|_| joins > 0) {
            let what = format!(
                "{before:?} became {after:?}, and node {} was not in sync yet",
                waits.node
            );
            let rule = "M1: no member is appended until the previous joiner is in sync";
            self.oracle.report_violation(rule, what);
        }
    }

    /// Returns true if the member has all committed records, or was in sync and lost data only
    /// after `at`.
    #[must_use]
    pub fn had_all_committed_at(&self, member: &Member, at: Mono) -> bool {
        let lost = self.lost.get(&member.node.get());
        self.has_all_committed(member)
            || (self.was_in_sync(member) && lost.is_some_and(|lost| *lost > at))
    }

    fn was_in_sync(&self, member: &Member) -> bool {
        self.synced_members.contains(member)
    }

    /// Records the membership period for which a node's disk is marked synced (S1).
    pub(in crate::sim) fn record_synced_member(&mut self, n: u64) {
        let synced = self
            .nodes
            .get(&n)
            .and_then(|node| node.disk.synced_for())
            .map(|(disk, joined_epoch)| Member {
                node: NodeId::new(n),
                disk,
                joined_epoch,
            });
        self.synced_members.extend(synced);
    }

    /// R2: checks a served read against the time at which the peers left its epoch.
    pub(in crate::sim) fn check_lease(&mut self, n: u64) {
        let node = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
        let Some(chain) = node.and_then(|r| r.chain()) else {
            return;
        };
        if chain.members.len() == 1 {
            return;
        }
        let others = chain.members.iter().filter(|m| m.node.get() != n);
        let epoch_started_at =
            others.filter_map(|m| self.oracle.left_epoch_at(m.node, chain.epoch));
        // Allow for the drift ρ of both clocks.
        let lease = LEASE_MAX + LEASE_MAX / 500;
        if let Some(at) = epoch_started_at
            .min()
            .filter(|at| self.now.since(*at) > lease)
        {
            let what = format!(
                "node {n} served a read in epoch {}, {:?} after a peer had left that epoch",
                chain.epoch,
                self.now.since(at)
            );
            let rule = "R2: no read by a removed node after its lease";
            self.oracle.report_violation(rule, what);
        }
    }

    /// Returns the id of a node's current disk.
    #[must_use]
    pub fn disk_of(&self, n: u64) -> Option<DiskId> {
        self.nodes.get(&n).map(|node| node.disk_id)
    }

    /// Returns a node's latest incarnation.
    #[must_use]
    pub fn incarnation_of(&self, n: u64) -> Option<Incarnation> {
        let node = self.nodes.get(&n)?;
        Some(Incarnation::new(node.incarnation))
    }
}
