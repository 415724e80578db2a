//! Shows the oracle what each step of a replica does.

use catena_proto::config::Member;
use catena_proto::ids::{Epoch, NodeId};
use catena_proto::op::Command;
use catena_proto::transaction::batch_of;

use crate::replica::{Apply, Event, Outputs, Persist, Replica};
use crate::sim::cluster::world::World;

impl World {
    /// Passes a step's outputs to the oracle.
    pub(in crate::sim) fn check_outputs(&mut self, n: u64, out: &Outputs) {
        let id = NodeId::new(n);
        let Some(node) = self.nodes.get(&n) else {
            return;
        };
        let epoch = node
            .replica
            .as_ref()
            .and_then(|r| r.chain())
            .map_or(Epoch::ZERO, |c| c.epoch);
        if node
            .replica
            .as_ref()
            .is_some_and(|replica| replica.ownership().has_ended())
        {
            // It has no config in force, also for a moment after it is listed again.
            self.oracle.on_new_disk(id);
            return;
        }
        // The epoch copy outside the log also counts as persisted (C1).
        let kept = node
            .device
            .epoch_copy(self.shard())
            .map_or(Epoch::ZERO, |m| m.chain.epoch);
        self.oracle.on_epoch(id, epoch, node.disk.epoch().max(kept));
        self.oracle.on_epoch_active(id, epoch, self.now);
        for event in out.events.iter().filter(|_| !self.forks_expected) {
            if let Event::Fenced { evidence } = event {
                self.oracle.on_false_alarm(id, evidence);
            }
        }
        if (node.replica.as_ref()).is_some_and(|replica| !self.oracle.follows(replica)) {
            return;
        }
        for apply in &out.apply {
            match apply {
                Apply::Groups { groups, .. } => self.on_committed(id, epoch, groups),
                Apply::Split { record, .. } | Apply::Merge { record, .. } => {
                    self.on_committed(id, epoch, std::slice::from_ref(record));
                }
                Apply::Wipe | Apply::Page { .. } | Apply::Hurry | Apply::Staging(_) => {}
            }
        }
        // A transaction's message follows a commit at once, so the oracle must not learn of it later.
        // F1: a withheld record is not applied.
        if self.has_splits() || self.has_merges() || self.has_transactions() || self.has_floor() {
            self.check_splits(n, epoch, &out.handovers);
            self.check_merged_configs(n, &out.handovers);
        }
        if self.has_floor() {
            self.count_copies(n);
            self.check_disclosures(n, out);
        }
        self.check_new_records();
        self.check_transaction_replies(&out.replies);
        let Some(node) = self.nodes.get(&n) else {
            return;
        };
        for reply in &out.replies {
            let command = self.requests.get(&reply.to.request);
            if let (Some(batch), Ok(outcome)) = (command.and_then(batch_of), &reply.result) {
                self.oracle.on_batch(batch, *outcome, &reply.found);
            }
            if let (Some(Command::LoadRows(rows)), Ok(outcome)) = (command, &reply.result) {
                let seq = outcome.version().unwrap_or_default();
                self.oracle.on_load(rows, seq);
            }
            if let (Some(Command::MirrorRows(mirror)), Ok(outcome)) = (command, &reply.result) {
                let seq = outcome.version().unwrap_or_default();
                self.oracle.on_mirror(mirror, seq);
            }
            let key = command.and_then(|command| match command {
                Command::Write { key, .. } => Some(key.clone()),
                _ => None,
            });
            if let Ok(outcome) = reply.result {
                // A synced member has all committed records; a joiner or a replaced disk does not
                // (S1, C4).
                let members: Vec<NodeId> = node
                    .replica
                    .as_ref()
                    .and_then(|r| r.chain())
                    .map(|c| {
                        // A disk that was corrupted later is exempt: it only had to hold the record
                        // once.
                        let same = |m: &&Member| self.has_all_committed(m);
                        c.members.iter().filter(same).map(|m| m.node).collect()
                    })
                    .unwrap_or_default();
                let nodes = &self.nodes;
                let durable = |seq| {
                    let of = |n: &NodeId| Some((*n, nodes.get(&n.get())?.disk.durable_at(seq)));
                    members.iter().filter_map(of).collect()
                };
                self.oracle.on_acknowledged(key.as_ref(), outcome, durable);
            }
        }
        if let Some(replica) = node.replica.as_ref()
            && out.persist.iter().any(|p| matches!(p, Persist::Append(_)))
            && replica.status(self.now).standing == catena_proto::report::ReplicaRole::Learner
        {
            self.oracle.on_learner(id, replica.last());
        }
        let chain = node.replica.as_ref().and_then(Replica::chain);
        for persist in &out.persist {
            if let (Persist::Append(group), Some(chain)) = (persist, chain)
                && group.first <= chain.version_target
                && group.origin.epoch >= chain.recovered
                && !(group.is_skip() || group.changes_range())
            {
                let what = format!("node {n} logs {} after the recovery", group.first);
                self.oracle
                    .report_violation("V3: versions never repeat", what);
            }
        }
        for event in &out.events {
            if let Event::InSync { epoch, .. } = event {
                self.oracle.in_sync.insert((*epoch, id));
            }
            if let (Event::Deleting, Some(chain)) = (event, chain) {
                self.oracle.on_deleting(id, chain);
            }
            if let Some(epoch) = node.complete_in(event)
                && epoch > Epoch::new(1)
                && !self.forks_expected
            {
                let (disk, start) = (&node.disk, node.disk.start());
                self.oracle
                    .on_in_sync(id, epoch, disk.durable(), |seq, record| {
                        seq <= start || disk.record(seq).is_none_or(|found| found == *record)
                    });
            }
        }
    }
}
