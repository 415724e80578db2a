//! The state that the writer, readers and compaction share, and each change to it.
//!
//! Lock order: the compaction's `schedule`, `sample`, `manifest`, `state`. Only `state` is taken by
//! readers, and it is never held during I/O.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: locks the engine's directory and reads the size of its file system"
)]

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use std::{fs, io};

use bytes::Bytes;
use catena_proto::config::key_after;
use catena_table::{Part, Value};
use parking_lot::{Mutex, RwLock};

use super::compaction::deferral::Deferral;
use super::compaction::policy;
use super::compaction::policy::DiskSize;
use super::cursor::Merge;
use super::error::Error;
use super::flush::{Entry, RunWriter, entries_of};
use super::keys;
use super::keys::KeySpan;
use super::manifest::{LostTables, Manifest};
use super::sample::ByteSample;
use super::snapshot::Gaps;
use super::sstable::{TableDir, TableOptions, entry_bytes};
use super::version::{Fragment, Version};
use crate::engine::memtable::Memtable;
use crate::engine::store::{ChangeList, Space, Span};
use crate::engine::{CpuTime, EngineOptions};

/// A flush syncs its table after this many bytes, so that an fsync of the log never waits for much.
const FLUSH_UNSYNCED_BYTES_MAX: u64 = 512 << 10;
/// The live entries that are read to learn how well they compress.
const MEASURED_ENTRIES: u64 = 64;
/// Attempts to check a gap against the commits since its snapshot, before the gap is dropped.
const GAP_ATTEMPTS_MAX: usize = 3;

/// The contents of the store between two commits. A snapshot is a clone of it.
#[derive(Clone, Default)]
pub(super) struct State {
    /// Commits that are not in tables yet.
    pub(super) memtable: Memtable,
    pub(super) version: Arc<Version>,
    pub(super) gaps: Arc<Gaps>,
    /// Counts of commits, flushes and range removals since the store was opened.
    commits: u64,
    pub(super) flushes: u64,
    pub(super) removals: u64,
    /// See [`ByteSample::live_bytes`] and [`ByteSample::dead_bytes`].
    pub(super) live_bytes: u64,
    pub(super) dead_bytes: u64,
}

/// An open store, without its compaction thread.
pub(super) struct Storage {
    pub(super) state: RwLock<State>,
    /// The manifest. Its lock is held throughout every change of the version.
    manifest: Mutex<Manifest>,
    sample: Mutex<ByteSample>,
    pub(super) dir: TableDir,
    pub(super) residency: Residency,
    pub(super) deferral: Deferral,
    pub(super) flush_cpu: CpuTime,
    /// Size of the memtable at which it is flushed.
    pub(super) buffer_bytes: u64,
    /// Target size of a table, in bytes.
    pub(super) table_bytes: u64,
    /// Entries that walks have read, tombstones included.
    pub(super) entries_visited: AtomicU64,
    /// The runs beyond the first that walks over rows have met since compaction last looked.
    pub(super) extra_seeks: AtomicU64,
    /// The directory lock, which keeps other users out of the directory.
    _lock: DirLock,
}

struct DirLock(File);

impl Drop for DirLock {
    /// Unlocks explicitly. Closing the file would not release the lock while a child process that
    /// is being spawned has a copy of the descriptor.
    fn drop(&mut self) {
        drop(self.0.unlock());
    }
}

impl Storage {
    pub(super) fn create(path: &Path, options: EngineOptions) -> Result<(), Error> {
        fs::create_dir_all(path)?;
        Manifest::create(&TableDir::new(path, options))
    }

    pub(super) fn open(path: &Path, options: EngineOptions) -> Result<Self, Error> {
        Self::open_with(path, options, LostTables::Fail)
    }

    pub(super) fn open_with(
        path: &Path,
        options: EngineOptions,
        lost: LostTables,
    ) -> Result<Self, Error> {
        let lock = File::open(path)?;
        lock.try_lock().map_err(|why| match why {
            TryLockError::WouldBlock => {
                Error::Disk(io::Error::other(format!("{} is in use", path.display())))
            }
            TryLockError::Error(why) => Error::Disk(why),
        })?;
        let dir = TableDir::new(path, options);
        let manifest = Manifest::open(&dir, lost)?;
        let residency = Residency::new(options);
        let sample = ByteSample::load(manifest.version())?;
        residency.set_sample_bytes(sample.memory_bytes());
        residency.update(&Version::default(), manifest.version(), &dir);
        let state = State {
            version: Arc::clone(manifest.version()),
            live_bytes: sample.live_bytes(),
            ..State::default()
        };
        Ok(Self {
            state: RwLock::new(state),
            manifest: Mutex::new(manifest),
            sample: Mutex::new(sample),
            dir,
            residency,
            deferral: Deferral::default(),
            flush_cpu: CpuTime::default(),
            buffer_bytes: options.write_buffer_bytes,
            table_bytes: policy::table_bytes(options.write_buffer_bytes, disk_size(path)),
            entries_visited: AtomicU64::new(0),
            extra_seeks: AtomicU64::new(0),
            _lock: DirLock(lock),
        })
    }

    pub(super) fn version(&self) -> Arc<Version> {
        Arc::clone(&self.state.read().version)
    }

    /// Checks the files of at most `count` tables, from the fragment at position `first` on. Returns
    /// the position for the next call. A table remembers its fault.
    pub(super) fn check_tables(&self, first: usize, count: usize) -> usize {
        for at in first..first + count {
            // This thread may wait long for a core. If it held the version meanwhile, a compaction
            // on another thread could free none of the tables that it replaces.
            let table = |part: &Fragment| Arc::clone(&part.table);
            let Some(table) = self.state.read().version.fragments().nth(at).map(table) else {
                return 0;
            };
            // Any other error, such as a lack of descriptors, does not show that the table is
            // corrupt.
            drop(table.check(None));
        }
        first + count
    }

    /// See [`ByteSample::rows`]. Waits for a flush that is in progress.
    pub(super) fn sampled_rows(&self, keys: KeySpan) -> Vec<(Bytes, u64)> {
        self.sample.lock().rows(keys)
    }

    /// Estimates the size of the live entries as they are stored, by reading some of them. Waits for a
    /// flush that is in progress.
    pub(super) fn measure_stored_live_bytes(&self) -> u64 {
        let (keys, live_bytes, version) = {
            let sample = self.sample.lock();
            (
                sample.spread(MEASURED_ENTRIES),
                sample.live_bytes(),
                self.version(),
            )
        };
        let ratio = |key: &Bytes| {
            let only = key.clone()..key_after(key);
            let mut entries = Merge::new(&version.runs, &only, false);
            let value = entries.advance().ok()??.value()?;
            Some(
                entry_bytes(key, value.stored_bytes()) as f64
                    / entry_bytes(key, value.plain_bytes()) as f64,
            )
        };
        let sum: f64 = keys.iter().map(|key| ratio(key).unwrap_or(1.0)).sum();
        (live_bytes as f64 * sum / keys.len().max(1) as f64) as u64
    }

    /// Keeps the present dictionaries out of new tables, if the disk has room for values that then
    /// compress worse. Waits for a flush that is in progress. No compaction step may be running.
    pub(super) fn retire_dictionaries(&self) {
        let _no_flush = self.sample.lock();
        if self.disk_size().free_bytes >= 2 * self.version().bytes() {
            self.dir.compression.retire_dictionaries();
        }
    }

    pub(super) fn disk_size(&self) -> DiskSize {
        disk_size(self.dir.path())
    }

    /// Adds a commit to the memtable, and returns true if the memtable is full.
    pub(super) fn commit(&self, changes: ChangeList) -> bool {
        let (mut memtable, gaps) = {
            let state = self.state.read();
            (state.memtable.clone(), Arc::clone(&state.gaps))
        };
        let gaps = gaps.after(&changes).map_or(gaps, Arc::new);
        if memtable.bytes() == 0 {
            self.deferral.on_first_commit(Instant::now());
        }
        memtable.add(changes);
        let is_full = memtable.bytes() as u64 >= self.buffer_bytes;
        let mut state = self.state.write();
        state.commits += 1;
        // This drops any gap that was recorded meanwhile, and was not checked against `changes`.
        state.gaps = gaps;
        std::mem::swap(&mut state.memtable, &mut memtable);
        drop(state);
        is_full
    }

    /// Records a range in which `seen` has only tombstones, unless a key was put there since.
    pub(super) fn record_gap(&self, seen: &State, space: Space, gap: KeySpan) {
        let mut checked_commits = seen.commits;
        for _ in 0..GAP_ATTEMPTS_MAX {
            let mut state = self.state.write();
            if state.commits == checked_commits {
                return Arc::make_mut(&mut state.gaps).insert(gap);
            }
            if state.flushes != seen.flushes {
                return;
            }
            // Without a flush, every commit since the snapshot is still in the memtable.
            checked_commits = state.commits;
            let memtable = state.memtable.clone();
            drop(state);
            let mut buffered = memtable
                .space(space)
                .within(keys::in_space(space, &gap), false);
            if buffered.any(|entry| entry.value().is_some()) {
                return;
            }
        }
    }

    /// Writes the memtable as a new run, durably. No commit may run at the same time.
    pub(super) fn flush(&self) -> Result<(), Error> {
        let memtable = self.state.read().memtable.clone();
        if memtable.bytes() == 0 {
            return self.sync_version();
        }
        let of_space = |space| entries_of(&memtable, space, Span::ALL);
        let changes = || of_space(Space::Meta).chain(of_space(Space::Rows));
        // A flush that cannot succeed must not take the last free bytes from the log.
        let free_bytes = self.disk_size().free_bytes;
        if free_bytes < memtable.bytes() as u64 && free_bytes < stored_bytes(changes()) {
            return Err(Error::Full);
        }
        self.measure_write_rate(&memtable);
        let options = self.table_options();
        self.add_run(|run| run.write(options, changes(), true), |why| why)
    }

    /// Notes how fast a memtable that is about to be flushed was filled.
    pub(super) fn measure_write_rate(&self, memtable: &Memtable) {
        self.deferral
            .on_flush(Instant::now(), memtable.bytes() as u64);
    }

    pub(super) fn table_options(&self) -> TableOptions {
        TableOptions {
            bytes_max: self.table_bytes,
            unsynced_bytes_max: FLUSH_UNSYNCED_BYTES_MAX,
            defers_compression: self.defers_compression(),
            compression_threads: 0,
        }
    }

    /// Returns true while CPU time is worth more than disk space.
    pub(super) fn defers_compression(&self) -> bool {
        self.deferral.is_busy(Instant::now()) && !self.is_short_of_space()
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        let headroom_bytes = policy::headroom_bytes(self.version().bytes(), self.table_bytes);
        policy::is_short(self.disk_size(), headroom_bytes)
    }

    /// Replaces the memtable with the run that `write` produces. `convert` turns a failure to
    /// write the manifest into the caller's error.
    pub(super) fn add_run<E>(
        &self,
        write: impl FnOnce(&mut RunWriter<'_>) -> Result<(), E>,
        convert: impl FnOnce(Error) -> E,
    ) -> Result<(), E> {
        let _span = self.flush_cpu.span();
        let mut sample = self.sample.lock();
        let mut writer = RunWriter::new(&self.dir, sample.sampler());
        write(&mut writer)?;
        let has_new_keys = writer.has_new_keys;
        let (run, sample_changes) = writer.finish();
        let mut manifest = self.manifest.lock();
        let mut version = self.version();
        Arc::make_mut(&mut version).runs.push(run);
        manifest.write(&self.dir, &version).map_err(convert)?;
        sample.apply(sample_changes);
        self.residency.set_sample_bytes(sample.memory_bytes());
        self.publish(version, |state| {
            if has_new_keys {
                // A gap would hide them, also one that a walk is about to record.
                (state.gaps, state.commits) = (Arc::default(), state.commits + 1);
            }
            state.flushes += 1;
            (state.live_bytes, state.dead_bytes) = (sample.live_bytes(), sample.dead_bytes());
            std::mem::take(&mut state.memtable)
        });
        Ok(())
    }

    /// Removes key ranges, which must not be empty, by hiding them in all tables. The memtable must
    /// be empty. Needs no disk space; the removal becomes durable with the next manifest.
    pub(super) fn remove_ranges(&self, ranges: &[KeySpan]) {
        let mut sample = self.sample.lock();
        let _manifest = self.manifest.lock();
        let mut version = self.version();
        for keys in ranges {
            let sampled = sample.remove(keys);
            for run in &mut Arc::make_mut(&mut version).runs {
                run.replace(keys, Vec::new());
                run.replace(&sampled, Vec::new());
            }
        }
        self.residency.set_sample_bytes(sample.memory_bytes());
        self.publish(version, |state| {
            state.removals += 1;
            (state.live_bytes, state.dead_bytes) = (sample.live_bytes(), sample.dead_bytes());
        });
    }

    /// Writes the manifest if a range removal is not durable yet, which frees its tables.
    pub(super) fn sync_version(&self) -> Result<(), Error> {
        let mut manifest = self.manifest.lock();
        let version = self.version();
        if Arc::ptr_eq(manifest.version(), &version) {
            return Ok(());
        }
        manifest.write(&self.dir, &version)
    }

    /// Durably applies a compaction's `edit` to the version. `removals` is the count of range
    /// removals when the compaction read its input. If the count has changed, returns false without
    /// applying the edit, which would bring removed keys back.
    pub(super) fn edit_version(
        &self,
        removals: u64,
        edit: impl FnOnce(&mut Version),
    ) -> Result<bool, Error> {
        let mut manifest = self.manifest.lock();
        if self.state.read().removals != removals {
            return Ok(false);
        }
        let mut version = self.version();
        edit(Arc::make_mut(&mut version));
        manifest.write(&self.dir, &version)?;
        self.publish(version, |_| ());
        Ok(true)
    }

    /// Publishes a new version to readers together with `update`. The replaced values are dropped
    /// after the lock is released, because dropping a table removes files.
    fn publish<T>(&self, mut version: Arc<Version>, update: impl FnOnce(&mut State) -> T) {
        self.residency.update(&self.version(), &version, &self.dir);
        let mut state = self.state.write();
        std::mem::swap(&mut state.version, &mut version);
        let _replaced = update(&mut state);
        drop(state);
    }
}

/// Returns about the size of sorted changes in a table, if no value compresses. A table stores only
/// the part of a key that differs from the previous one, which makes tombstones small.
fn stored_bytes<'a>(changes: impl Iterator<Item = Entry<'a>>) -> u64 {
    let mut previous: &[u8] = &[];
    let bytes = |Entry { key, value, .. }: Entry<'a>| {
        let pairs = key.iter().zip(std::mem::replace(&mut previous, key));
        let shared = pairs.take_while(|(own, other)| own == other).count();
        entry_bytes(&key[shared..], value.map_or(0, Value::plain_bytes))
    };
    changes.map(bytes).sum()
}

/// Returns the size of the file system; one that cannot be measured counts as unlimited.
fn disk_size(path: &Path) -> DiskSize {
    let stats = rustix::fs::statvfs(path).ok().filter(|fs| fs.f_blocks > 0);
    DiskSize {
        free_bytes: stats
            .as_ref()
            .map_or(u64::MAX, |fs| fs.f_bavail * fs.f_frsize),
        total_bytes: stats.map_or(u64::MAX, |fs| fs.f_blocks * fs.f_frsize),
    }
}

/// Divisor of the row cache's size that gives the memory which tables may borrow from it.
const BORROWED_DIVISOR: u64 = 2;

/// The memory of a store's tables, which decides which filters and indexes are kept there.
///
/// Usually all of them fit. Otherwise filters come first, because a get probes one in every run,
/// but searches only one index. Newer runs come first, because they are smaller and probed as
/// often. A part that stays in its file costs each use a read of 1 KiB, which the page cache
/// usually serves.
pub(super) struct Residency {
    /// The memory that is set aside for them, and the most that they take with the borrowed part.
    own_bytes: u64,
    bytes_max: u64,
    used_bytes: AtomicU64,
    sample_bytes: AtomicU64,
}

impl Residency {
    pub(super) const fn new(options: EngineOptions) -> Self {
        Self {
            own_bytes: options.cache_bytes,
            bytes_max: options.cache_bytes + options.row_cache_bytes / BORROWED_DIVISOR,
            used_bytes: AtomicU64::new(0),
            sample_bytes: AtomicU64::new(0),
        }
    }

    /// Returns the memory that the tables take from the row cache.
    pub(super) fn borrowed_bytes(&self) -> u64 {
        let used_bytes = self.used_bytes.load(Ordering::Relaxed);
        used_bytes.saturating_sub(self.own_bytes)
    }

    /// Sets the memory of the samples, which the next update takes from that of the parts.
    pub(super) fn set_sample_bytes(&self, bytes: u64) {
        self.sample_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Frees and loads parts for a change from `old` to `new`. Calls must not overlap.
    pub(super) fn update(&self, old: &Version, new: &Version, dir: &TableDir) {
        let mut ids = BTreeSet::new();
        let newest_first = new.runs.iter().rev().flat_map(|run| &run.0);
        let tables = newest_first.map(|fragment| &*fragment.table);
        let tables = Vec::from_iter(tables.filter(|table| ids.insert(table.info.id)));
        let mut used_bytes =
            dir.compression.memory_bytes() + self.sample_bytes.load(Ordering::Relaxed);
        used_bytes += tables.iter().map(|table| table.fixed_bytes()).sum::<u64>();
        if tables.iter().any(|table| table.info.is_legacy()) {
            used_bytes += dir.legacy_cache.bytes;
        }
        let mut resident = Vec::new();
        for part in [Part::Filter, Part::Index] {
            // A snapshot can keep a removed table open for long.
            for removed in old
                .fragments()
                .filter(|old| !ids.contains(&old.table.info.id))
            {
                removed.table.set_resident(part, false);
            }
            for table in &tables {
                if used_bytes + table.part_bytes(part) <= self.bytes_max {
                    used_bytes += table.part_bytes(part);
                    resident.push((table, part));
                } else {
                    table.set_resident(part, false);
                }
            }
        }
        self.used_bytes.store(used_bytes, Ordering::Relaxed);
        for (table, part) in resident {
            table.set_resident(part, true);
        }
    }
}
