//! fjall 3 as a store: the default (`docs/decisions/010-engine.md`).
//!
//! One keyspace for each of our spaces, in one database. Commits gather in
//! memory ([`super::recent`]) and go to the database together, as finished
//! tables if there are many ([`write_out`]; `docs/decisions/042-one-log-is-enough.md`).

mod note;
mod write_out;

use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;

use ::fjall::compaction::Leveled;
use ::fjall::{Database, Error, Guard, Keyspace, KeyspaceCreateOptions, LsmError};
use ::fjall::{Readable, Slice, Snapshot};
use bytes::Bytes;
use parking_lot::RwLock;

use self::note::Notes;
use super::recent::{self, Recent};
use super::store::{ChangeList, Reads, Space, Span, Store};
use super::table_list::{self, ListError};
use super::{EngineError, EngineOptions, background, open};

const NAME: &str = "fjall";

/// Room for small batches, until they are in tables. A start after a kill reads it.
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// Small batches of rows become a table from this part of the buffer on.
const PART_FOR_BATCHES: u64 = 4;
/// The second space holds little, and is searched at each change of a session.
const META_BUFFER_BYTES: u64 = 8 << 20;
/// One thread flushes and compacts. With two, fjall 3.1 lets the first spin while the second compacts, which cost
/// 0.6 µs of CPU a row.
const WORKER_THREADS: usize = 1;
/// What fjall calls it.
const WORKER_NAME: &str = "fjall:worker";
/// Tables that gather before they are merged into the larger ones below. With fjall's own 4, large values were written
/// once more on average: 64 KiB ones went in a quarter slower. A read asks up to so many filters more.
const YOUNG_TABLES_MAX: u8 = 8;
/// While so many wait to be merged no others are added: a read would have to ask each of them.
const YOUNG_TABLES_HELD: usize = 32;
/// Up to here a copy costs no more than counting who holds the block.
const COPIED_BYTES_MAX: usize = 1024;
/// Open table files of one node: at 64 MiB a table, 16 GiB of state without reopening any.
const CACHED_FILES_MAX: usize = 256;

/// The store in a fjall database.
pub(super) struct FjallStore {
    db: Database,
    rows: Keyspace,
    meta: Keyspace,
    notes: Notes,
    /// Bytes of changes that gather in memory.
    buffer_bytes: usize,
    latest: RwLock<Moment>,
}

/// All there is between two commits; every view is a clone of it.
#[derive(Clone)]
struct Moment {
    /// What the database does not have yet.
    recent: Recent,
    /// Taken when `recent` was last handed over.
    ///
    /// fjall 3.1 raises the `seqno` that snapshots see whenever it writes a table
    /// out, also while a batch is half in the memtable, so a snapshot of any
    /// other moment can show half a batch.
    stored: Snapshot,
}

impl FjallStore {
    /// Opens or creates the database in `dir`.
    ///
    /// # Errors
    /// [`EngineError`].
    pub(super) fn open(dir: &Path, options: EngineOptions) -> Result<Self, EngineError> {
        // Before fjall looks: it would open without tables that a flipped bit hides, or abort the process.
        table_list::check(dir).map_err(|error| match error {
            ListError::Io(why) if open::is_of_the_disk(&why) => failed("open", &Error::Io(why)),
            why => EngineError::Unusable {
                engine: NAME,
                why: why.to_string(),
            },
        })?;
        Self::try_open(dir, options).map_err(|error| {
            if is_of_the_disk(&error) || matches!(error, Error::Locked) {
                return failed("open", &error);
            }
            EngineError::Unusable {
                engine: NAME,
                why: error.to_string(),
            }
        })
    }

    fn try_open(dir: &Path, options: EngineOptions) -> Result<Self, Error> {
        let db = Database::builder(dir)
            .cache_size(options.cache_bytes)
            .worker_threads(WORKER_THREADS)
            .max_cached_files(Some(CACHED_FILES_MAX))
            .max_journaling_size(JOURNAL_BYTES_MAX)
            // No write to the file for each batch: what a crash takes is replayed.
            .manual_journal_persist(true)
            .open()?;
        let keyspace = |name: &str, memtable_bytes: u64| {
            db.keyspace(name, || {
                KeyspaceCreateOptions::default()
                    .manual_journal_persist(true)
                    .max_memtable_size(memtable_bytes)
                    .compaction_strategy(Arc::new(
                        Leveled::default().with_l0_threshold(YOUNG_TABLES_MAX),
                    ))
            })
        };
        let rows = keyspace("rows", options.write_buffer_bytes / PART_FOR_BATCHES)?;
        let meta = keyspace("meta", META_BUFFER_BYTES)?;
        background::make_way(WORKER_NAME);
        let latest = Moment {
            recent: Recent::default(),
            stored: db.snapshot(),
        };
        let mut store = Self {
            db,
            rows,
            meta,
            notes: Notes::open(dir)?,
            buffer_bytes: usize::try_from(options.write_buffer_bytes).unwrap_or(usize::MAX),
            latest: RwLock::new(latest),
        };
        store.finish_write_out()?;
        Ok(store)
    }

    fn keyspace(&self, space: Space) -> &Keyspace {
        match space {
            Space::Rows => &self.rows,
            Space::Meta => &self.meta,
        }
    }
}

/// A small value is copied, a large one goes on as a part of the block it was read from.
fn bytes_of(found: Slice) -> Bytes {
    match found.len() {
        0..=COPIED_BYTES_MAX => Bytes::copy_from_slice(&found),
        _ => Bytes::from_owner(found),
    }
}

fn is_of_the_disk(error: &Error) -> bool {
    match error {
        Error::Io(io) | Error::Storage(LsmError::Io(io)) => open::is_of_the_disk(io),
        _ => false,
    }
}

fn failed(what: &'static str, error: &Error) -> EngineError {
    EngineError::Failed {
        engine: NAME,
        what,
        why: error.to_string(),
    }
}

/// Anything but damage stops the node.
fn refused(what: &'static str, space: Space, key: &[u8], error: &Error) -> EngineError {
    if is_of_the_disk(error) || matches!(error, Error::Poisoned) {
        return failed(what, error);
    }
    space.damaged(key)
}

impl Store for FjallStore {
    type Snapshot<'a> = FjallSnapshot<'a>;

    fn name(&self) -> &'static str {
        NAME
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(newest) = self.latest.read().recent.space(space).get(key) {
            return Ok(newest.copied());
        }
        // Whatever is handed over meanwhile is there before it is gone from memory.
        let found = self.keyspace(space).get(key);
        let found = found.map_err(|error| refused("read", space, key, &error))?;
        Ok(found.map(bytes_of))
    }

    fn snapshot(&self) -> FjallSnapshot<'_> {
        FjallSnapshot {
            store: self,
            moment: self.latest.read().clone(),
        }
    }

    fn commit(&self, changes: ChangeList) -> Result<(), EngineError> {
        let mut recent = self.latest.read().recent.clone();
        // Readers go on meanwhile.
        recent.add(changes);
        let is_full = recent.bytes() >= self.buffer_bytes;
        self.latest.write().recent = recent;
        if is_full { self.write_out() } else { Ok(()) }
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.write_out()?;
        self.persist()
    }
}

/// A view of the store at one moment.
pub(super) struct FjallSnapshot<'a> {
    store: &'a FjallStore,
    moment: Moment,
}

impl Reads for FjallSnapshot<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(newest) = self.moment.recent.space(space).get(key) {
            return Ok(newest.copied());
        }
        let found = self.moment.stored.get(self.store.keyspace(space), key);
        let found = found.map_err(|error| refused("read", space, key, &error))?;
        Ok(found.map(bytes_of))
    }

    fn walk(
        &self,
        space: Space,
        span: Span<'_>,
        reverse: bool,
        visit: &mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, EngineError>,
    ) -> Result<(), EngineError> {
        if span.is_empty() {
            return Ok(());
        }
        let end = span.end.map_or(Bound::Unbounded, Bound::Excluded);
        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(span.start), end);
        let keyspace = self.store.keyspace(space);
        let mut found = self.moment.stored.range::<&[u8], _>(keyspace, bounds);
        let stored = std::iter::from_fn(|| {
            let pair = if reverse {
                found.next_back()
            } else {
                found.next()
            };
            let pair = Guard::into_inner(pair?);
            let pair = pair.map_err(|error| refused("scan", space, span.start, &error));
            Some(pair.map(|(key, value)| (bytes_of(key), bytes_of(value))))
        });
        let newer = self.moment.recent.space(space).within(span, reverse);
        recent::walk_both(newer, stored, visit)
    }
}
