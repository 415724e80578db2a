//! Storage engines: the applied state of a node's replicas.
//!
//! All replicas share one ordered key space for rows, and each shard has a little metadata. An
//! engine is a cache of the log: it is written lazily, each batch together with its applied
//! position, and the log replays whatever a crash loses. It makes no protocol decisions.
//!
//! The three engines differ only in how they store two ordered spaces of bytes (`store`). The
//! encoding and all rules of [`Engine`] are implemented once, in `store_engine`. See
//! `docs/internals/storage.md`.

mod blocking;
pub(crate) mod chunk;
mod cpu_time;
mod error;
pub(crate) mod index_gc;
mod lsm;
mod memory;
mod memtable;
mod meta;
mod migrate;
mod mutant;
pub mod open;
pub(crate) mod packed;
mod prefetch;
mod prefix_sample;
pub(crate) mod range_set;
mod row_cache;
mod row_sample;
mod rows;
mod sled;
mod store;
mod store_engine;
mod types;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::access::SessionOwner;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq, SessionId, ShardId};
use catena_proto::load::SizeProfile;
use catena_proto::merge::MergeRecord;
use catena_proto::packed_rows::PackedRows;
use catena_proto::salvage::Salvage;
use catena_proto::transaction::{LogPosition, OpenRecord};

#[cfg(feature = "testing")]
pub use self::blocking::hold::hold_reads;
pub(crate) use self::cpu_time::CpuTime;
pub use self::error::EngineError;
use self::error::MIGRATION;
#[cfg(any(test, feature = "testing"))]
pub use self::migrate::test_tables::use_legacy_tables;
pub use self::open::{EngineKind, EngineOptions};
pub(crate) use self::prefix_sample::PrefixSizes;
pub use self::rows::{digest, row_digest};
pub(crate) use self::store_engine::read_checkpoint;
pub use self::types::EngineStats;
pub use self::types::{
    Batch, CompactionProgress, DiskUsage, ExpiredKeys, Page, PageStep, Progress, RepairOutcome,
    RowChange, RowDigests, RowRepair, SessionRowChange, SlotRow, StoredRow, StoredSession,
    TransferProgress,
};
pub use crate::replica::{ExpiryPosition, ExpirySearch, ExpirySearchResult, PageLimit};

/// A snapshot of the whole engine. It is cheap to take and never blocks writers.
///
/// While a view is held, the engine cannot drop overwritten data.
pub trait View: Send {
    /// Returns a key's row.
    ///
    /// # Errors
    /// [`EngineError`].
    fn get(&self, key: &[u8]) -> Result<Option<StoredRow>, EngineError>;

    /// Returns one page of `range` in key order, descending if `reverse`. Includes rows whose
    /// deadline has passed.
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
        tombstones_max: usize,
    ) -> Result<PageStep, EngineError>;

    /// Like [`View::page_step`], but may leave the values empty.
    ///
    /// # Errors
    /// [`EngineError`].
    fn key_step(
        &self,
        range: &KeyRange,
        limit: PageLimit,
        reverse: bool,
        tombstones_max: usize,
    ) -> Result<PageStep, EngineError>;

    /// Returns the first rows of `range` in their stored form, and whether more follow. Returns `None`
    /// if there is no row, or no such form.
    ///
    /// # Errors
    /// [`EngineError`].
    fn pack(
        &self,
        range: &KeyRange,
        plain_bytes_max: u64,
    ) -> Result<Option<(PackedRows, bool)>, EngineError>;

    /// Like [`View::page`], but goes on past corruption and damaged ranges, and returns where keys
    /// may be missing. Its work is bounded, so it may end before its first row.
    ///
    /// # Errors
    /// [`EngineError`].
    fn salvage(&self, range: &KeyRange, limit: PageLimit) -> Result<Salvage, EngineError>;

    /// Returns the digests of one page of `range` in key order, including rows that fail their
    /// checksum.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] if the engine's files are unreadable there, so that even the keys
    /// are unknown.
    fn prints(&self, range: &KeyRange, limit: PageLimit) -> Result<RowDigests, EngineError>;

    /// Returns the shard's progress, or the default if the shard was never written.
    ///
    /// # Errors
    /// [`EngineError`].
    fn progress(&self, shard: ShardId) -> Result<Progress, EngineError>;

    /// Returns the shard's sessions, ordered by id.
    ///
    /// # Errors
    /// [`EngineError`].
    fn sessions(&self, shard: ShardId) -> Result<Vec<StoredSession>, EngineError>;

    /// Returns the owners of the shard's sessions that have one.
    ///
    /// # Errors
    /// [`EngineError`].
    fn session_owners(
        &self,
        shard: ShardId,
    ) -> Result<BTreeMap<SessionId, SessionOwner>, EngineError>;

    /// Returns the open records of the shard's transactions, in order.
    ///
    /// # Errors
    /// [`EngineError`].
    fn transactions(&self, shard: ShardId) -> Result<Vec<OpenRecord>, EngineError>;

    /// Returns the positions that [`SessionRowChange::Dependency`] has kept, ordered by shard.
    ///
    /// # Errors
    /// [`EngineError`].
    fn dependencies(&self, shard: ShardId) -> Result<Vec<LogPosition>, EngineError>;
}

/// A storage engine. Writes are serialized, and reads run concurrently with them.
///
/// Calls may wait for the disk, so async tasks must not make them. The exceptions are `name`,
/// `get_cached`, `get_cached_with`, `prefetch`, `wipes`, `is_untouched`, `is_handing_over`,
/// `can_ingest`, `estimate_size`, `disk_usage`, `stats`, `corruption` and
/// `damaged_ranges`.
pub trait Engine: Send + Sync {
    /// Returns the name used in settings and errors.
    fn name(&self) -> &'static str;

    /// Returns a key's row, at least as new as every [`Engine::apply`] that has returned. This is
    /// the fast path for point reads.
    ///
    /// # Errors
    /// [`EngineError`].
    fn get(&self, key: &[u8]) -> Result<Option<StoredRow>, EngineError>;

    /// Like [`Engine::get`], but reads from memory only, so async tasks may call it. Returns `None`
    /// if the read needs the disk or the row is corrupt, and `Some(None)` if the key is known to be
    /// absent.
    fn get_cached(&self, key: &[u8]) -> Option<Option<StoredRow>>;

    /// Like [`Engine::get_cached`], but has `copy` copy a value out of the row cache.
    fn get_cached_with(
        &self,
        key: &[u8],
        copy: &mut dyn FnMut(&[u8]) -> Bytes,
    ) -> Option<Option<StoredRow>>;

    /// Loads the row cache's entries for `keys` into the CPU cache, ahead of reading them. Never
    /// waits for the disk.
    fn prefetch(&self, keys: &[&[u8]]);

    /// Returns keys whose cached rows have been read lately, of up to about `bytes_max` together.
    fn hot_keys(&self, bytes_max: usize) -> Vec<Bytes>;

    /// Takes a snapshot.
    ///
    /// # Errors
    /// [`EngineError`].
    fn view(&self) -> Result<Box<dyn View + '_>, EngineError>;

    /// Writes a shard's batch atomically.
    ///
    /// The batch is durable only after [`Engine::flush`]. An earlier crash keeps a prefix of the
    /// batches, each complete, so the recovered progress always matches the recovered rows.
    ///
    /// # Errors
    /// [`EngineError`].
    fn apply(&self, shard: ShardId, batch: Batch) -> Result<(), EngineError>;

    /// Returns true if [`Engine::ingest`] stores rows as they are, and so is faster than a batch.
    fn can_ingest(&self) -> bool;

    /// Like [`Engine::apply`], for verified packed rows in key order.
    ///
    /// # Errors
    /// [`EngineError`]. After [`EngineError::Full`], nothing has changed.
    fn ingest(
        &self,
        shard: ShardId,
        chunks: &[PackedRows],
        progress: &Progress,
    ) -> Result<(), EngineError>;

    /// Applies the `parent`'s batch that ends with a split record, and in the same atomic write
    /// starts `child` with the resulting progress and a copy of the parent's sessions, in place of
    /// any that the child had. `range` holds the keys that the child takes.
    ///
    /// The cost does not depend on the number of rows: both shards use the same rows, and their
    /// expiry entries are handed over later, by searches and [`Engine::continue_handover`]. From
    /// now on the child's searches find the keys of `range`, and the parent's do not. The split is
    /// durable only after [`Engine::flush`].
    ///
    /// # Errors
    /// [`EngineError`].
    fn split(
        &self,
        parent: ShardId,
        batch: Batch,
        child: ShardId,
        range: &KeyRange,
    ) -> Result<(), EngineError>;

    /// Takes one bounded step of applying a merge record to `left`, which starts at `left_start`
    /// and whose `progress` is then the given one. Returns true after the last step.
    ///
    /// That step is atomic: it moves the right shard's deadlines to the new clock, and ends the
    /// sessions of both shards and the progress of the right one, whose expiry entries are handed
    /// over as after a split. It is the only step, unless [`Engine::is_handing_over`] is true of the
    /// right shard. No other call may write either shard in between.
    ///
    /// # Errors
    /// [`EngineError`].
    fn merge(
        &self,
        left: ShardId,
        left_start: &Bytes,
        progress: &Progress,
        merge: &MergeRecord,
    ) -> Result<bool, EngineError>;

    /// Moves a bounded number of the expiry entries that a split has left to hand over to or from
    /// `shard`. Returns true if some remain.
    ///
    /// # Errors
    /// [`EngineError`].
    fn continue_handover(&self, shard: ShardId) -> Result<bool, EngineError>;

    /// Returns true if [`Engine::continue_handover`] has work to do for `shard`.
    fn is_handing_over(&self, shard: ShardId) -> bool;

    /// Returns the number of wipes begun since the engine was opened. A split that moves a damaged
    /// range counts as one, because it also voids the repairs that are under way.
    fn wipes(&self) -> u64;

    /// Starts tracking writes to `key` for [`Engine::is_untouched`]. Only one key is tracked at a
    /// time.
    fn look_at(&self, key: &Bytes);

    /// Returns true if the key has not been written or removed since [`Engine::look_at`]. Comparing
    /// two reads cannot show this, since a key may be created and deleted in between.
    fn is_untouched(&self, key: &Bytes) -> bool;

    /// Replaces a corrupt or divergent row, if the key [is untouched](Engine::is_untouched) and the
    /// state has reached the repair's position.
    ///
    /// The repair is durable only after [`Engine::flush`]. If a crash loses it, the scrub finds the
    /// row again.
    ///
    /// # Errors
    /// [`EngineError`].
    fn mend(&self, shard: ShardId, repair: &RowRepair) -> Result<RepairOutcome, EngineError>;

    /// Returns the damaged ranges within `range`, in key order. A key in one that has no row is
    /// unknown instead of absent, until it is written or deleted.
    fn damaged_ranges(&self, range: &KeyRange) -> Vec<KeyRange>;

    /// Marks ranges as damaged. Like a batch, this survives a crash if any later one does.
    ///
    /// # Errors
    /// [`EngineError`].
    fn mark_damaged(&self, ranges: &[KeyRange]) -> Result<(), EngineError>;

    /// Takes the unknown keys of damaged ranges from the rows that a peer had at `as_of`, and ends
    /// the damage that the peer does not share. `wipes` is as in [`RowRepair`]. A key with a later
    /// append stays damaged, and the outcome is then [`RepairOutcome::Overtaken`].
    ///
    /// # Errors
    /// [`EngineError`].
    fn repair_range(
        &self,
        shard: ShardId,
        from: &Salvage,
        as_of: Seq,
        wipes: u64,
    ) -> Result<RepairOutcome, EngineError>;

    /// Corrupts a row by flipping a bit, for tests. Returns false if the key is absent.
    ///
    /// # Errors
    /// [`EngineError`].
    #[cfg(feature = "testing")]
    fn harm(&self, key: &[u8]) -> Result<bool, EngineError>;

    /// Creates a *checkpoint* in the new directory `dir`: a durable copy of the rows of `range`,
    /// which no later write or wipe changes. Returns false, and creates nothing, if there is no row.
    /// The default engine only links its tables.
    ///
    /// # Errors
    /// [`EngineError`]. The caller must then remove the directory.
    fn checkpoint(&self, range: &KeyRange, dir: &Path) -> Result<bool, EngineError>;

    /// Removes the shard's rows in `range` and its sessions, and replaces its progress with
    /// `progress`.
    ///
    /// Removed data is not decoded, so corrupt rows can be wiped. `progress` is written first, and
    /// a wipe that a crash interrupted is finished when the engine opens again. The default engine
    /// reads none of the rows. A handover to or from the shard is finished first.
    ///
    /// # Errors
    /// [`EngineError`].
    fn wipe(&self, shard: ShardId, range: &KeyRange, progress: Progress)
    -> Result<(), EngineError>;

    /// Finds live rows in a part of the shard's expiry index, with bounded work. The rows stay:
    /// only a record removes a key.
    ///
    /// A row that is overwritten or removed leaves a stale entry in the index, so that no write has
    /// to read first. This call removes the stale entries that it meets. After a split, the part of
    /// the span that has not been handed over to the shard yet counts as not searched.
    ///
    /// # Errors
    /// [`EngineError`].
    fn search_expiry_index(
        &self,
        shard: ShardId,
        search: &ExpirySearch,
    ) -> Result<ExpirySearchResult, EngineError>;

    /// Runs [`Engine::search_expiry_index`] for the oldest `keys_max` rows that expire at `until`
    /// or earlier.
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

    /// Estimates the size of the rows in `range` from a sample in memory, with bounded work. The
    /// standard error is 25 % at 4 MiB, 10 % at 25 MiB, and at most 3 % from 256 MiB.
    fn estimate_size(&self, range: &KeyRange) -> SizeProfile;

    /// Like [`Engine::estimate_size`], but reads the first rows of a small range, up to `limit`.
    ///
    /// # Errors
    /// [`EngineError`].
    fn measure_size(&self, range: &KeyRange, limit: PageLimit) -> Result<SizeProfile, EngineError>;

    /// Returns the finer estimates that quotas need.
    fn prefix_sizes(&self) -> Option<&dyn PrefixSizes>;

    /// Returns the engine's use of the disk, without reading from it.
    fn disk_usage(&self) -> DiskUsage;

    /// Returns the engine's statistics, without reading from the disk.
    fn stats(&self) -> EngineStats;

    /// Returns [`EngineError::Damaged`] if background work has found a file of the state lost or
    /// corrupt. Reads may still succeed, but the state will not survive a restart or a compaction.
    /// Never waits for the disk.
    fn corruption(&self) -> Option<EngineError>;

    /// Rewrites the state without deleted and overwritten rows, concurrently with reads and writes.
    ///
    /// Calls `report` after each step and stops early if it breaks; finished steps are kept.
    ///
    /// # Errors
    /// [`EngineError`].
    fn compact(
        &self,
        report: &mut dyn FnMut(CompactionProgress) -> ControlFlow<()>,
    ) -> Result<(), EngineError>;
}

/// A shared engine.
pub type SharedEngine = Arc<dyn Engine>;
