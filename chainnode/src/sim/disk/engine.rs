//! A node's model engine. As in the real one, all replicas share one key space and one order of
//! batches, and a crash keeps the batches up to the last flush.

use std::time::Duration;

use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;

use super::replica::Disk;
use crate::replica::{Apply, Replica, is_own_key};
use crate::sim::cluster::world::{Space, World};

const RULE: &str = "P5: one replica of a node writes a key";

/// The speed of an engine, which outlasts its process.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct EnginePace {
    /// The least time between two runs.
    interval: Duration,
    ran_at: Mono,
}

impl World {
    /// Lets a node's engine run only once in `interval`, for the first time after that.
    pub(in crate::sim) fn slow_engine(&mut self, n: u64, interval: Duration) {
        let ran_at = self.now;
        self.node(n).engine_pace = EnginePace { interval, ran_at };
    }

    /// Lets a node's engine apply its queue. Returns false if there was nothing to do.
    pub fn apply(&mut self, n: u64, flush: bool) -> bool {
        self.apply_some(n, usize::MAX, flush)
    }

    /// Like [`World::apply`], for at most `batches_max` batches.
    pub(in crate::sim) fn apply_some(&mut self, n: u64, batches_max: usize, flush: bool) -> bool {
        if !self.is_running(n) {
            return false;
        }
        let now = self.now;
        let pace = &mut self.node(n).engine_pace;
        if now.since(pace.ran_at) < pace.interval {
            return self.run_late_reads(n);
        }
        pace.ran_at = now;
        let queue = &mut self.node(n).batches;
        let batches: Vec<_> = queue.drain(..batches_max.min(queue.len())).collect();
        for (shard, batch) in batches {
            self.within(shard, |world| world.apply_batch(n, batch));
        }
        let mut any = false;
        if !self.disks(n).all(Disk::is_idle) {
            self.each(|world| {
                let inputs = world.node(n).disk.finish_batches(flush);
                any |= !inputs.is_empty();
                inputs.into_iter().for_each(|input| world.step(n, input));
            });
        }
        self.run_late_reads(n) || any
    }

    fn apply_batch(&mut self, n: u64, batch: Apply) {
        if self.has_splits() || self.has_merges() {
            self.check_owner(n, &batch);
        }
        match batch {
            Apply::Groups {
                groups,
                merge_until,
                data_end,
                foreign,
            } => {
                let disk = &mut self.node(n).disk;
                disk.apply_groups(&groups, merge_until, |key| {
                    is_own_key(key, data_end.as_ref(), &foreign)
                });
            }
            Apply::Split { record, child, .. } => {
                let disk = &mut self.node(n).disk;
                disk.apply_groups(&[record], Seq::ZERO, |_| true);
                let parent = disk.state.clone();
                self.within(child, |world| world.node(n).disk.inherit(parent));
            }
            Apply::Merge {
                record,
                merge,
                start,
            } => {
                assert_eq!(start, self.range().start, "the left shard's first key");
                let range = KeyRange {
                    start,
                    end: merge.range.end.clone(),
                };
                self.node(n).disk.take_over(&record, &merge, &range);
                self.within(merge.seal.shard, |world| world.node(n).disk.give_away());
            }
            Apply::Hurry => {}
            Apply::Staging(op) => {
                let node = self.node(n);
                node.disk.run_staging(*op, node.space == Space::Free);
            }
            Apply::Wipe => {
                let range = self.range_to_wipe(n);
                self.node(n).disk.wipe(&range);
            }
            Apply::Page {
                rows,
                // Only the runtime asks for them.
                packed: _,
                // A simulated state has no corrupt blocks.
                damaged: _,
                sessions,
                transactions,
                // Only a backup reads them.
                dependencies: _,
                progress,
                page_no,
            } => {
                let disk = &mut self.node(n).disk;
                disk.apply_chunk(rows, sessions, transactions, *progress, page_no);
            }
        }
    }

    /// Returns the keys that a wipe of the selected shard removes: as in the apply thread, those up
    /// to the node's next replica.
    fn range_to_wipe(&self, n: u64) -> KeyRange {
        let keys = self
            .replica_in(self.shard(), n)
            .and_then(Replica::keys_to_wipe);
        if let Some(none) = keys.filter(KeyRange::is_empty) {
            return none;
        }
        let own = self.range();
        let replicas = self
            .replicas(n)
            .into_values()
            .filter(|replica| replica.ownership().may_have_rows());
        let starts =
            replicas.filter_map(|replica| Some(replica.newest_config()?.range.start.clone()));
        KeyRange {
            end: starts.filter(|start| *start > own.start).min(),
            ..own
        }
    }

    /// Checks that a batch of the selected shard changes no row of another replica.
    fn check_owner(&mut self, n: u64, batch: &Apply) {
        let (shard, start) = (self.shard(), self.range().start);
        let last_key = match batch {
            Apply::Groups {
                groups, data_end, ..
            } => {
                let records = groups.iter().flat_map(|group| group.views());
                let keys = records.flat_map(|record| record.keys());
                let own =
                    keys.filter(|(key, _)| data_end.as_ref().is_none_or(|end| *key < &end[..]));
                own.map(|(key, _)| key).max()
            }
            Apply::Page { rows, .. } => rows.last().map(|row| &row.key[..]),
            Apply::Wipe
            | Apply::Split { .. }
            | Apply::Merge { .. }
            | Apply::Hurry
            | Apply::Staging(_) => None,
        };
        let replaces =
            matches!(batch, Apply::Wipe | Apply::Page { .. }) && !self.range_to_wipe(n).is_empty();
        // An empty child gets its log only by a fork or after a wipe, which both reset its range.
        let can_replay =
            |other, disk: &Disk| !self.is_split_off(other) || disk.durable() > Seq::ZERO;
        let conflicts = |other: &ShardId| {
            let disk = self.disk_in(*other, n);
            let meta = disk.and_then(|disk| disk.expected_log.meta.as_ref());
            disk.zip(meta).is_some_and(|(disk, meta)| {
                let first = &meta.chain.range.start;
                if *first > start {
                    disk.has_state() && last_key.is_some_and(|key| key >= &first[..])
                } else {
                    // After a crash, that replica would write these keys again from its log.
                    replaces
                        && can_replay(*other, disk)
                        && meta.data_end.as_ref().is_none_or(|end| *end > start)
                }
            })
        };
        let is_spared = |other: &ShardId| {
            let replicas = self.replicas(n);
            let first = replicas.get(other).and_then(|replica| replica.data_range());
            let is_foreign = matches!((batch, first), (Apply::Groups { foreign, .. }, Some(rows))
                if foreign.iter().any(|range| range.contains(&rows.start)));
            // An orphan is evicted for a replica that is about to wipe its own rows too, and is
            // deleted beside one that has never had any.
            let is_evicted = replicas
                .get(&shard)
                .is_some_and(|replica| replica.ownership().has_ended());
            let is_empty =
                |replica: &Replica| replica.history().is_none() || replica.last() == Seq::ZERO;
            let has_no_rows = |replica: &&Replica| {
                !replica.ownership().may_have_rows() || (is_evicted && is_empty(replica))
            };
            is_foreign || replicas.get(other).is_some_and(has_no_rows)
        };
        let mut others = self.shards().into_iter().filter(|other| *other != shard);
        if let Some(other) = others.find(|other| conflicts(other) && !is_spared(other)) {
            let what = format!("node {n} changes rows of its replica of shard {other}");
            self.oracle.report_violation(RULE, what);
        }
    }
}
