//! The apply thread: committed records into the engine, off the path of acknowledgements.
//!
//! What is queued is merged: of a key or a session's slot only the newest
//! change of a batch is written, so results are persisted with the state's
//! batches and not per request (DESIGN §3.4).

mod newest_rows;
mod steps;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq, SessionId, ShardId, SlotNo};
use catena_proto::message::{SessionState, StateRow};
use catena_proto::record::{AppendDelta, Group, NewValue, SessionChange};
use foldhash::fast::FixedState;
use newest_rows::NewestRows;
use rustix::process::setpriority_process;
use rustix::thread::gettid;

use super::Storage;
use super::corruption::CorruptRows;
use super::disk_space::SpaceState;
use super::prev_values::PrevValues;
use crate::engine::{
    Batch, EngineError, Progress, RowChange, SessionRowChange, SlotRow, StoredRow,
    TransferProgress, index_gc,
};
use crate::replica::{self, Apply, Input, StateProgress};
use crate::runtime::base::clock;
use crate::runtime::base::inbox::Inbox;
use crate::runtime::state::lifecycle::{Fatal, Lifecycle};
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work};

/// Something for the engine.
#[derive(Debug)]
pub(crate) struct ApplyWork {
    pub(crate) shard: ShardId,
    /// The shard's keys, for a wipe.
    pub(crate) range: Option<Box<KeyRange>>,
    pub(crate) apply: Apply,
}

/// The queue of the apply thread.
#[derive(Debug)]
pub(crate) struct ApplyQueue(Inbox<Vec<ApplyWork>>);

impl ApplyQueue {
    /// An empty queue. What is in it is bounded: followers stop acknowledging, heads stop accepting.
    pub(crate) const fn new() -> Self {
        Self(Inbox::new(usize::MAX))
    }

    pub(crate) fn push(&self, batch: Vec<ApplyWork>) {
        self.0.push(batch);
    }

    pub(crate) fn close(&self) {
        self.0.close();
    }
}

/// Bytes of records that go into the engine as one batch.
const BATCH_BYTES: usize = 4 << 20;
/// Records wait this long for others to share a batch with: a batch has a price of its own, and of the same
/// key or slot only the newest change is written. Nobody waits for it: reads find what is not applied in the overlay.
const BATCH_DELAY: Duration = Duration::from_millis(150);
/// They are looked at this often meanwhile, so that large ones do not pile up.
const BATCH_POLL: Duration = Duration::from_millis(10);
/// The state is made durable this often while it changes, so that a restart replays little. Meanwhile an engine merges
/// what it has in memory: the longer, the fewer of the changes of a busy key reach the disk.
const FLUSH_EVERY: Duration = Duration::from_secs(5);
/// The same while the log needs flushes to make room, and the interval of retries on a full disk.
const FLUSH_EVERY_TIGHT: Duration = Duration::from_millis(300);
/// Or after so many bytes of records, which the log keeps until then.
const FLUSH_BYTES: usize = 48 << 20;

/// Others get twice as much time where all want a core, since nobody waits for this thread: with it their slowest
/// requests take a tenth less.
const NICENESS: i32 = 4;

pub(crate) struct ApplyThread {
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) prev_values: Arc<PrevValues>,
    pub(crate) queue: Arc<ApplyQueue>,
    /// The engine's progress by shard, and what of it is flushed.
    pub(crate) progress: BTreeMap<ShardId, Progress>,
    pub(crate) flushed: BTreeMap<ShardId, Seq>,
    /// Bytes of records that were written since the last flush.
    pub(crate) unflushed_bytes: usize,
    pub(crate) pending_inputs: PendingInputs,
    /// Work that waits for disk space, by shard. It is bounded like the queue.
    pub(crate) waiting: BTreeMap<ShardId, VecDeque<ApplyWork>>,
}

/// What replicas hear of the engine: many small batches wake the driver once.
#[derive(Default)]
pub(crate) struct PendingInputs {
    inputs: Vec<(ShardId, Input)>,
    /// Bytes of the records that it is about.
    bytes: usize,
}

/// Records of one shard that become one batch.
#[derive(Default)]
struct BatchBuilder {
    rows: NewestRows,
    /// Rows whose value cannot be known here, with the newest record about them.
    unknown: BTreeMap<Bytes, Seq>,
    used: HashMap<SessionId, LogTime, FixedState>,
    slots: HashMap<(SessionId, SlotNo), SlotRow, FixedState>,
    sessions: Vec<SessionRowChange>,
    bytes: usize,
    /// See [`index_gc::garbage_weight`].
    index_garbage: u64,
    merge: bool,
}

impl BatchBuilder {
    fn with_capacity_for(work: &VecDeque<ApplyWork>) -> Self {
        /// About as many small rows fill a batch.
        const ROWS_MAX: u64 = 32 << 10;
        let records = work.iter().map(|item| match &item.apply {
            Apply::Groups { groups, .. } => groups.iter().map(Group::count).sum(),
            Apply::Wipe | Apply::Page { .. } => 0,
        });
        Self {
            rows: NewestRows::with_capacity(records.sum::<u64>().min(ROWS_MAX) as usize),
            ..Self::default()
        }
    }
}

impl ApplyThread {
    /// Works until the queue is closed, or the engine fails.
    pub(crate) fn run(mut self) {
        if let Err(why) = setpriority_process(Some(gettid()), NICENESS) {
            tracing::warn!(%why, "the thread that applies records keeps its priority");
        }
        let mut taken = Vec::new();
        let mut flushed_at = clock::now();
        while self.queue.0.take(&mut taken, Some(self.idle_timeout())) {
            let mut work: Vec<ApplyWork> = taken.drain(..).flatten().collect();
            if !work.is_empty() {
                self.wait_for_more(&mut work, &mut taken);
            }
            let done = self.work(work).and_then(|()| {
                let space = &self.space;
                let every = match space.is_tight() {
                    true => FLUSH_EVERY_TIGHT,
                    false => FLUSH_EVERY,
                };
                let is_large = self.unflushed_bytes >= FLUSH_BYTES
                    && !space.flush_failed.load(Ordering::Relaxed);
                if is_large || clock::now().since(flushed_at) >= every {
                    flushed_at = clock::now();
                    self.flush()?;
                }
                Ok(())
            });
            // Nothing is lost on a full disk, and a later round tries again.
            if let Err(why) = done
                && !matches!(why, EngineError::Full { .. })
            {
                tracing::error!(%why, "the state cannot be written; the process ends with status 4");
                if matches!(why, EngineError::Damaged { .. })
                    && let Err(why) = self.storage.data_dir.mark_state_corrupt()
                {
                    tracing::error!(%why, "the next start will not know that the state is damaged");
                }
                self.lifecycle.fail(Fatal::Disk);
                return;
            }
        }
        // A clean stop leaves nothing to replay.
        if let Err(why) = self.flush() {
            tracing::warn!(%why, "the state was not flushed; the next start replays the log");
        }
    }

    /// Waits for more records, as long as there is nothing but records and they fill no batch.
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
            if !self.queue.0.take(taken, Some(Duration::ZERO)) {
                return;
            }
            work.extend(taken.drain(..).flatten());
        }
    }

    /// Returns how long the thread may wait for more work.
    fn idle_timeout(&self) -> Duration {
        let has_failed = self.space.flush_failed.load(Ordering::Relaxed);
        match self.unflushed_bytes > 0 || has_failed || !self.waiting.is_empty() {
            true => FLUSH_EVERY_TIGHT,
            false => FLUSH_EVERY,
        }
    }

    fn add_group(
        &mut self,
        shard: ShardId,
        group: &Group,
        merge_until: Seq,
        into: &mut BatchBuilder,
    ) -> Result<(), EngineError> {
        let merge = group.first <= merge_until;
        if into.bytes >= BATCH_BYTES || into.merge != merge {
            self.write(shard, std::mem::take(into))?;
            into.merge = merge;
        }
        into.bytes += group.weight();
        // The group was checked when it entered the log: it is whole.
        let mut log_time = LogTime::ZERO;
        for view in group.views() {
            let (seq, record) = (view.seq, view.header);
            for effect in view.effects() {
                into.index_garbage += index_gc::garbage_weight(&effect);
                let prev_values = &self.prev_values;
                // After a copy the engine may be past this record: what it holds is not what was replaced.
                if !merge
                    && prev_values.is_wanted(shard, &effect.key)
                    && !into.unknown.contains_key(&effect.key)
                {
                    let row = match into.rows.get_mut(&effect.key) {
                        Some(change) => Ok(change.row.clone()),
                        None => self.storage.engine.get(&effect.key),
                    };
                    // What cannot be read is not known; whoever reads the key finds the damage.
                    if let Ok(row) = row {
                        prev_values.keep(shard, seq, effect.key.clone(), row);
                    }
                }
                let value = match effect.value {
                    NewValue::Gone => None,
                    NewValue::Whole(value) => Some(value),
                    NewValue::Longer(delta) => {
                        match self.apply_delta(&effect.key, seq, &delta, into)? {
                            Some(value) => Some(value),
                            None => continue,
                        }
                    }
                };
                let row = value.map(|value| StoredRow {
                    value,
                    version: seq,
                    expires: effect.expires,
                });
                into.unknown.remove(&effect.key);
                let key = effect.key;
                into.rows.set(RowChange { key, row, seq });
            }
            if let Some(request) = record.request {
                into.used.insert(request.session, record.at);
                let slot = SlotRow {
                    session: request.session,
                    slot: request.slot,
                    no: request.no,
                    seq,
                    outcome: record.outcome,
                };
                into.slots.insert((request.session, request.slot), slot);
            }
            match record.session {
                SessionChange::None => {}
                SessionChange::Open => {
                    into.used.insert(SessionId::new(seq.get()), record.at);
                }
                SessionChange::Close(id) => {
                    into.used.remove(&id);
                    into.slots.retain(|(session, _), _| *session != id);
                    into.sessions.push(SessionRowChange::Closed(id));
                }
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

    /// The value that a piece makes of what is there. `None`: a later record has the last word on the key, or what is
    /// there is damaged, and the row has to be mended from a fellow.
    fn apply_delta(
        &self,
        key: &Bytes,
        seq: Seq,
        delta: &AppendDelta,
        into: &mut BatchBuilder,
    ) -> Result<Option<Bytes>, EngineError> {
        if let Some(newest) = into.unknown.get_mut(key) {
            *newest = seq;
            return Ok(None);
        }
        let row = match into.rows.get_mut(key).map(|change| &mut change.row) {
            // Taken out, so that nobody else holds it and it grows in place.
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
                    self.mark_unknown(key, seq, &why, into);
                    return Ok(None);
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
                self.mark_unknown(key, seq, &why, into);
                Ok(None)
            }
        }
    }

    fn mark_unknown(&self, key: &Bytes, seq: Seq, why: &EngineError, into: &mut BatchBuilder) {
        tracing::error!(%why, "what an addition was made to is not there: the row has to come from a fellow");
        into.unknown.insert(key.clone(), seq);
        self.corruption.suspect(why);
    }

    fn write(&mut self, shard: ShardId, builder: BatchBuilder) -> Result<(), EngineError> {
        if builder.bytes == 0 {
            return Ok(());
        }
        let progress = self.progress.get(&shard).cloned().unwrap_or_default();
        let applied = progress.applied;
        let mut sessions = builder.sessions;
        sessions.extend(
            builder
                .used
                .into_iter()
                .map(|(id, at)| SessionRowChange::Used(id, at)),
        );
        sessions.extend(builder.slots.into_values().map(SessionRowChange::Slot));
        let mut rows = builder.rows.into_rows();
        if !builder.unknown.is_empty() {
            rows.retain(|change| !builder.unknown.contains_key(&change.key));
        }
        self.unflushed_bytes += builder.bytes;
        let batch = Batch {
            rows,
            unknown: builder.unknown.into_iter().collect(),
            sessions,
            progress,
            merge: builder.merge,
        };
        self.storage.engine.apply(shard, batch)?;
        if let Some(handle) = self.topology.shard(shard) {
            handle
                .index_garbage
                .fetch_add(builder.index_garbage, Ordering::Relaxed);
        }
        self.queue_applied(shard, applied);
        self.pending_inputs.bytes += builder.bytes;
        if self.pending_inputs.bytes >= BATCH_BYTES {
            self.notify_driver();
        }
        Ok(())
    }

    fn apply_chunk(
        &mut self,
        shard: ShardId,
        rows: Vec<StateRow>,
        sessions: Option<Vec<SessionState>>,
        progress: &StateProgress,
    ) -> Result<(), EngineError> {
        let rows = rows
            .into_iter()
            .map(|r| RowChange {
                key: r.key,
                seq: r.version,
                row: Some(StoredRow {
                    value: r.value,
                    version: r.version,
                    expires: r.expires,
                }),
            })
            .collect();
        let sessions = sessions.unwrap_or_default().into_iter().flat_map(|s| {
            let slots: Vec<SessionRowChange> = s
                .slots
                .iter()
                .map(|slot| {
                    SessionRowChange::Slot(SlotRow {
                        session: s.session,
                        slot: slot.slot,
                        no: slot.no,
                        seq: slot.seq,
                        outcome: slot.outcome,
                    })
                })
                .collect();
            std::iter::once(SessionRowChange::Used(s.session, s.used)).chain(slots)
        });
        let progress = Progress {
            applied: progress.applied,
            applied_origin: progress.applied_origin,
            log_time: progress.log_time,
            merge_until: progress.merge_until,
            scan: progress.scan.as_ref().map(|scan| TransferProgress {
                cursor: scan.after.clone(),
                page_no: scan.page_no,
            }),
        };
        self.progress.insert(shard, progress.clone());
        let batch = Batch {
            rows,
            sessions: sessions.collect(),
            progress,
            unknown: Vec::new(),
            merge: false,
        };
        self.storage.engine.apply(shard, batch)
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
        let behind: Vec<(ShardId, Seq)> = self
            .progress
            .iter()
            // A copy that is not whole does not survive as anything (S2).
            .filter(|(_, p)| p.scan.is_none())
            .filter(|(shard, p)| self.flushed.get(shard).is_none_or(|f| *f < p.applied))
            .map(|(shard, p)| (*shard, p.applied))
            .collect();
        // Nobody counts on a copy that is not whole, but one that survives a power cut goes on from there.
        let is_transferring = self.progress.values().any(|p| p.scan.is_some());
        let failed = &self.space.flush_failed;
        if behind.is_empty() && !is_transferring && !failed.load(Ordering::Relaxed) {
            return Ok(());
        }
        let reserve = self.storage.data_dir.reserve();
        let flush = || self.storage.engine.flush();
        let flushed = reserve.lend_to_engine(self.unflushed_bytes as u64, flush);
        let is_full = matches!(flushed, Err(EngineError::Full { .. }));
        if failed.swap(is_full, Ordering::Relaxed) != is_full && is_full {
            tracing::warn!("no space to flush the state: it stays in memory and in the log");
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
