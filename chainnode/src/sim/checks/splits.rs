//! The oracle across a split: the child's history continues the parent's (rules P2 to P4).

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, NodeId, Seq};
use catena_proto::record::Record;

use super::oracle::Oracle;
use crate::replica::{Handover, records_between};
use crate::sim::cluster::world::World;

impl Oracle {
    /// Returns the position of the newest committed record.
    pub(in crate::sim) fn commit(&self) -> Seq {
        let newest = self.committed.last_key_value();
        newest.map_or(self.restarted_at, |(seq, _)| *seq)
    }

    /// Records that the split record at `seq` is committed.
    pub(in crate::sim) fn on_split(&mut self, seq: Seq, child: ChainConfig) {
        self.ends.insert(seq, Some(child.range.start.clone()));
        // A split can undo a merge, with the same child.
        let is_same = |(at, known): &&(Seq, ChainConfig)| {
            let mut merges = self.merged_at.range(seq.min(*at)..seq.max(*at));
            known.shard == child.shard && merges.next().is_none()
        };
        match self.splits.iter().find(is_same) {
            None => self.splits.push((seq, child)),
            Some((known, _)) if *known == seq => {}
            Some((known, _)) => {
                let what = format!("shard {} starts at seq {known} and at {seq}", child.shard);
                self.report_violation("P3: a split has one record", what);
            }
        }
    }

    /// Checks that a committed record changes no key that has left the shard.
    pub(in crate::sim) fn check_halves(&mut self, seq: Seq, record: &Record) {
        let Some((_, Some(end))) = self.ends.range(..seq).next_back() else {
            return;
        };
        if let Some(effect) = record.effects.iter().find(|effect| effect.key >= *end) {
            let what = format!("seq {seq} changes {:?}, which was split off", effect.key);
            self.report_violation("P2: a key has one owner", what);
        }
    }
}

impl World {
    /// Checks that the masters could replace node `n` if it has ceded keys as a member. They never
    /// remove the member that a recovery has chosen, and add none while that one is not synced.
    fn check_ceded_member(&mut self, n: u64) {
        let replica = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
        let is_stuck = replica.is_some_and(|replica| {
            let chosen = replica.chain().and_then(ChainConfig::recovered_member);
            chosen.is_some_and(|member| member.node.get() == n) && replica.has_ceded_as_member()
        });
        if is_stuck {
            let what = format!("node {n} is the only member, and will never report being synced");
            self.oracle
                .report_violation("P5: a recovered chain can get members", what);
        }
    }

    /// Tells the oracle what node `n` has committed, and checks its forks.
    ///
    /// The oracle otherwise learns of records when they are applied, which a fork delays.
    pub(in crate::sim) fn check_splits(&mut self, n: u64, epoch: Epoch, handovers: &[Handover]) {
        self.check_ceded_member(n);
        let Some(node) = self.nodes.get(&n) else {
            return;
        };
        let (known, commit) = (
            self.oracle.commit(),
            node.replica.as_ref().map(|replica| replica.commit()),
        );
        if let Some(commit) = commit.filter(|commit| *commit > known) {
            let groups = records_between(node.disk.expected_log.groups(), known, commit);
            self.on_committed(NodeId::new(n), epoch, &groups);
        }
        for handover in handovers {
            if let Handover::Fork(fork) = handover
                && fork.at > self.oracle.restarted_at
                && !self.oracle.splits.iter().any(|(at, _)| *at == fork.at)
            {
                let what = format!("node {n} forks at seq {}, which is not committed", fork.at);
                self.oracle
                    .report_violation("P4: a fork follows the commit", what);
            }
        }
        let mut children = self.oracle.splits.iter().map(|(_, child)| child.shard);
        if let Some(child) = children.find(|child| self.lost_shards.contains(child))
            && self
                .splits
                .iter()
                .any(|split| split.parent.shard == self.shard() && !split.is_committed)
        {
            let what = format!("shard {child} is split off, although the masters have lost it");
            self.oracle
                .report_violation("P9: an orphan takes no keys", what);
        }
        for no in 0..self.splits.len() {
            let ChainConfig { shard, epoch, .. } = self.splits[no].child;
            let mut committed = self.oracle.splits.iter();
            if let Some((at, child)) =
                committed.find(|(_, child)| child.shard == shard && child.epoch >= epoch)
                && !std::mem::replace(&mut self.splits[no].is_committed, true)
            {
                let history = self.oracle.history_of(&child.range, *at);
                self.within(shard, |world| world.oracle.inherit(history));
            }
        }
    }
}
