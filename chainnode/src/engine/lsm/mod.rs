//! The default store: a log-structured merge tree without a journal (`docs/internals/storage.md`).
//!
//! The node's log is the only journal. There is one write path: commits collect in the memtable
//! ([`super::memtable`]), a flush writes them as a sorted run of tables, and a new manifest makes
//! that run part of the state.

mod checkpoint;
mod compaction;
mod cursor;
mod error;
mod flush;
mod keys;
mod manifest;
mod sample;
mod snapshot;
mod sstable;
mod state;
#[cfg(test)]
mod tests;
mod version;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::packed_rows::PackedRows;
use catena_table::Packed;
use smallvec::SmallVec;

pub(super) use self::checkpoint::Checkpoint;
use self::compaction::{CompactionThread, policy};
use self::error::Error;
use self::flush::{Entry, RunWriter, entries_of};
use self::snapshot::LsmSnapshot;
use self::sstable::TableOptions;
use self::state::Storage;
use self::version::Version;
use super::row_sample::RowSample;
use super::store::{ChangeList, Ingest, Reads, Space, Span, Store};
use super::{CompactionProgress, DiskUsage, EngineError, EngineOptions, EngineStats};

/// The engine's name in configs, which every release accepts.
const NAME: &str = "fjall";
/// The repetitions of a flush that finds no free file descriptor, and the pause before each.
const DESCRIPTOR_RETRIES_MAX: u32 = 20;
const DESCRIPTOR_PAUSE: std::time::Duration = std::time::Duration::from_millis(250);

/// The first byte of a row's table key.
pub(super) const ROWS_PREFIX: u8 = keys::prefix(Space::Rows);
/// The bytes of rows for which the durable sample holds one key, on average.
pub(super) const SAMPLE_UNIT_BYTES: u64 = sample::UNIT_BYTES;

/// Returns the approximate size of an encoded row without compression, with its table key.
pub(super) const fn row_bytes(key: &[u8], encoded_bytes: usize) -> u64 {
    sstable::entry_bytes(key, encoded_bytes) + 1
}

/// Receives the entries of [`LsmStore::import`].
pub(super) type Import<'a> = dyn FnMut(Space, &[u8], &[u8]) -> Result<(), EngineError> + 'a;

/// The LSM store, with its compaction thread.
pub(super) struct LsmStore {
    storage: Arc<Storage>,
    compaction: CompactionThread,
    sample: RowSample,
}

impl LsmStore {
    /// Creates an empty store in `dir`, which must not hold one.
    ///
    /// # Errors
    /// [`EngineError`].
    pub(super) fn create(dir: &Path, options: EngineOptions) -> Result<(), EngineError> {
        Storage::create(dir, options).map_err(|why| why.during("open"))
    }

    /// Opens the store in `dir`, even on a full disk. Creates nothing.
    ///
    /// # Errors
    /// [`EngineError`].
    pub(super) fn open(dir: &Path, options: EngineOptions) -> Result<Self, EngineError> {
        let storage = Arc::new(Storage::open(dir, options).map_err(|why| why.during("open"))?);
        let compaction = CompactionThread::start(Arc::clone(&storage));
        let compaction = compaction.map_err(|why| Error::Disk(why).during("open"))?;
        let sample = RowSample::default();
        sample.extend(
            Span::ALL,
            storage.sampled_rows(keys::span(Space::Rows, Span::ALL)),
        );
        Ok(Self {
            storage,
            compaction,
            sample,
        })
    }

    /// Fills a new store, durably and in one pass, with the entries that `read` produces: those
    /// of [`Space::Meta`] and then those of [`Space::Rows`], each in key order.
    ///
    /// # Errors
    /// [`EngineError`], including those of `read`.
    pub(super) fn import(
        &self,
        read: impl FnOnce(&mut Import<'_>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let failed = |why: Error| why.during(super::MIGRATION);
        let write_run = |run: &mut RunWriter<'_>| {
            let mut write = |chunk: ChangeList, is_last| {
                let options = self.storage.table_options();
                run.write(options, chunk.iter().map(Into::into), is_last)
                    .map_err(failed)
            };
            let (mut chunk, mut chunk_bytes) = (ChangeList::default(), 0);
            read(&mut |space, key, value| {
                let bytes = sstable::entry_bytes(key, value.len()) + 1;
                if chunk_bytes + bytes > self.storage.table_bytes {
                    write(std::mem::take(&mut chunk), false)?;
                    chunk_bytes = 0;
                }
                chunk.raw(space, key, Some(value));
                chunk_bytes += bytes;
                Ok(())
            })?;
            write(chunk, true)
        };
        let imported = self.storage.add_run(write_run, failed);
        self.sample.extend(
            Span::ALL,
            self.storage
                .sampled_rows(keys::span(Space::Rows, Span::ALL)),
        );
        imported
    }
}

fn table_key(space: Space, key: &[u8]) -> SmallVec<u8, 128> {
    let mut table_key = SmallVec::from([keys::prefix(space)]);
    table_key.extend_from_slice_copy(key);
    table_key
}

fn read_tables(version: &Version, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
    let found = version.get(&table_key(space, key));
    found.map_err(|why| why.reading(space, key))
}

impl Store for LsmStore {
    type Snapshot<'a> = LsmSnapshot<'a>;

    fn name(&self) -> &'static str {
        NAME
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let state = self.storage.state.read();
        if let Some(newest) = state.memtable.space(space).get(key) {
            return Ok(newest.copied());
        }
        let version = Arc::clone(&state.version);
        drop(state);
        read_tables(&version, space, key)
    }

    fn get_buffered(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        let state = self.storage.state.read();
        match state.memtable.space(space).get(key) {
            Some(newest) => Some(newest.copied()),
            // A new key thus needs no thread of the read pool.
            None => state
                .version
                .excludes(&table_key(space, key))
                .then_some(None),
        }
    }

    fn snapshot(&self) -> LsmSnapshot<'_> {
        LsmSnapshot {
            storage: &self.storage,
            state: self.storage.state.read().clone(),
        }
    }

    fn commit(&self, changes: ChangeList) -> Result<(), EngineError> {
        self.sample.observe(&changes);
        let is_buffer_full = self.storage.commit(changes);
        match is_buffer_full.then(|| self.flush()) {
            // The commit stays in memory. The caller learns of the full disk at its next flush.
            None | Some(Err(EngineError::Full { .. })) => Ok(()),
            Some(flushed) => flushed,
        }
    }

    /// Flushes, so that earlier commits are durable before the removal is, and then hides the
    /// ranges without reading them.
    fn remove_ranges(&self, ranges: &[(Space, Span<'_>)]) -> Result<(), EngineError> {
        let snapshot = self.snapshot();
        let has_entries = |(space, span): &(Space, Span<'_>)| snapshot.may_have(*space, *span);
        // A new replica starts with a wipe, which should not cost a flush.
        if !ranges.iter().any(has_entries) {
            return Ok(());
        }
        let is_buffer_empty = snapshot.state.memtable.bytes() == 0;
        drop(snapshot);
        if !is_buffer_empty {
            self.flush()?;
        }
        let rows = ranges.iter().filter(|(space, _)| *space == Space::Rows);
        rows.for_each(|(_, span)| self.sample.remove(*span));
        let ranges = ranges.iter().map(|(space, span)| keys::span(*space, *span));
        let ranges: Vec<_> = ranges.filter(|keys| !keys.is_empty()).collect();
        self.storage.remove_ranges(&ranges);
        self.compaction.wake();
        Ok(())
    }

    fn link_tables(&self, ranges: &[(Space, Span<'_>)], dir: &Path) -> Result<bool, EngineError> {
        self.flush()?;
        checkpoint::create(&self.storage, ranges, dir)
            .map_err(|why| why.during("keep old rows"))?;
        Ok(true)
    }

    fn as_ingest(&self) -> Option<&dyn Ingest> {
        Some(self)
    }

    fn flush(&self) -> Result<(), EngineError> {
        let compactor = &self.compaction.compactor;
        compactor.limit_runs();
        let flush = || compactor.check().and_then(|()| self.storage.flush());
        let mut flushed = flush();
        // A brief shortage must not make the node refuse writes, as a failed flush does.
        for _ in 0..DESCRIPTOR_RETRIES_MAX {
            if matches!(flushed, Err(error::Error::NoDescriptor)) {
                #[allow(
                    clippy::disallowed_methods,
                    reason = "runtime: on the engine's own thread"
                )]
                std::thread::sleep(DESCRIPTOR_PAUSE);
                flushed = flush();
            }
        }
        self.compaction.wake();
        flushed.map_err(|why| why.during("flush"))
    }

    fn row_sample(&self) -> Option<&RowSample> {
        Some(&self.sample)
    }

    fn borrowed_bytes(&self) -> u64 {
        self.storage.residency.borrowed_bytes()
    }

    fn disk_usage(&self) -> DiskUsage {
        let state = self.storage.state.read();
        let (disk_bytes, buffered_bytes) = (state.version.bytes(), state.memtable.bytes() as u64);
        let compaction_bytes = policy::headroom_bytes(disk_bytes, self.storage.table_bytes);
        // The live data is taken to compress as well as the garbage.
        let live_share = state.live_bytes as f64 / state.version.plain_bytes().max(1) as f64;
        // Compression usually saves at least half. Counting that as garbage lets a full disk lend
        // its reserve for the rewrite.
        let compressed_bytes = disk_bytes - state.version.deferred_bytes() / 2;
        DiskUsage {
            disk_bytes,
            live_bytes: (live_share.min(1.0) * compressed_bytes as f64) as u64,
            headroom_bytes: compaction_bytes + buffered_bytes,
        }
    }

    fn stats(&self) -> EngineStats {
        let compaction = *self.compaction.compactor.stats.lock();
        let state = self.storage.state.read();
        EngineStats {
            memtable_bytes: state.memtable.bytes() as u64,
            sorted_runs: state.version.runs.len() as u64,
            legacy_bytes: state.version.legacy_bytes(),
            compression_backlog_bytes: state.version.deferred_bytes(),
            flushes: state.flushes,
            flush_cpu_time: self.storage.flush_cpu.total(),
            compaction_cpu_time: self.compaction.compactor.cpu.total(),
            is_in_compaction_step: self.compaction.compactor.is_in_step(),
            ..compaction
        }
    }

    fn corruption(&self) -> Option<EngineError> {
        self.storage.version().fragments().find_map(|part| {
            let why = part.table.fault()?;
            let row = part.keys.start.strip_prefix(&[ROWS_PREFIX]);
            Some(error::corrupt_files(&why, row.map(Bytes::copy_from_slice)))
        })
    }

    fn compact(
        &self,
        report: &mut dyn FnMut(CompactionProgress) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let compacted = self.compaction.compactor.compact_all(report);
        compacted.map_err(|why| why.during("compact"))
    }
}

impl Ingest for LsmStore {
    fn ingest(
        &self,
        span: Span<'_>,
        chunks: &[PackedRows],
        meta: ChangeList,
    ) -> Result<(), EngineError> {
        let compactor = &self.compaction.compactor;
        compactor.limit_runs();
        let written = compactor
            .check()
            .and_then(|()| self.flush_with(span, chunks, meta));
        written.map_err(|why| why.during("write transferred rows"))?;
        let keys = keys::span(Space::Rows, span);
        self.sample.extend(span, self.storage.sampled_rows(keys));
        self.compaction.wake();
        Ok(())
    }
}

/// Ingestion: a flush that also writes packed rows, which have never been in the memtable.
impl LsmStore {
    fn flush_with(
        &self,
        span: Span<'_>,
        chunks: &[PackedRows],
        meta: ChangeList,
    ) -> Result<(), Error> {
        let storage = &self.storage;
        // Readers must not see `meta` before the rows, so it goes into a copy.
        let mut memtable = storage.state.read().memtable.clone();
        storage.measure_write_rate(&memtable);
        memtable.add(meta);
        let block_bytes: usize = chunks.iter().map(|chunk| chunk.block.len()).sum();
        if storage.disk_size().free_bytes < (memtable.bytes() + block_bytes) as u64 {
            return Err(Error::Full);
        }
        let options = TableOptions {
            // Values that the source had not compressed yet must not delay the copy.
            defers_compression: !storage.is_short_of_space(),
            ..storage.table_options()
        };
        let write = |run: &mut RunWriter<'_>| {
            let blocks = chunks
                .iter()
                .map(|chunk| Packed::parse(&chunk.block, &storage.dir.compression));
            let blocks = blocks.collect::<Result<Vec<_>, _>>()?;
            let rows = blocks
                .iter()
                .flat_map(Packed::iter)
                .map(|(key, value)| Entry {
                    space: Space::Rows,
                    key,
                    value: Some(value),
                });
            let before = Span {
                start: &[],
                end: Some(span.start),
            };
            let after = span.end.map(|start| Span { start, end: None });
            let entries = entries_of(&memtable, Space::Meta, Span::ALL)
                .chain(entries_of(&memtable, Space::Rows, before))
                .chain(rows)
                .chain(
                    after
                        .into_iter()
                        .flat_map(|after| entries_of(&memtable, Space::Rows, after)),
                );
            run.has_new_keys = true;
            run.write(options, entries, true)
        };
        storage.add_run(write, |why| why)
    }
}
