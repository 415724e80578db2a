//! The rows, batches, results and statistics that pass through the interface of an engine.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::SessionOwner;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::{LogTime, RequestNo, Seq, SessionId, ShardId, SlotNo};
use catena_proto::message::StateRow;
use catena_proto::op::{Outcome, Row};
use catena_proto::repair::RowDigest;
use catena_proto::salvage::Salvage;
use catena_proto::transaction::LogPosition;

/// A key's committed state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRow {
    /// The value.
    pub value: Bytes,
    /// The `seq` of the record that wrote it.
    pub version: Seq,
    /// The deadline in log time; `None` if the row has no TTL.
    pub expires: Option<LogTime>,
}

impl StoredRow {
    /// Converts the row to the form that peers exchange.
    #[must_use]
    pub fn with_key(self, key: Bytes) -> StateRow {
        StateRow {
            key,
            value: self.value,
            version: self.version,
            expires: self.expires,
        }
    }

    /// Converts the row to the form that clients get, with the TTL that remains at `now`.
    #[must_use]
    pub fn into_row(self, now: LogTime) -> Row {
        Row {
            value: self.value,
            version: self.version,
            ttl: self.expires.map(|at| at.since(now)),
        }
    }
}

/// A persisted session slot: the result of the slot's last request, kept to deduplicate retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRow {
    /// The session that owns the slot.
    pub session: SessionId,
    /// The slot's number within the session.
    pub slot: SlotNo,
    /// The number of the last request executed in the slot.
    pub no: RequestNo,
    /// The log position of the record of the slot's last request.
    pub seq: Seq,
    /// The outcome of the slot's last request, which a retry receives.
    pub outcome: Outcome,
}

/// The log position that a shard's state has reached. Written atomically with each batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last applied record.
    pub applied: Seq,
    /// Origin of the record at `applied` (epoch and incarnation of its head), for rule L2.
    pub applied_origin: Option<catena_proto::ids::Origin>,
    /// The log time at `applied`.
    pub log_time: LogTime,
    /// After a state transfer, rows may be newer than `applied`. Records up to this position are
    /// applied with a version comparison.
    pub merge_until: Seq,
    /// An unfinished state transfer. The state is incomplete until it ends.
    pub scan: Option<TransferProgress>,
}

/// The position from which a state transfer resumes (rule M4).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferProgress {
    /// The last key transferred; `None` before the first chunk.
    pub cursor: Option<Bytes>,
    /// The number of the next chunk.
    pub page_no: u64,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// The key.
    pub key: Bytes,
    /// The new row, or `None` to remove the key.
    pub row: Option<StoredRow>,
    /// The position of the record that made the change.
    pub seq: Seq,
}

impl RowChange {
    /// Returns the change that stores a peer's row.
    pub(crate) fn copy_of(row: &StateRow) -> Self {
        Self {
            key: row.key.clone(),
            seq: row.version,
            row: Some(StoredRow {
                value: row.value.clone(),
                version: row.version,
                expires: row.expires,
            }),
        }
    }
}

/// A change of the persisted sessions, or of the open transactions that are stored with them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionRowChange {
    /// A session exists, and was last used at this log time.
    Used(SessionId, LogTime),
    /// A slot has a new result.
    Slot(SlotRow),
    /// Removes a session, its owner and all its slots.
    Closed(SessionId),
    /// A session has this owner.
    Owner(SessionId, SessionOwner),
    /// The prepare or decision at this position is open and has these bytes, or has been closed.
    Transaction(Seq, Option<Bytes>),
    /// A resolve or forget names this position. The latest one of each named shard is kept.
    Dependency(LogPosition),
    /// Removes the dependency on this shard, which ended long ago.
    DependencyExpired(ShardId),
}

/// An atomic write to one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Changed keys, each at most once. No key is empty or exceeds
    /// [`catena_proto::limits::KEY_BYTES_MAX`].
    pub rows: Vec<RowChange>,
    /// Keys, in addition to `rows`, whose new value is unknown because the base of their append is
    /// corrupt, each with the append's `seq`. They are stored as corrupt, with a digest that
    /// depends on that `seq`, until they are repaired or overwritten.
    pub unknown: Vec<(Bytes, Seq)>,
    /// Session changes in log order. A slot result that follows the close of its session recreates
    /// the session.
    pub sessions: Vec<SessionRowChange>,
    /// The progress that this batch reaches.
    pub progress: Progress,
    /// If true, a change is skipped when the stored row's version is at least the change's `seq`.
    pub merge: bool,
}

/// A persisted session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSession {
    /// The session's id.
    pub session: SessionId,
    /// The log time of the session's last use.
    pub used: LogTime,
    /// The session's slots, in order.
    pub slots: Vec<SlotRow>,
}

/// A page of rows in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys and rows.
    pub rows: Vec<(Bytes, StoredRow)>,
    /// True if the range has more rows after this page.
    pub more: bool,
}

impl Page {
    /// Returns the key after which the next page starts, if there is one.
    pub(super) fn resume(&self) -> Option<&Bytes> {
        self.rows.last().filter(|_| self.more).map(|(key, _)| key)
    }

    /// Converts the first page of `range`, in ascending order, to the form that peers exchange.
    pub(crate) fn into_salvage(self, range: &KeyRange) -> Salvage {
        Salvage {
            covered: covered(range, self.resume(), false),
            rows: self
                .rows
                .into_iter()
                .map(|(key, row)| row.with_key(key))
                .collect(),
            damaged: Vec::new(),
        }
    }
}

/// Returns the part of `range` that a read covers if the next one starts after `resume`.
pub(super) fn covered(range: &KeyRange, resume: Option<&Bytes>, reverse: bool) -> KeyRange {
    let mut part = range.clone();
    match resume {
        Some(last) if reverse => part.start = last.clone(),
        Some(last) => part.end = Some(key_after(last)),
        None => {}
    }
    part
}

/// The result of [`View::page_step`](super::View::page_step).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageStep {
    /// Keys and rows.
    pub rows: Vec<(Bytes, StoredRow)>,
    /// The key after which the next step starts; `None` at the end of the range.
    pub resume: Option<Bytes>,
}

impl From<Page> for PageStep {
    fn from(page: Page) -> Self {
        let (resume, rows) = (page.resume().cloned(), page.rows);
        Self { rows, resume }
    }
}

/// Digests of the rows of a range, including corrupt rows, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowDigests {
    /// Keys and digests.
    pub rows: Vec<(Bytes, RowDigest)>,
    /// True if the range has more rows after these.
    pub more: bool,
    /// Bytes of keys and rows that were read.
    pub bytes: usize,
}

/// A replacement for a corrupt or divergent row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRepair {
    /// The key.
    pub key: Bytes,
    /// The digest of the row to replace. The repair is skipped if the row has changed since.
    pub found: Option<RowDigest>,
    /// The correct row; `None` if the key should be absent.
    pub row: Option<StoredRow>,
    /// The position at which `row` is correct.
    pub as_of: Seq,
    /// The value of [`Engine::wipes`](super::Engine::wipes) before the bad row was found. The
    /// repair is skipped after any later wipe.
    pub wipes: u64,
}

/// The outcome of a [`RowRepair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The row was replaced.
    Done,
    /// The repair was skipped as obsolete, because the key has been written or wiped since it was
    /// checked.
    Overtaken,
    /// The shard's state has not reached the repair's position yet.
    TooEarly,
}

/// Expired keys of a shard, read from one snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiredKeys {
    /// The shard's applied position in the snapshot that was searched.
    pub as_of: Seq,
    /// Key, version and deadline of each expired row, earliest deadline first.
    pub keys: Vec<(Bytes, Seq, LogTime)>,
    /// The earliest deadline in the part of the index that was not searched; `None` if there is
    /// none.
    pub next: Option<LogTime>,
}

/// An engine's use of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Size of the engine's files, in bytes.
    pub disk_bytes: u64,
    /// Estimated size of the files after a full compaction, in bytes.
    pub live_bytes: u64,
    /// Free space that the engine needs to flush its memtable and to compact, in bytes.
    pub headroom_bytes: u64,
}

/// Progress of [`Engine::compact`](super::Engine::compact).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionProgress {
    /// Bytes of the compaction's input that have been rewritten or dropped so far.
    pub done_bytes: u64,
    /// Total size of the compaction's input, in bytes.
    pub total_bytes: u64,
}

/// An engine's shape, and its background work since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EngineStats {
    /// Size of the changes that are not flushed yet, in bytes.
    pub memtable_bytes: u64,
    /// Number of sorted runs on disk.
    pub sorted_runs: u64,
    /// Size of the tables in the format of levels 3 and 4, in bytes.
    pub legacy_bytes: u64,
    /// Size of the tables that were written under load and are still to be compressed, in bytes.
    pub compression_backlog_bytes: u64,
    /// Number of flushes.
    pub flushes: u64,
    /// Number of finished compactions.
    pub compactions: u64,
    /// Size of the tables that compactions have written, in bytes.
    pub compaction_written_bytes: u64,
    /// Time spent in the steps of compactions.
    pub compaction_time: Duration,
    /// CPU time of flushes.
    pub flush_cpu_time: Duration,
    /// CPU time of the steps of compactions, without that of their compression threads.
    pub compaction_cpu_time: Duration,
    /// Time for which flushes have waited because there were too many runs.
    pub write_stall_time: Duration,
    /// True while a step of a compaction runs.
    pub(crate) is_in_compaction_step: bool,
}
