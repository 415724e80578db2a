//! Configs that masters decide: judged by what the oracle knows of all disks at once, and not by what was reported.

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase, Member};
use catena_proto::ids::{DiskId, Incarnation, NodeId};
use catena_proto::limits::LEASE_MAX;
use catena_proto::time::Mono;

use super::world::World;

impl World {
    /// Masters have decided on this config. Rules C1, M1 and M2 are held against the truth: breaking one is a finding.
    /// Nobody is told: that is up to the masters.
    ///
    /// `known` held everything as far as the masters could know: what they were told was true when it was said.
    pub fn decide(&mut self, chain: ChainConfig, known: &BTreeSet<NodeId>) {
        if let Some(old) = self.chain.take() {
            self.check_decision(&old, &chain, known);
        }
        if let Some(existing) = self
            .config_at(chain.epoch)
            .filter(|existing| **existing != chain)
        {
            let what = format!("{:?} and {:?}", existing.members, chain.members);
            let rule = "C2: an epoch is given out once";
            self.oracle.report_violation(rule, what);
        }
        self.configs.push(chain.clone());
        self.chain = Some(chain);
    }

    /// Masters that were restored from a backup go on from this config, as if nothing had been decided since. It must be
    /// the newest that any of its members acts on (DESIGN §4.1), or name the same members: that one came from an earlier
    /// restore, and just now from a fellow.
    pub fn resume_from(&mut self, chain: &ChainConfig) {
        let beyond = |m: &&Member| {
            let epoch = self.oracle.active_epoch(m.node);
            let active = self.config_at(epoch);
            let is_other = active.is_none_or(|active| active.members != chain.members);
            self.is_disk_of(m) && epoch > chain.epoch && is_other
        };
        if let Some(member) = chain.members.iter().find(beyond) {
            let what = format!(
                "node {} is in epoch {}, they go on from {}",
                member.node,
                self.oracle.active_epoch(member.node),
                chain.epoch
            );
            let rule = "restored masters go on from what nodes hold (DESIGN §4.1)";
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
        if new.recovered == new.epoch {
            // M3: an operator chose what to lose; what is left counts as in sync from now on.
            self.synced_members.extend(&new.members);
            return;
        }
        if old.phase == ChainPhase::Creating {
            // C4: nobody has served yet, so there is nothing to lose.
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
            let what = format!("{before:?} became {after:?}: no disk that stays holds everything");
            self.oracle
                .report_violation("M2: never the last in sync", what);
        }
        let waits = old.members.iter().find(|m| !self.was_in_sync(m));
        if let Some(waits) = waits.filter(|_| joins > 0) {
            let what = format!(
                "{before:?} became {after:?}, and node {} was not in sync yet",
                waits.node
            );
            let rule = "M1: nobody is appended until the previous joiner is in sync";
            self.oracle.report_violation(rule, what);
        }
    }

    /// Whether the member held everything at a moment that is not long ago.
    #[must_use]
    pub fn had_all_committed_at(&self, member: &Member, at: Mono) -> bool {
        let lost = self.lost.get(&member.node.get());
        self.has_all_committed(member)
            || (self.was_in_sync(member) && lost.is_some_and(|lost| *lost > at))
    }

    fn was_in_sync(&self, member: &Member) -> bool {
        self.synced_members.contains(member)
    }

    /// Notes for which stint a node's disk says that it is synced (S1).
    pub(super) fn record_synced_member(&mut self, n: u64) {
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

    /// R2: an answered read, against what the fellows are known to have left behind.
    pub(super) fn check_lease(&mut self, n: u64) {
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
        // ρ at both clocks.
        let lease = LEASE_MAX + LEASE_MAX / 500;
        if let Some(at) = epoch_started_at
            .min()
            .filter(|at| self.now.since(*at) > lease)
        {
            let what = format!(
                "node {n} answered in epoch {}, {:?} after a fellow of it had gone on",
                chain.epoch,
                self.now.since(at)
            );
            let rule = "R2: no read by a removed node after its lease";
            self.oracle.report_violation(rule, what);
        }
    }

    /// The id of the disk that a node has now.
    #[must_use]
    pub fn disk_of(&self, n: u64) -> Option<DiskId> {
        self.nodes.get(&n).map(|node| node.disk_id)
    }

    /// A node's newest start.
    #[must_use]
    pub fn incarnation_of(&self, n: u64) -> Option<Incarnation> {
        let node = self.nodes.get(&n)?;
        Some(Incarnation::new(node.incarnation))
    }
}
