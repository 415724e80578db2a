//! Process and disk events in the simulation: starts, kills, power cuts, syncs and disk faults.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::{DiskId, NodeId, Seq, ShardId};
use catena_wal::Fault;

use super::host::NodeHost;
use super::world::{Space, World};
use crate::node_log::LogContents;
use crate::replica::{Host, InFlight, Input, Meta, Recovered, StateProgress};
use crate::sim::disk::log_device::{Corruption, LogDevice, SyncResult};
use crate::sim::disk::replica::Disk;

impl World {
    /// Starts a node's process from its disk. `damage` makes it treat its replicas as corrupt.
    pub fn start(&mut self, n: u64, damage: Option<String>) {
        if damage.is_some() {
            self.each(|world| world.check_disk_loss(n));
        }
        if let Some(found) = self.open_log(n) {
            let node = self.node(n);
            (node.is_up, node.space) = (true, Space::Free);
            node.incarnation += 1;
            let mut recovered = BTreeMap::new();
            self.each(|world| {
                let read = world.read_replica(n, &found, damage.clone());
                recovered.extend(read.map(|read| (world.shard(), read)));
            });
            NodeHost(self, n).start_recovered(recovered);
            self.pass_floors(n);
            self.pass_listing(n);
        }
    }

    /// Returns what the disk holds of the selected shard, or `None` if no replica starts.
    fn read_replica(
        &mut self,
        n: u64,
        found: &LogContents,
        damage: Option<String>,
    ) -> Option<Recovered> {
        let shard = self.shard();
        let node = self.node(n);
        let log = node.device.log()?;
        let mut full_log = log.recovered(found, shard, None, StateProgress::default(), Vec::new());
        // A start reads only the seal of a retired replica.
        if full_log.meta.as_ref().is_some_and(Meta::is_retired) {
            full_log.groups = log
                .read(shard, full_log.log_start, usize::MAX)
                .unwrap_or_default();
        }
        let checked = node.disk.started(full_log);
        let state = &node.disk.state;
        let sessions = state.sessions.values().cloned().collect();
        let kept = node.device.epoch_copy(shard);
        let mut recovered = log.recovered(found, shard, kept, state.progress.clone(), sessions);
        let is_held = recovered.meta.is_some() || recovered.has_history();
        recovered.transactions = state.open_records();
        recovered.damage = damage.or(recovered.damage);
        if let Some(meta) = &recovered.meta {
            node.device.save_epoch_copy(shard, meta);
        }
        if let Err(what) = checked {
            let what = format!("node {n}: {what}");
            self.oracle
                .report_violation("L5: a restart recovers all synced writes", what);
        }
        let is_original = !self.is_split_off(shard)
            && !self.lost_shards.contains(&shard)
            && !self.is_retired(shard);
        (is_held || is_original).then_some(recovered)
    }

    /// Opens the log. A node that has lost its log gets a new disk id (C4).
    fn open_log(&mut self, n: u64) -> Option<LogContents> {
        loop {
            let node = self.node(n);
            match node.device.open(node.disk_id) {
                Ok(found) if found.has_meta() || !node.device.is_used() => {
                    return Some(found);
                }
                Ok(_) => {
                    self.log(&format!(
                        "  {n} has lost its log: its data directory is a new disk"
                    ));
                    self.empty_disk(n);
                }
                Err(why) => {
                    self.log(&format!("  {n} fails to start: {why}"));
                    return None;
                }
            }
        }
    }

    /// Replaces a stopped node's disk with an empty one that has a new disk id.
    pub fn empty_disk(&mut self, n: u64) {
        self.each(|world| {
            world.check_disk_loss(n);
            world.node(n).disk = Disk::default();
            world.oracle.on_new_disk(NodeId::new(n));
        });
        self.listings.remove(&n);
        self.floors.forget(n);
        let node = self.node(n);
        node.device = LogDevice::default();
        node.disk_id = DiskId::new(node.disk_id.get() + 1);
    }

    /// Cuts the power. The first `keep` unsynced writes survive.
    pub fn crash(&mut self, n: u64, keep: usize) {
        let kept = self.node(n).device.crash(keep);
        self.each(|world| {
            let writes = kept.get(&world.shard()).copied().unwrap_or(0);
            let disk = &mut world.node(n).disk;
            disk.synced(writes);
            disk.lose_unsynced();
        });
        self.end_process(n);
    }

    /// Cuts the power while the unsynced writes are in flight. `seed` selects the sectors that
    /// survive.
    pub fn crash_torn(&mut self, n: u64, seed: u64) {
        self.node(n).device.crash_torn(seed);
        self.end_process(n);
    }

    /// Kills the process. The machine keeps running, so written data stays in the page cache.
    pub fn kill(&mut self, n: u64) {
        self.node(n).device.kill();
        self.end_process(n);
    }

    fn end_process(&mut self, n: u64) {
        self.each(|world| {
            let node = world.node(n);
            node.replica = None;
            node.in_flight = InFlight::default();
            node.timers.clear();
            node.admitted = None;
            node.disk.crash();
        });
        self.exchange.end_process(n);
        self.waiting_reads.remove(&n);
        let node = self.node(n);
        node.is_up = false;
        node.batches.clear();
        node.held.clear();
        node.paused = None;
        node.device.close();
        for (_, link) in self
            .links
            .iter_mut()
            .filter(|((a, b), _)| *a == n || *b == n)
        {
            link.clear();
        }
        let others: Vec<u64> = self.nodes.keys().copied().filter(|o| *o != n).collect();
        let to = NodeId::new(n);
        for other in others {
            self.each(|world| world.step(other, Input::LinkLost { to }));
        }
    }

    /// Syncs a node's log and delivers the completion. Returns false if there was nothing to sync.
    pub fn persist(&mut self, n: u64) -> bool {
        let inputs = if self.is_running(n) {
            self.sync(n)
        } else {
            Vec::new()
        };
        let any = !inputs.is_empty();
        for (shard, input) in inputs {
            self.step_in(shard, n, input);
        }
        any
    }

    /// Syncs a node's log, but holds the completion back until [`World::release`].
    pub fn hold(&mut self, n: u64) {
        let inputs = self.sync(n);
        let held = &mut self.node(n).held;
        // A completion supersedes the earlier ones of its shard.
        held.retain(|(shard, input)| {
            let again = inputs.iter().any(|(other, _)| other == shard);
            !(again && matches!(input, Input::Persisted { .. }))
        });
        held.extend(inputs);
    }

    /// Delivers held completions, and ends a disk hang.
    pub fn release(&mut self, n: u64) {
        let node = self.node(n);
        node.device.hang(false);
        for (shard, input) in std::mem::take(&mut node.held) {
            self.step_in(shard, n, input);
        }
    }

    /// Returns true if a completion is held back or the disk hangs.
    #[must_use]
    pub fn is_held(&self, n: u64) -> bool {
        self.nodes
            .get(&n)
            .is_some_and(|node| !node.held.is_empty() || node.device.hangs())
    }

    /// Runs one iteration of the log thread, and returns the inputs for the replicas.
    fn sync(&mut self, n: u64) -> Vec<(ShardId, Input)> {
        let (now, shards) = (self.now, self.shards());
        let to_all_shards = |full| shards.iter().map(move |s| (*s, Input::LogFull(full)));
        let node = self.node(n);
        let synced = node.device.sync();
        let mut inputs = match synced {
            SyncResult::Nothing => return Vec::new(),
            SyncResult::Full if node.device.reported_full => return Vec::new(),
            SyncResult::Full => {
                node.device.reported_full = true;
                return to_all_shards(true).collect();
            }
            SyncResult::Failed(why) => {
                self.log(&format!("  {n} exits: {why}"));
                self.end_process(n);
                return Vec::new();
            }
            SyncResult::Done(writes, inputs) => {
                for (shard, writes) in writes {
                    self.within(shard, |world| world.node(n).disk.synced(writes));
                }
                inputs
            }
        };
        if std::mem::take(&mut self.node(n).device.reported_full) {
            inputs.extend(to_all_shards(false));
        }
        if !self.node(n).device.is_trim_due(now) {
            return inputs;
        }
        let mut floors = BTreeMap::new();
        let mut obsolete = self.replicas(n);
        // Other tests expect every node to keep a replica of each original shard.
        obsolete.retain(|shard, replica| self.is_retired(*shard) && replica.is_obsolete());
        let obsolete: BTreeSet<ShardId> = obsolete.into_keys().collect();
        self.each(|world| {
            let shard = world.shard();
            let replica = world.node(n).replica.as_ref();
            floors.extend(replica.map(|r| (shard, r.log_floor())));
        });
        match self.node(n).device.trim(now, &floors, &obsolete) {
            Ok(trimmed) => {
                for (shard, input) in &trimmed {
                    if let Input::LogTrimmed { start } = input {
                        self.within(*shard, |world| world.node(n).disk.expected_log.trim(*start));
                    }
                }
                inputs.extend(trimmed);
                for shard in obsolete {
                    self.within(shard, |world| world.forget_if_trimmed(n));
                }
                inputs
            }
            Err(why) => {
                self.log(&format!("  {n} exits: {why}"));
                self.end_process(n);
                Vec::new()
            }
        }
    }

    /// J8: drops a node's replica of a retired shard once the log has none of its entries.
    fn forget_if_trimmed(&mut self, n: u64) {
        let shard = self.shard();
        let node = self.node(n);
        node.disk.is_obsolete = true;
        if node.device.forget(shard) {
            (node.replica, node.disk.expected_log) = Default::default();
            node.timers.clear();
            self.log(&format!("  s{shard}: {n} forgets its replica"));
        }
    }

    /// Trims the log to exactly this position.
    pub(in crate::sim) fn trim(&mut self, n: u64, to: Seq) {
        self.check_trim(n, to);
        let shard = self.shard();
        let node = self.node(n);
        if let Some(start) = node.device.trim_shard(shard, to) {
            node.disk.expected_log.trim(start);
        }
        let start = node.disk.start();
        self.step(n, Input::LogTrimmed { start });
    }

    /// Rolls a disk back to a position. Only its peers can detect that.
    pub(in crate::sim) fn roll_back(&mut self, n: u64, to: Seq) {
        self.forks_expected = true;
        let (shard, range) = (self.shard(), self.range());
        let node = self.node(n);
        let cut = node.disk.expected_log.end_at(to);
        if node.device.write(node.disk_id, vec![(shard, cut)]) {
            node.disk.rollback(to, &range);
        }
    }

    /// Makes the disk hang without an error.
    pub(in crate::sim) fn hang(&mut self, n: u64) {
        self.node(n).device.hang(true);
    }

    /// Makes the next write, sync or read of the disk fail.
    pub(in crate::sim) fn fail(&mut self, n: u64, fault: Fault) {
        self.node(n).device.arm(fault);
    }

    /// Makes the disk acknowledge the next write, but lose or misplace it.
    pub(in crate::sim) fn inject_silent_fault(&mut self, n: u64, fault: Fault) {
        self.mark_corrupt(n);
        // If that was the last write, only the peers can detect it.
        self.forks_expected = true;
        self.node(n).device.arm(fault);
    }

    /// Corrupts synced data on the disk.
    pub(in crate::sim) fn corrupt(&mut self, n: u64, kind: Corruption, seed: u64) {
        self.mark_corrupt(n);
        self.node(n).device.corrupt(kind, seed);
    }

    /// Records that the log of any replica on the node may have lost data.
    fn mark_corrupt(&mut self, n: u64) {
        self.each(|world| {
            world.check_disk_loss(n);
            world.node(n).disk.may_be_corrupt = true;
        });
    }

    /// Makes the disk too full for another file, or frees it again.
    pub(in crate::sim) fn fill(&mut self, n: u64, space: Space) {
        let node = self.node(n);
        node.space = space;
        node.device.fill(space != Space::Free);
        self.each(|world| world.step(n, Input::ReserveRoom(space.reserve_room_bytes())));
        self.each(|world| world.step(n, Input::ReadOnly(space != Space::Free)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::cluster::shards::FIRST;
    use crate::sim::execute;

    /// Syncs a node's log, changes it without notifying the oracle, restarts the node, and returns
    /// the violated rule.
    fn changed(change: impl FnOnce(&mut World)) -> Option<&'static str> {
        let mut world = World::default();
        for line in ["nodes 1", "chain 1", "at 1 put a 1", "run 100", "crash 1"] {
            execute(&mut world, line).expect("a valid command");
        }
        change(&mut world);
        world.start(1, None);
        world.oracle.violation().map(|violation| violation.rule)
    }

    #[test]
    fn a_restart_that_loses_synced_writes_is_a_violation() {
        assert_eq!(changed(|_| {}), None);
        let shorter = changed(|world| {
            let node = world.node(1);
            let cut = node.disk.expected_log.end_at(Seq::ZERO);
            assert!(node.device.write(node.disk_id, vec![(FIRST, cut)]));
        });
        assert_eq!(shorter, Some("L5: a restart recovers all synced writes"));
        let wiped = changed(|world| world.node(1).device.corrupt(Corruption::Wipe, 1));
        assert_eq!(wiped, Some("L5: a restart recovers all synced writes"));
    }
}
