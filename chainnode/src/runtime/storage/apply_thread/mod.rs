//! The apply thread: writes committed records to the engine, off the path of acknowledgments.
//!
//! Queued records are coalesced: a batch holds only the newest change of each key and of each
//! session slot. Request results are therefore persisted per batch, not per request.

mod chunks;
mod merges;
mod session_rows;
mod steps;
mod wipes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_backup::is_forgotten;
use catena_composite::DATABASE_ROWS;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq, ShardId};
use catena_proto::record::{AppendDelta, Effect, Group, NewValue};
use catena_proto::time::Mono;
use chunks::HeldChunks;
use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use session_rows::SessionRows;

use super::Storage;
use super::backlog::{ApplyBacklog, BacklogShare};
use super::corruption::CorruptRows;
use super::prev_values::PrevValues;
use crate::engine::{
    Batch, EngineError, Progress, RowChange, SessionRowChange, StoredRow, index_gc,
};
use crate::replica::{self, Apply, Input};
use crate::runtime::base::clock;
use crate::runtime::base::inbox::Inbox;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::state::lifecycle::{Fatal, Lifecycle};
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work};
use crate::space::disk::runtime::shared::SpaceState;
use crate::transfer::runtime::staged_files::StagedFiles;
pub(crate) use wipes::Wipe;

/// One batch in this many looks for expired dependencies, which reads all of them.
const BATCHES_PER_SEARCH: u64 = 64;

/// One unit of work for the engine.
#[derive(Debug)]
pub(crate) struct ApplyWork {
    pub(crate) shard: ShardId,
    /// The details of an [`Apply::Wipe`].
    wipe: Option<Box<Wipe>>,
    pub(crate) apply: Apply,
    _share: BacklogShare,
}

/// The queue of the apply thread.
#[derive(Debug)]
pub(crate) struct ApplyQueue {
    inbox: Inbox<Vec<ApplyWork>>,
    backlog: Arc<ApplyBacklog>,
}

impl ApplyQueue {
    /// Creates an empty queue. Backpressure bounds it: when too much is unapplied, followers stop
    /// acknowledging and heads stop accepting writes.
    pub(crate) const fn new(backlog: Arc<ApplyBacklog>) -> Self {
        let inbox = Inbox::new(usize::MAX);
        Self { inbox, backlog }
    }

    /// Creates a unit of work, whose records count toward the backlog until it is dropped.
    pub(crate) fn work(&self, shard: ShardId, wipe: Option<Box<Wipe>>, apply: Apply) -> ApplyWork {
        let bytes = match &apply {
            Apply::Groups { groups, .. } => groups.iter().map(Group::weight).sum(),
            _ => 0,
        };
        ApplyWork {
            shard,
            wipe,
            apply,
            _share: self.backlog.add(bytes),
        }
    }

    pub(crate) fn push(&self, batch: Vec<ApplyWork>) {
        self.inbox.push(batch);
    }

    pub(crate) fn close(&self) {
        self.inbox.close();
    }
}

/// Bytes of records after which an engine batch is written.
const BATCH_BYTES: usize = 4 << 20;
/// Time for which records wait to share a batch. Each batch has a fixed cost, and a larger one
/// coalesces more changes. No request is delayed, since reads find unapplied records in the
/// overlay.
const BATCH_DELAY: Duration = Duration::from_millis(150);
/// Interval at which the queue is checked during that wait, so that large records do not pile up.
const BATCH_POLL: Duration = Duration::from_millis(10);
/// Interval between flushes while the state changes. It bounds the log replay of a restart. The
/// engine coalesces in memory between flushes, so a longer interval writes fewer versions of a hot
/// key.
const FLUSH_EVERY: Duration = Duration::from_secs(5);
/// The flush interval while the log needs flushes to free space, and the retry interval on a full
/// disk.
const FLUSH_EVERY_TIGHT: Duration = Duration::from_millis(300);
/// Bytes of records that trigger a flush early. The log must retain them until then.
const FLUSH_BYTES: usize = 48 << 20;

/// The thread's nice value. No request waits for this thread, so under CPU contention the others
/// get twice its share, which lowers their tail latency by about a tenth.
const NICENESS: i32 = 4;

pub(crate) struct ApplyThread {
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) prev_values: Arc<PrevValues>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) queue: Arc<ApplyQueue>,
    pub(crate) staged_files: StagedFiles,
    /// The engine's applied progress, by shard. `flushed` holds each shard's durable position.
    pub(crate) progress: BTreeMap<ShardId, Progress>,
    pub(crate) flushed: BTreeMap<ShardId, Seq>,
    /// The records of each wipe that a crash has interrupted, until the shard's state changes.
    pub(crate) unreplayed: BTreeMap<ShardId, Vec<Group>>,
    /// Bytes of records applied since the last flush.
    pub(crate) unflushed_bytes: usize,
    pub(crate) pending_inputs: PendingInputs,
    pub(crate) held: BTreeMap<ShardId, HeldChunks>,
    /// Work that waits for disk space or for the next step of a merge, by shard. It is bounded like
    /// the queue.
    pub(crate) waiting: BTreeMap<ShardId, VecDeque<ApplyWork>>,
    /// The left shards of the merges that have further steps to take.
    pub(crate) merging: BTreeSet<ShardId>,
    /// The time of an early flush, which finishes a merge.
    pub(crate) flush_at: Option<Mono>,
}

/// Progress inputs for the replicas, collected so that many small batches wake the driver once.
#[derive(Default)]
pub(crate) struct PendingInputs {
    inputs: Vec<(ShardId, Input)>,
    /// Bytes of the records that `inputs` covers.
    bytes: usize,
}

/// The records of one shard that become one engine batch.
#[derive(Default)]
struct BatchBuilder {
    rows: NewestRows,
    /// Keys whose value cannot be computed locally, with the seq of the newest record for each.
    unknown: BTreeMap<Bytes, Seq>,
    sessions: SessionRows,
    bytes: usize,
    /// See [`index_gc::garbage_weight`].
    index_garbage: u64,
    merge: bool,
}

impl BatchBuilder {
    fn with_capacity_for(work: &VecDeque<ApplyWork>) -> Self {
        /// Roughly the number of small rows in a full batch.
        const ROWS_MAX: u64 = 32 << 10;
        let records = work.iter().map(|item| match &item.apply {
            Apply::Groups { groups, .. } => groups.iter().map(Group::count).sum(),
            _ => 0,
        });
        Self {
            rows: NewestRows::with_capacity(records.sum::<u64>().min(ROWS_MAX) as usize),
            ..Self::default()
        }
    }
}

impl ApplyThread {
    /// Runs until the queue is closed or the engine fails.
    pub(crate) fn run(mut self) {
        if let Err(why) = catena_platform::process::set_thread_niceness(NICENESS) {
            tracing::warn!(%why, "cannot lower the priority of the apply thread");
        }
        let mut taken = Vec::new();
        let mut flushed_at = clock::now();
        let metrics = Arc::clone(&self.metrics);
        while self.queue.inbox.take(&mut taken, Some(self.idle_timeout())) {
            let _span = metrics.cpu.apply.span();
            let mut work: Vec<ApplyWork> = taken.drain(..).flatten().collect();
            if !work.is_empty() && self.merging.is_empty() {
                self.wait_for_more(&mut work, &mut taken);
            }
            let began = clock::now();
            let done = self.work(work).and_then(|()| {
                let space = &self.space;
                let every = if space.is_tight() {
                    FLUSH_EVERY_TIGHT
                } else {
                    FLUSH_EVERY
                };
                let is_large = self.unflushed_bytes >= FLUSH_BYTES
                    && !space.flush_failed.load(Ordering::Relaxed);
                let due_at = self.flush_at.unwrap_or(flushed_at.plus(every));
                let may_wait = || !space.is_tight() && self.has_paused_replica();
                if is_large || merges::is_flush_due(clock::now(), due_at, may_wait) {
                    (flushed_at, self.flush_at) = (clock::now(), None);
                    self.flush()?;
                }
                Ok(())
            });
            metrics.stages.apply.add(clock::now().since(began));
            // A full disk loses nothing, and a later iteration retries.
            if let Err(why) = done
                && !matches!(why, EngineError::Full { .. })
            {
                tracing::error!(%why, "cannot write the state; exiting with status 4");
                if matches!(why, EngineError::Damaged { .. })
                    && let Err(why) = self.storage.data_dir.mark_state_corrupt()
                {
                    tracing::error!(%why, "cannot mark the state as corrupt; the next start will not rebuild it");
                }
                self.lifecycle.fail(Fatal::Disk);
                return;
            }
        }
        // After a clean stop there is nothing to replay.
        if let Err(why) = self.flush() {
            tracing::warn!(%why, "cannot flush the state; the next start replays the log");
        }
    }

    /// Waits up to [`BATCH_DELAY`] for more records. Returns early at a full batch or at other
    /// work.
    fn wait_for_more(&self, work: &mut Vec<ApplyWork>, taken: &mut Vec<Vec<ApplyWork>>) {
        let until = clock::now().plus(BATCH_DELAY);
        let (mut seen, mut bytes) = (0, 0);
        loop {
            for item in &work[seen..] {
                let Apply::Groups { groups, .. } = &item.apply else {
                    return;
                };
                bytes += groups.iter().map(Group::weight).sum::<usize>();
            }
            seen = work.len();
            if bytes >= BATCH_BYTES || clock::now() >= until {
                return;
            }
            std::thread::sleep(BATCH_POLL);
            if !self.queue.inbox.take(taken, Some(Duration::ZERO)) {
                return;
            }
            work.extend(taken.drain(..).flatten());
        }
    }

    /// Returns how long the thread may wait for more work.
    fn idle_timeout(&self) -> Duration {
        if !self.merging.is_empty() {
            return Duration::ZERO;
        }
        let has_failed = self.space.flush_failed.load(Ordering::Relaxed);
        if self.unflushed_bytes > 0 || has_failed || !self.waiting.is_empty() {
            FLUSH_EVERY_TIGHT
        } else {
            FLUSH_EVERY
        }
    }

    fn add_group(
        &mut self,
        shard: ShardId,
        group: &Group,
        merge_until: Seq,
        is_own: impl Fn(&Effect) -> bool,
        into: &mut BatchBuilder,
    ) -> Result<(), EngineError> {
        let merge = group.first <= merge_until;
        if into.bytes >= BATCH_BYTES || into.merge != merge {
            self.write(shard, std::mem::take(into))?;
            into.merge = merge;
        }
        into.bytes += group.weight();
        // The group was validated when it entered the log.
        let mut log_time = LogTime::ZERO;
        for view in group.views() {
            let (seq, record) = (view.seq, view.header);
            for effect in view.effects().filter(&is_own) {
                into.index_garbage += index_gc::garbage_weight(&effect);
                let prev_values = &self.prev_values;
                // After a state transfer the engine may be past this record, so its row is not the
                // previous value.
                if !merge
                    && prev_values.is_wanted(&effect.key)
                    && !into.unknown.contains_key(&effect.key)
                {
                    let row = match into.rows.get_mut(&effect.key) {
                        Some(change) => Ok(change.row.clone()),
                        None => self.storage.engine.get(&effect.key),
                    };
                    // An unreadable row stays unknown. The next read of the key reports the
                    // corruption.
                    if let Ok(row) = row {
                        prev_values.keep(seq, effect.key.clone(), row);
                    }
                }
                let version = effect.value.version(seq);
                let value = match effect.value {
                    NewValue::Gone => None,
                    NewValue::Whole(value) | NewValue::Restored { value, .. } => Some(value),
                    NewValue::Longer(delta) => {
                        match self.apply_delta(&effect.key, seq, &delta, into)? {
                            Some(value) => Some(value),
                            None => continue,
                        }
                    }
                };
                let row = value.map(|value| StoredRow {
                    value,
                    version,
                    expires: effect.expires,
                });
                into.unknown.remove(&effect.key);
                let key = effect.key;
                into.rows.set(RowChange { key, row, seq });
            }
            into.sessions.add(seq, &record);
            if let Some(payload) = view.transaction() {
                into.sessions.add_transaction(seq, payload, &group.records);
            }
            log_time = log_time.max(record.at);
        }
        let progress = self.progress.entry(shard).or_default();
        progress.applied = group.last;
        progress.applied_origin = Some(group.origin);
        progress.log_time = progress.log_time.max(log_time);
        progress.merge_until = merge_until;
        Ok(())
    }

    /// Returns the value that results from an append delta. Returns `None` if a later record
    /// supersedes it, or if the base row is corrupt and must be repaired from a peer.
    fn apply_delta(
        &self,
        key: &Bytes,
        seq: Seq,
        delta: &AppendDelta,
        into: &mut BatchBuilder,
    ) -> Result<Option<Bytes>, EngineError> {
        if let Some(newest) = into.unknown.get_mut(key) {
            *newest = seq;
            return Ok(self.add_to_tail(key, seq, delta));
        }
        let row = match into.rows.get_mut(key).map(|change| &mut change.row) {
            // Take the value out, so that it has one owner and grows in place.
            Some(Some(row)) if row.version == delta.base => {
                into.bytes += delta.suffix.len();
                Some((std::mem::take(&mut row.value), row.version))
            }
            Some(row) => row.as_ref().map(|row| (row.value.clone(), row.version)),
            None => match self.storage.engine.get(key) {
                Ok(row) => {
                    into.bytes += delta.bytes();
                    row.map(|row| (row.value, row.version))
                }
                Err(why @ EngineError::Damaged { .. }) => {
                    return Ok(self.append_without_base(key, seq, delta, &why, into));
                }
                Err(why) => return Err(why),
            },
        };
        match replica::apply_delta(seq, delta, row, into.merge) {
            Ok(value) => Ok(value),
            Err(missing) => {
                let why = EngineError::Damaged {
                    key: format!("key \"{}\": {missing}", key.escape_ascii()),
                    row: Some(key.clone()),
                };
                Ok(self.append_without_base(key, seq, delta, &why, into))
            }
        }
    }

    /// Records an append to a lost value. Returns the new value if a repair has supplied its start.
    fn add_to_tail(&self, key: &Bytes, seq: Seq, delta: &AppendDelta) -> Option<Bytes> {
        let value = self.corruption.appends.add(key, seq, delta)?;
        self.metrics.repaired.inc();
        tracing::warn!(key = %key.escape_ascii(), "repaired a row from a peer and later appends");
        Some(value)
    }

    /// Like [`Self::add_to_tail`], but marks the key as unknown if its value is still incomplete.
    fn append_without_base(
        &self,
        key: &Bytes,
        seq: Seq,
        delta: &AppendDelta,
        why: &EngineError,
        into: &mut BatchBuilder,
    ) -> Option<Bytes> {
        let value = self.add_to_tail(key, seq, delta);
        if value.is_none() {
            if self.corruption.is_log_due(clock::now()) {
                tracing::error!(%why, "cannot apply an append: its base value is missing; the row will be repaired from a peer");
            }
            into.unknown.insert(key.clone(), seq);
            self.corruption.suspect(why);
        }
        value
    }

    fn write(&mut self, shard: ShardId, builder: BatchBuilder) -> Result<(), EngineError> {
        if builder.bytes == 0 {
            return Ok(());
        }
        let progress = self.progress.get(&shard).cloned().unwrap_or_default();
        let applied = progress.applied;
        let mut sessions = builder.sessions.into_changes();
        sessions.extend(self.expired_dependencies(shard, applied)?);
        let mut rows = builder.rows.into_rows();
        if !builder.unknown.is_empty() {
            rows.retain(|change| !builder.unknown.contains_key(&change.key));
        }
        self.unflushed_bytes += builder.bytes;
        let has_redis_rows = rows.iter().any(|row| DATABASE_ROWS.contains(&row.key));
        let batch = Batch {
            rows,
            unknown: builder.unknown.into_iter().collect(),
            sessions,
            progress,
            merge: builder.merge,
        };
        self.storage.engine.apply(shard, batch)?;
        self.unreplayed.remove(&shard);
        if let Some(handle) = self.topology.shard(shard) {
            handle
                .index_garbage
                .fetch_add(builder.index_garbage, Ordering::Relaxed);
            if has_redis_rows {
                handle.redis_changes.fetch_add(1, Ordering::Release);
            }
        }
        self.queue_applied(shard, applied);
        self.pending_inputs.bytes += builder.bytes;
        if self.pending_inputs.bytes >= BATCH_BYTES {
            self.notify_driver();
        }
        Ok(())
    }

    fn queue_applied(&mut self, shard: ShardId, applied: Seq) {
        let flushed = self
            .flushed
            .get(&shard)
            .copied()
            .unwrap_or(Seq::ZERO)
            .min(applied);
        let input = Input::Applied { applied, flushed };
        self.pending_inputs.inputs.push((shard, input));
    }

    fn notify_driver(&mut self) {
        let PendingInputs { inputs, .. } = std::mem::take(&mut self.pending_inputs);
        if !inputs.is_empty() {
            self.inbox.push(Work::Inputs(inputs));
        }
    }

    fn flush(&mut self) -> Result<(), EngineError> {
        self.ingest_all()?;
        let behind: Vec<(ShardId, Seq)> = self
            .progress
            .iter()
            // An incomplete state transfer has no flushed position (S2).
            .filter(|(_, p)| p.scan.is_none())
            .filter(|(shard, p)| self.flushed.get(shard).is_none_or(|f| *f < p.applied))
            .map(|(shard, p)| (*shard, p.applied))
            .collect();
        // Nothing depends on an incomplete transfer, but flushing it lets it resume after a power
        // loss.
        let is_transferring = self.progress.values().any(|p| p.scan.is_some());
        let failed = &self.space.flush_failed;
        if behind.is_empty() && !is_transferring && !failed.load(Ordering::Relaxed) {
            return Ok(());
        }
        let reserve = self.storage.data_dir.reserve();
        let flush = || self.storage.engine.flush();
        let flushed = reserve.lend_to_engine(self.unflushed_bytes as u64, flush);
        let is_full = matches!(flushed, Err(EngineError::Full { .. }));
        if let Err(why) = &flushed {
            let lacks_descriptors = &self.space.lacks_descriptors;
            lacks_descriptors.store(why.lacks_descriptors(), Ordering::Relaxed);
        }
        if failed.swap(is_full, Ordering::Relaxed) != is_full
            && let Err(why) = &flushed
        {
            tracing::warn!(%why, "cannot flush the state: it stays in memory and in the log");
        }
        flushed?;
        self.unflushed_bytes = 0;
        for (shard, applied) in behind {
            self.flushed.insert(shard, applied);
            self.queue_applied(shard, applied);
        }
        self.notify_driver();
        Ok(())
    }
}

/// Returns true for the batches that search. The position is mixed, because batches of equal size
/// could otherwise miss every multiple.
const fn is_due(applied: Seq) -> bool {
    applied.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) <= u64::MAX / BATCHES_PER_SEARCH
}

/// Keeps a replica's dependencies (T13) from growing with the number of merges.
///
/// A restore must reach the positions that a copy depends on. Once the config has forgotten a
/// retired shard, a restore refuses to end within that shard's log, so no dependency has to prevent
/// that.
impl ApplyThread {
    /// Returns the removals for the batch of `shard` that ends at `applied`.
    fn expired_dependencies(
        &self,
        shard: ShardId,
        applied: Seq,
    ) -> Result<Vec<SessionRowChange>, EngineError> {
        let config = is_due(applied).then(|| self.topology.config());
        let Some(config) = config.filter(|config| !config.retired.is_empty()) else {
            return Ok(Vec::new());
        };
        let is_forgotten = is_forgotten(&config);
        // Those who need the dependencies report their corruption.
        let held = self.storage.engine.view()?.dependencies(shard);
        let named = held.into_iter().flatten().map(|position| position.shard);
        let expired = named.filter(|named| is_forgotten(*named));
        Ok(expired.map(SessionRowChange::DependencyExpired).collect())
    }
}

/// The apply thread's part of a split: the engine batch that creates the child (rule P4), and the
/// removal of rows that a replica has ceded (P5).
impl ApplyThread {
    /// Applies the split record of `parent`, from which `child` continues with `range`.
    fn apply_split(
        &mut self,
        parent: ShardId,
        record: &Group,
        child: ShardId,
        range: &KeyRange,
    ) -> Result<(), EngineError> {
        let mut progress = self.progress.get(&parent).cloned().unwrap_or_default();
        (progress.applied, progress.applied_origin) = (record.last, Some(record.origin));
        for view in record.views() {
            progress.log_time = progress.log_time.max(view.header.at);
        }
        let batch = Batch {
            progress: progress.clone(),
            ..Batch::default()
        };
        self.storage.engine.split(parent, batch, child, range)?;
        self.unflushed_bytes += record.weight();
        self.flushed.insert(child, Seq::ZERO);
        for shard in [parent, child] {
            self.progress.insert(shard, progress.clone());
            self.queue_applied(shard, record.last);
        }
        Ok(())
    }

    /// Returns the keys that the wipe of a replica with the range `own` removes, and drops them from
    /// the chunks that wait for disk space.
    ///
    /// After a split they reach up to the next local replica. Any rows in between were ceded, and
    /// no other replica would ever remove them.
    fn range_to_wipe(&mut self, own: KeyRange) -> Result<KeyRange, EngineError> {
        // P8: an orphan without keys has the first key of the replica that took its rows.
        if own.is_empty() || self.topology.config().parents.is_empty() {
            return Ok(own);
        }
        let shards = self.topology.shards.read();
        let starts = shards.values().filter_map(|shard| {
            let replica = shard.replica.read();
            let start = replica.newest_config().map(|c| c.range.start.clone());
            replica.ownership().may_have_rows().then_some(start)
        });
        // A replica without a config may have rows anywhere.
        let Some(starts) = starts.collect::<Option<Vec<_>>>() else {
            return Ok(own);
        };
        let range = KeyRange {
            end: starts.into_iter().filter(|start| *start > own.start).min(),
            ..own
        };
        drop(shards);
        self.wipe_waiting(&range)?;
        Ok(range)
    }
}

/// Row changes, at most one per key. They stay in log order, which is the order of their bytes in
/// memory; the hash table holds only indexes.
#[derive(Default)]
pub(crate) struct NewestRows {
    rows: Vec<RowChange>,
    index: HashTable<Slot>,
}

/// A row's index, with its hash, so that the table grows without reading the keys again.
struct Slot {
    at: u32,
    hash: u32,
}

impl NewestRows {
    pub(crate) fn with_capacity(rows: usize) -> Self {
        Self {
            rows: Vec::with_capacity(rows),
            index: HashTable::with_capacity(rows),
        }
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut RowChange> {
        let is_same = |slot: &Slot| self.rows[slot.at as usize].key == key;
        let slot = self.index.find(widen(hash(key)), is_same)?;
        Some(&mut self.rows[slot.at as usize])
    }

    pub(crate) fn set(&mut self, change: RowChange) {
        let (at, hash) = (self.rows.len() as u32, hash(&change.key));
        let is_same =
            |slot: &Slot| slot.hash == hash && self.rows[slot.at as usize].key == change.key;
        match self
            .index
            .entry(widen(hash), is_same, |slot| widen(slot.hash))
        {
            Entry::Occupied(entry) => self.rows[entry.get().at as usize] = change,
            Entry::Vacant(entry) => {
                entry.insert(Slot { at, hash });
                self.rows.push(change);
            }
        }
    }

    pub(crate) fn into_rows(self) -> Vec<RowChange> {
        self.rows
    }
}

fn hash(key: &[u8]) -> u32 {
    FixedState::default().hash_one(key) as u32
}

/// The table uses the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << u32::BITS | u64::from(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_of_any_size_search_now_and_then() {
        for size in [1, 2, 64, 1000, 4096] {
            let due = (0..6400).filter(|no| is_due(Seq::new(1 + no * size)));
            assert!((50..200).contains(&due.count()), "{size}");
        }
    }
}
