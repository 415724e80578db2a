//! The log and the nodes of the seeded test. A node passes records to a real engine, and must make no
//! decision about damage itself.

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::merge::MergeRecord;
use catena_proto::rng::Rng;
use tempfile::TempDir;

use crate::engine::store::{ChangeList, Space};
use crate::engine::store_engine::damage::tests::{flip, tables};
use crate::engine::store_engine::transfer::tests::{Lsm, SHARD, key, new_engine, open};
use crate::engine::{Batch, Engine, Progress, RowChange, View};

pub(super) const KEYS: u64 = 200;
pub(super) const CHILD: ShardId = ShardId::new(2);

/// Returns the keys that a split gives to [`CHILD`].
pub(super) fn child_keys() -> KeyRange {
    KeyRange {
        start: key(KEYS * 2 / 3),
        end: None,
    }
}

/// A record of the one log that both shards share. The first has position 1.
pub(super) enum Record {
    Write(ShardId, RowChange),
    /// A change that needs the key's previous row.
    Append(ShardId, RowChange),
    Split,
    Merge(MergeRecord),
}

pub(super) struct Node {
    /// `None` only during a restart.
    engine: Option<Lsm>,
    dir: TempDir,
}

impl Node {
    pub(super) fn new() -> Self {
        let (dir, engine) = new_engine();
        let engine = Some(engine);
        Self { engine, dir }
    }

    pub(super) fn engine(&self) -> &Lsm {
        self.engine.as_ref().expect("the node runs")
    }

    pub(super) fn progress(&self, shard: ShardId) -> Progress {
        self.engine().snapshot_view().progress(shard).expect("read")
    }

    /// Restarts the node, which loses all that it has not flushed.
    pub(super) fn crash(&mut self) {
        self.engine = None;
        self.engine = Some(open(&self.dir));
    }

    /// Corrupts blocks of rows. Each table must have far more rows than metadata.
    pub(super) fn corrupt_blocks(&mut self, rng: &mut Rng) {
        self.engine = None;
        let mut tables = tables(&self.dir);
        // The names of tables are random, and a seed must repeat its faults.
        tables.sort_by_key(|table| table.metadata().expect("a table").len());
        for _ in 0..=rng.index(4) {
            let (table, permille) = (&tables[rng.index(tables.len())], 400 + rng.index(500));
            flip(table, |[data_end, ..]| data_end * permille / 1000);
        }
        self.engine = Some(open(&self.dir));
    }

    /// Stores a corrupt row in an intact block. A flush compresses it, which hides it from a source.
    pub(super) fn corrupt_row(&self, key: &[u8]) {
        let mut changes = ChangeList::default();
        changes.raw(Space::Rows, key, Some(&[0; 1000]));
        changes.commit_to(&self.engine().store).expect("committed");
    }

    /// Applies the records that the engine lacks.
    pub(super) fn catch_up(&self, log: &[Record]) {
        let (engine, stored) = (self.engine(), self.progress(SHARD));
        let applied = stored.applied.max(self.progress(CHILD).applied);
        for (record, seq) in log.iter().zip(1..).skip(applied.get() as usize) {
            let mut batch = Batch::default();
            batch.progress.applied = Seq::new(seq);
            batch.progress.merge_until = stored.merge_until;
            batch.merge = seq <= stored.merge_until.get();
            match record {
                Record::Append(shard, change) if engine.get(&change.key).is_err() => {
                    batch.unknown.push((change.key.clone(), change.seq));
                    engine.apply(*shard, batch).expect("applied");
                }
                Record::Write(shard, change) | Record::Append(shard, change) => {
                    batch.rows.push(change.clone());
                    engine.apply(*shard, batch).expect("applied");
                }
                Record::Split => engine
                    .split(SHARD, batch, CHILD, &child_keys())
                    .expect("split"),
                Record::Merge(merge) => {
                    let step = || engine.merge(SHARD, &Bytes::new(), &batch.progress, merge);
                    while !step().expect("a step") {}
                }
            }
        }
    }
}
