//! A temporary sled database with the small rows of the durable store.
//!
//! No failure of sled reaches the caller: the mirror then knows no key until it is replaced.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: removes the mirror's directory"
)]

use std::ops::{Bound, ControlFlow};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ::sled::{Config, Db};
use bytes::Bytes;
use catena_proto::config::key_after;

use super::super::store::{Reads, Space, Span};
use super::super::{DiskUsage, EngineError};

/// Longest key that is mirrored, in bytes. Long rows are likewise mirrored only as the marker
/// [`LONG_ROW`]. The limits bound memory: a sled page holds up to 16 rows of any size, and up to
/// 16,384 pages are in memory before sled's cache counts them.
const KEY_BYTES_MAX: usize = 256;
const ROW_BYTES_MAX: usize = 512;
/// The marker stored in place of a row that is too long to mirror. A read that finds it goes to the
/// durable store.
const LONG_ROW: &[u8] = &[];
/// Bytes that a row takes in sled besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 16;
/// Bytes of memory that sled uses per byte of its cache capacity. sled counts a page by its size on
/// disk, which is less than its size in memory.
const MEMORY_PER_COUNTED_BYTE: u64 = 2;
/// The smallest cache that sled accepts.
const CACHE_BYTES_MIN: u64 = 256;
/// The writer waits for sled's log after changing this many bytes. sled 0.34.7 deadlocks with
/// seven of its 512 KiB buffers in flight: their threads wait for a lock that the writer holds.
const UNWRITTEN_BYTES_MAX: u64 = 128 << 10;
/// Maximum bytes copied in one step of building the mirror. Commits wait during a step.
const STEP_BYTES_MAX: usize = 32 << 10;
const STEP_TOMBSTONES_MAX: usize = 4096;
/// The files may grow to this multiple of the rows, plus [`SLACK_BYTES`], before a rebuild.
const AMPLIFICATION_MAX: u64 = 4;
const SLACK_BYTES: u64 = 8 << 20;

/// The number of the next mirror directory. Names are not reused, because sled's threads remove a
/// closed directory asynchronously.
static NEXT_DIR: AtomicU64 = AtomicU64::new(0);

/// A sled copy of the durable store's small rows. While it is being built, it covers only the keys
/// below its cursor.
pub(super) struct Mirror {
    db: Db,
    dir: PathBuf,
    /// The first key that the build has not reached; `None` once it is complete.
    cursor: Option<Bytes>,
    has_failed: AtomicBool,
    /// Size of the current rows, and of all that were overwritten or removed.
    live_bytes: u64,
    dead_bytes: u64,
    unwritten_bytes: u64,
}

/// Calls sled, which may also panic on a corrupt file. Logs a failure.
fn call<T>(operation: impl FnOnce() -> ::sled::Result<T>) -> Option<T> {
    let why = match catch_unwind(AssertUnwindSafe(operation)) {
        Ok(Ok(result)) => return Some(result),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "sled panicked".to_owned(),
    };
    tracing::warn!(%why, "the sled mirror failed; reads use the durable store until it is rebuilt");
    None
}

impl Mirror {
    /// Creates an empty mirror inside `parent`, with a cache of `memory_bytes`.
    pub(super) fn create(parent: &Path, memory_bytes: u64) -> Option<Self> {
        let dir = parent.join(NEXT_DIR.fetch_add(1, Ordering::Relaxed).to_string());
        let config = Config::new()
            .path(&dir)
            .temporary(true)
            .create_new(true)
            .cache_capacity((memory_bytes / MEMORY_PER_COUNTED_BYTE).max(CACHE_BYTES_MIN))
            .flush_every_ms(None);
        Some(Self {
            db: call(|| config.open())?,
            dir,
            cursor: Some(Bytes::new()),
            has_failed: AtomicBool::new(false),
            live_bytes: 0,
            dead_bytes: 0,
            unwritten_bytes: 0,
        })
    }

    fn with_db<T>(&self, operation: impl FnOnce(&Db) -> ::sled::Result<T>) -> Option<T> {
        if self.has_failed() {
            return None;
        }
        let result = call(|| operation(&self.db));
        if result.is_none() {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        result
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.cursor.is_none()
    }

    pub(super) const fn has_garbage(&self) -> bool {
        self.dead_bytes > 0
    }

    fn covers(&self, key: &[u8]) -> bool {
        key.len() <= KEY_BYTES_MAX && self.cursor.as_ref().is_none_or(|cursor| key < cursor)
    }

    /// Returns a row, `Some(None)` for an absent key, and `None` if the mirror does not cover it.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        if !self.covers(key) {
            return None;
        }
        match self.with_db(|db| db.get(key))? {
            Some(row) if row == LONG_ROW => None,
            row => Some(row.map(|row| Bytes::copy_from_slice(&row))),
        }
    }

    /// Returns whether the mirror may hold a key of `span`.
    pub(super) fn overlaps(&self, span: Span<'_>) -> bool {
        let end = span.end.map_or(Bound::Unbounded, Bound::Excluded);
        let bounds = (Bound::Included(span.start), end);
        let first = |db: &Db| db.range::<&[u8], _>(bounds).next().transpose();
        !span.is_empty() && self.with_db(first) != Some(None)
    }

    /// Applies a change of the durable store to the mirror. Keys beyond the cursor are skipped,
    /// since the build copies them later.
    pub(super) fn set(&mut self, key: &[u8], row: Option<&[u8]>) {
        if self.covers(key) {
            self.write(key, row);
        }
    }

    fn write(&mut self, key: &[u8], row: Option<&[u8]>) {
        let row = row.map(|row| {
            if row.len() > ROW_BYTES_MAX {
                LONG_ROW
            } else {
                row
            }
        });
        let replaced = self.with_db(|db| match row {
            Some(row) => db.insert(key, row),
            None => db.remove(key),
        });
        let Some(replaced) = replaced else { return };
        let size = |row: Option<&[u8]>| {
            row.map_or(0, |row| (key.len() + row.len() + ROW_OVERHEAD_BYTES) as u64)
        };
        let (added, removed) = (size(row), size(replaced.as_deref()));
        self.live_bytes = (self.live_bytes + added).saturating_sub(removed);
        self.dead_bytes += removed;
        self.unwritten_bytes += added.max(removed);
        if self.unwritten_bytes >= UNWRITTEN_BYTES_MAX {
            self.unwritten_bytes = 0;
            self.with_db(|db| db.flush());
        }
    }

    /// Copies the next rows from a snapshot that has every change made up to now.
    pub(super) fn build_step(&mut self, durable: &impl Reads) {
        if let Err(why) = self.copy_rows(durable) {
            tracing::warn!(%why, "cannot build the sled mirror; reads use the durable store");
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }

    fn copy_rows(&mut self, durable: &impl Reads) -> Result<(), EngineError> {
        let Some(start) = self.cursor.clone() else {
            return Ok(());
        };
        let rest = Span {
            start: &start,
            end: None,
        };
        let (mut bytes, mut last_row) = (0, None);
        let mut copy = |key: Bytes, row: Bytes| {
            if key.len() <= KEY_BYTES_MAX {
                self.write(&key, Some(&row));
            }
            // Reading a long row costs far less per byte than writing a short one.
            bytes += key.len() + row.len().min(ROW_BYTES_MAX) + row.len() / 64;
            if bytes < STEP_BYTES_MAX {
                return Ok(ControlFlow::Continue(()));
            }
            last_row = Some(key);
            Ok(ControlFlow::Break(()))
        };
        let last_tombstone =
            durable.walk_step(Space::Rows, rest, false, STEP_TOMBSTONES_MAX, &mut copy)?;
        self.cursor = last_row.or(last_tombstone).map(|key| key_after(&key));
        Ok(())
    }

    /// Returns the mirror's disk usage. `live_bytes` is the space that a rebuild would not free.
    pub(super) fn measure(&self) -> DiskUsage {
        let disk_bytes = self.db.size_on_disk().unwrap_or(0);
        // Without this condition, files that are large when new would be rebuilt forever.
        let live_bytes = if self.dead_bytes > self.live_bytes {
            disk_bytes.min(AMPLIFICATION_MAX * self.live_bytes + SLACK_BYTES)
        } else {
            disk_bytes
        };
        DiskUsage {
            disk_bytes,
            live_bytes,
            headroom_bytes: 0,
        }
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        // Whatever remains is removed by sled, or at the next start.
        drop(std::fs::remove_dir_all(&self.dir));
    }
}
