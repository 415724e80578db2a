//! The state of a node's replicas on disk: one ordered key space shared by all of them (DESIGN §3.7), and a small table per shard.
//!
//! An engine is a cache of the log: it is written lazily, each batch together
//! with the `seq` it leads to, and what a crash takes is replayed. It never
//! decides anything.
//!
//! The three engines differ only in how they keep two ordered spaces of bytes
//! (`store`); what is in those bytes, and every rule of [`Engine`], is written
//! once, in `tables`, for all of them.

mod blocking;
pub(crate) mod index_gc;
mod legacy_fjall;
mod lsm;
mod memory;
mod memtable;
mod meta;
pub mod open;
mod prefetch;
mod row_cache;
mod rows;
mod sled;
mod store;
mod store_engine;
mod versions;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, RequestNo, Seq, SessionId, ShardId, SlotNo};
use catena_proto::message::StateRow;
use catena_proto::op::{Outcome, Row};
use catena_proto::repair::RowDigest;

#[cfg(feature = "testing")]
pub use self::blocking::hold::hold_reads;
pub use self::open::{EngineKind, EngineOptions};
pub use self::rows::{digest, row_digest};
#[doc(hidden)]
pub use crate::compat::engine::*;
pub use crate::replica::{ExpiryPosition, ExpirySearch, ExpirySearchResult, PageLimit};

/// A key's committed state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRow {
    /// The value.
    pub value: Bytes,
    /// The `seq` of the record that wrote it.
    pub version: Seq,
    /// When it expires; `None` is never.
    pub expires: Option<LogTime>,
}

impl StoredRow {
    /// As members of a chain tell each other.
    #[must_use]
    pub fn with_key(self, key: Bytes) -> StateRow {
        StateRow {
            key,
            value: self.value,
            version: self.version,
            expires: self.expires,
        }
    }

    /// As clients are told at this log time.
    #[must_use]
    pub fn into_row(self, now: LogTime) -> Row {
        Row {
            value: self.value,
            version: self.version,
            ttl: self.expires.map(|at| at.since(now)),
        }
    }
}

/// One slot of a session, as persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRow {
    /// The session.
    pub session: SessionId,
    /// The slot.
    pub slot: SlotNo,
    /// The last request that was executed in it.
    pub no: RequestNo,
    /// The record that holds its result.
    pub seq: Seq,
    /// The result.
    pub outcome: Outcome,
}

/// How far a shard's state has come; written in the batch that takes it there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Records up to here are in the state.
    pub applied: Seq,
    /// Origin of the record at `applied` (epoch and incarnation of its head), for rule L2.
    pub applied_origin: Option<catena_proto::ids::Origin>,
    /// The replicated clock at `applied`.
    pub log_time: LogTime,
    /// Rows copied by a scan may be newer than `applied`: up to here, applying compares versions.
    pub merge_until: Seq,
    /// A scan that is under way; the state is not whole until it ends.
    pub scan: Option<TransferProgress>,
}

/// How far a scan of a source's state has come (rule M4).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferProgress {
    /// Last key copied; `None` before the first page.
    pub cursor: Option<Bytes>,
    /// Number of the next page.
    pub page_no: u64,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// The key.
    pub key: Bytes,
    /// Its new row, or `None` to remove it.
    pub row: Option<StoredRow>,
    /// The `seq` that did it (a row's version, or the tombstone's).
    pub seq: Seq,
}

/// A change of the persisted sessions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionRowChange {
    /// A session exists, and was last used at this log time.
    Used(SessionId, LogTime),
    /// A slot has a new result.
    Slot(SlotRow),
    /// A session and all its slots are gone.
    Closed(SessionId),
}

/// What is written at once for one shard, or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Keys, each at most once; none is empty, and none exceeds [`catena_proto::limits::KEY_BYTES_MAX`].
    pub rows: Vec<RowChange>,
    /// Keys of other rows, with the `seq` that changed them, whose new value cannot be known: what it was made of is
    /// damaged. They stay damaged, each in a way of its own, until the row is mended or written anew.
    pub unknown: Vec<(Bytes, Seq)>,
    /// Sessions, in the order in which it happened: a slot's result after the close of its session opens it anew.
    pub sessions: Vec<SessionRowChange>,
    /// The progress that this batch reaches.
    pub progress: Progress,
    /// Compare versions row by row: a stored row with a version of at least the change's `seq` stays.
    pub merge: bool,
}

/// A session as it was persisted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSession {
    /// Its id.
    pub session: SessionId,
    /// When it was last used.
    pub used: LogTime,
    /// Its slots, in order.
    pub slots: Vec<SlotRow>,
}

/// A page of rows in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys and rows.
    pub rows: Vec<(Bytes, StoredRow)>,
    /// Whether the range holds more beyond this page.
    pub more: bool,
}

/// The result of [`View::page_step`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageStep {
    /// Keys and rows.
    pub rows: Vec<(Bytes, StoredRow)>,
    /// The key after which the next step starts; `None` at the end of the range.
    pub resume: Option<Bytes>,
}

impl From<Page> for PageStep {
    fn from(Page { rows, more }: Page) -> Self {
        let resume = rows.last().filter(|_| more).map(|(key, _)| key.clone());
        Self { rows, resume }
    }
}

/// Short forms of a range's rows, damaged ones among them, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowDigests {
    /// Keys and prints.
    pub rows: Vec<(Bytes, RowDigest)>,
    /// Whether the range holds more beyond them.
    pub more: bool,
    /// Bytes of keys and rows that were read.
    pub bytes: usize,
}

/// A row that takes the place of one that is damaged or wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRepair {
    /// The key.
    pub key: Bytes,
    /// What was found there: if anything else is there by now, it stays.
    pub found: Option<RowDigest>,
    /// What belongs there; `None` is no row.
    pub row: Option<StoredRow>,
    /// The position at which it does.
    pub as_of: Seq,
    /// [`Engine::wipes`] from before the damage was seen: a copy that was made anew since is another one.
    pub wipes: u64,
}

/// What became of a [`RowRepair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The row is in.
    Done,
    /// The key was written meanwhile: the damage is gone.
    Overtaken,
    /// The shard's state has not come to that position yet.
    TooEarly,
}

/// Keys of a shard whose time is up, all of one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiredKeys {
    /// The shard's applied position at that moment.
    pub as_of: Seq,
    /// Key, version and time, the earliest first.
    pub keys: Vec<(Bytes, Seq, LogTime)>,
    /// The earliest time in the index that was not looked at; `None` if all were.
    pub next: Option<LogTime>,
}

/// An engine's use of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Size of the engine's files.
    pub disk_bytes: u64,
    /// Estimated size of the files after a full compaction.
    pub live_bytes: u64,
    /// Free space that the engine needs to flush its buffer and to compact.
    pub headroom_bytes: u64,
}

/// Progress of [`Engine::compact`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionProgress {
    /// Input that has been rewritten or dropped.
    pub done_bytes: u64,
    /// All input.
    pub total_bytes: u64,
}

/// The operation in errors of a migration from format level 2.
const MIGRATION: &str = "migrate the state";

/// Returns the fix for a full disk. Keys cannot be deleted before the engine is open.
fn remedy_for_full(what: &str) -> &'static str {
    match what {
        MIGRATION => {
            "free space for a second copy of the live data and start the node again; the old state is intact"
        }
        "open" => "free some space and start the node again",
        _ => "free some space or delete keys",
    }
}

/// Why an engine could not do its work.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The disk or the engine's files failed: the process must stop.
    #[error("the {engine} engine failed to {what}: {why}; the node stops, its log is whole")]
    Failed {
        /// Which engine.
        engine: &'static str,
        /// What it was doing.
        what: &'static str,
        /// Its own words.
        why: String,
    },
    /// The disk has no room for the operation. Nothing is lost, reads work, and the call can be
    /// repeated.
    #[error(
        "the {engine} engine cannot {what}: the disk is full; {}",
        remedy_for_full(what)
    )]
    Full {
        /// Engine name.
        engine: &'static str,
        /// The operation.
        what: &'static str,
    },
    /// What is stored fails its checksum: the replica must be repaired from a fellow, which begins with [`Engine::wipe`].
    #[error(
        "what is stored at {key} is damaged: the replica that holds it is repaired from a fellow"
    )]
    Damaged {
        /// The key, escaped and cut; or the part of a shard's table that is damaged.
        key: String,
        /// The user's key at or behind which it is, if it is among the rows.
        row: Option<Bytes>,
    },
    /// The engine's own files do not fit together (a power cut, a disk that lies): the state is lost, and nothing else.
    #[error(
        "the files of the {engine} engine do not fit together: {why}; a node puts them aside, and its replicas rebuild \
         their state from the log or from their fellows"
    )]
    Unusable {
        /// Which engine.
        engine: &'static str,
        /// Its own words.
        why: String,
    },
    /// A view was held while more was overwritten than its engine keeps for one. No engine returns
    /// this any more; the variant is part of the released API.
    #[error(
        "more than {kept_mib} MiB were overwritten while a range was read at one moment, and the {engine} engine keeps no \
         more: read a smaller range, or when less is written"
    )]
    Overwritten {
        /// Which engine.
        engine: &'static str,
        /// How much it keeps.
        kept_mib: usize,
    },
    /// The files are of another format version.
    #[error(
        "the {engine} folder has format {found}, this build reads {known}: use the build that wrote it"
    )]
    Format {
        /// Which engine.
        engine: &'static str,
        /// The version found.
        found: u32,
        /// The version known.
        known: u32,
    },
}

/// An atomic view of the whole engine at one moment; cheap to take, and nobody who writes waits for it.
///
/// While a view is held, the engine cannot drop what was overwritten.
pub trait View: Send {
    /// A key's row.
    ///
    /// # Errors
    /// [`EngineError`].
    fn get(&self, key: &[u8]) -> Result<Option<StoredRow>, EngineError>;

    /// Rows of `range` in key order (descending if `reverse`), at most a page. Expired rows are among them.
    ///
    /// # Errors
    /// [`EngineError`].
    fn page(&self, range: &KeyRange, limit: PageLimit, reverse: bool) -> Result<Page, EngineError>;

    /// Like [`View::page`], but also ends after `tombstones_max` deleted keys, possibly without a
    /// row. If the range may hold more, returns the last key that the page covers.
    ///
    /// # Errors
    /// [`EngineError`].
    fn page_step(
        &self,
        range: &KeyRange,
        limit: PageLimit,
        reverse: bool,
        _tombstones_max: usize,
    ) -> Result<PageStep, EngineError> {
        self.page(range, limit, reverse).map(PageStep::from)
    }

    /// Short forms of the rows of `range` in key order, at most a page. A row that fails its checksum is among them.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] if the engine's own files cannot be read there, so that nobody knows which rows they held.
    fn prints(&self, range: &KeyRange, limit: PageLimit) -> Result<RowDigests, EngineError>;

    /// How far the shard's state had come in this view; the default for a shard that was never written.
    ///
    /// # Errors
    /// [`EngineError`].
    fn progress(&self, shard: ShardId) -> Result<Progress, EngineError>;

    /// The shard's sessions in this view, in order.
    ///
    /// # Errors
    /// [`EngineError`].
    fn sessions(&self, shard: ShardId) -> Result<Vec<StoredSession>, EngineError>;
}

/// A store of rows. Writes exclude each other, reads go on beside them.
///
/// Calls may wait for the disk, so async tasks must not make them. The exceptions are `name`,
/// `get_cached`, `prefetch`, `wipes`, `is_untouched` and `disk_usage`.
pub trait Engine: Send + Sync {
    /// The name used in settings and errors.
    fn name(&self) -> &'static str;

    /// A key's row, at least as new as every [`Engine::apply`] that has returned; the fast path of point reads.
    ///
    /// # Errors
    /// [`EngineError`].
    fn get(&self, key: &[u8]) -> Result<Option<StoredRow>, EngineError>;

    /// [`Engine::get`] from memory only, for async tasks. Returns `None` if the read needs the
    /// disk or the row is corrupt, and `Some(None)` if the key is known to be absent.
    fn get_cached(&self, _key: &[u8]) -> Option<Option<StoredRow>> {
        None
    }

    /// These keys are about to be read: what is in memory of them is fetched side by side. It never waits for the disk.
    fn prefetch(&self, keys: &[&[u8]]);

    /// An atomic view.
    ///
    /// # Errors
    /// [`EngineError`].
    fn view(&self) -> Result<Box<dyn View + '_>, EngineError>;

    /// Writes a shard's batch at once. Durable only after [`Engine::flush`]; a crash before it keeps a prefix of
    /// the batches, each whole, so that the progress found afterwards always fits the rows found beside it.
    ///
    /// # Errors
    /// [`EngineError`].
    fn apply(&self, shard: ShardId, batch: Batch) -> Result<(), EngineError>;

    /// How many wipes were begun since the engine was opened.
    fn wipes(&self) -> u64;

    /// From now on [`Engine::is_untouched`] speaks of this key. There is one at a time.
    fn look_at(&self, key: &Bytes);

    /// Whether nothing has written or removed the key since [`Engine::look_at`]. That a key is absent twice does not
    /// say so: it may have come and gone in between.
    fn is_untouched(&self, key: &Bytes) -> bool;

    /// Puts a row in the place of one that is damaged or wrong, if the key [is untouched](Engine::is_untouched) and the
    /// state has come far enough. Like every batch it is durable only after [`Engine::flush`]: what a crash takes is found again.
    ///
    /// # Errors
    /// [`EngineError`].
    fn mend(&self, shard: ShardId, repair: &RowRepair) -> Result<RepairOutcome, EngineError>;

    /// Flips a bit of what is stored under a key, for tests; false if there is nothing.
    ///
    /// # Errors
    /// [`EngineError`].
    #[cfg(feature = "testing")]
    fn harm(&self, key: &[u8]) -> Result<bool, EngineError>;

    /// Removes the shard's rows in `range`, its sessions and its progress, and leaves `progress` in their place.
    ///
    /// It does not decode what it removes, so corrupt rows can be wiped. `progress` is written first, and a wipe that a
    /// crash interrupted is finished when the engine opens again. The default engine reads none of the rows.
    ///
    /// # Errors
    /// [`EngineError`].
    fn wipe(&self, shard: ShardId, range: &KeyRange, progress: Progress)
    -> Result<(), EngineError>;

    /// Finds live rows in a part of the shard's expiry index, with bounded work. The rows stay:
    /// only a record removes a key.
    ///
    /// A row that is overwritten or removed leaves a stale entry in the index, so that no write has
    /// to read first. This call removes the stale entries that it meets.
    ///
    /// # Errors
    /// [`EngineError`].
    fn search_expiry_index(
        &self,
        shard: ShardId,
        search: &ExpirySearch,
    ) -> Result<ExpirySearchResult, EngineError>;

    /// [`Engine::search_expiry_index`] for the oldest `keys_max` rows that expire at `until` or earlier.
    ///
    /// # Errors
    /// [`EngineError`].
    fn due(
        &self,
        shard: ShardId,
        until: LogTime,
        keys_max: usize,
    ) -> Result<ExpiredKeys, EngineError> {
        let search = ExpirySearch {
            span: ExpiryPosition::default()..ExpiryPosition::first_at(until.plus_ms(1)),
            newest_first: false,
            keys_max,
        };
        let found = self.search_expiry_index(shard, &search)?;
        Ok(ExpiredKeys {
            as_of: found.as_of,
            keys: found.keys,
            next: found.rest.map(|rest| rest.start.expires).or(found.next),
        })
    }

    /// Makes everything applied before the call durable.
    ///
    /// # Errors
    /// [`EngineError`]. After [`EngineError::Full`] the applied batches remain readable in memory.
    fn flush(&self) -> Result<(), EngineError>;

    /// Returns the engine's use of the disk, without reading from it.
    fn disk_usage(&self) -> DiskUsage {
        DiskUsage::default()
    }

    /// Rewrites the state without deleted and overwritten rows, while reads and writes go on.
    ///
    /// Calls `report` after each step and stops early if it breaks; finished steps are kept.
    ///
    /// # Errors
    /// [`EngineError`].
    fn compact(
        &self,
        _report: &mut dyn FnMut(CompactionProgress) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        Ok(())
    }
}

/// A shared engine.
pub type SharedEngine = Arc<dyn Engine>;
