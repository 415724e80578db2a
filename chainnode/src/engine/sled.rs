//! sled 0.34 as a store: supported, not the default (`docs/decisions/010-engine.md`).
//!
//! Both spaces lie in one tree, behind a byte that tells them apart, because
//! sled makes a batch atomic for a crash only inside one tree at a fair price.
//! It has no snapshots: what is overwritten is put [`aside`](super::aside) for the views that are open.

use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use ::sled::{Batch, Config, Db, Error, IVec};
use bytes::Bytes;
use parking_lot::Mutex;

use super::aside::{Aside, Views};
use super::store::{ChangeList, Reads, Space, Span, Store};
use super::{EngineError, EngineOptions, open};

const NAME: &str = "sled";

/// A database that was just closed in this process is let go of by sled's own threads, a moment later.
const LOCK_TRY_EVERY: Duration = Duration::from_millis(10);
/// One second in all; then the folder has another user.
const LOCK_TRIES_MAX: u32 = 100;

/// The writer waits for sled's log after this many bytes, in keys and values.
///
/// sled writes its log on seven threads that wait for a lock which the writer
/// holds while it waits for a free one of them, so seven writes under way
/// are a deadlock (seen under load, 0.34.7). What these bytes become in sled's log
/// stays below seven of its 512 KiB buffers; only a single batch of
/// several MiB still can fill them.
const UNWRITTEN_BYTES_MAX: usize = 256 << 10;

/// The store in a sled database.
pub(super) struct SledStore {
    db: Db,
    dir: PathBuf,
    views: Views,
    /// Large values have files of their own, with rising numbers: those below this one are durable.
    blobs_synced: AtomicU64,
    /// Bytes committed since the writer last waited for sled's log.
    unwritten_bytes: AtomicUsize,
}

impl SledStore {
    /// Opens or creates the database in `dir`.
    ///
    /// # Errors
    /// [`EngineError`].
    pub(super) fn open(dir: &Path, options: EngineOptions) -> Result<Self, EngineError> {
        // No flushing on its own: the node says when, and what a crash takes is replayed.
        let config = Config::new()
            .path(dir)
            .cache_capacity(options.cache_bytes)
            .flush_every_ms(None);
        let db = open_once_free(&config).map_err(|error| match error {
            Error::Io(ref io) if open::is_of_the_disk(io) => failed("open", &error),
            error => EngineError::Unusable {
                engine: NAME,
                why: error.to_string(),
            },
        })?;
        Ok(Self {
            db,
            dir: dir.to_owned(),
            views: Views::default(),
            blobs_synced: AtomicU64::new(0),
            unwritten_bytes: AtomicUsize::new(0),
        })
    }

    /// Hands everything to the operating system, which is all that sled's own flush does.
    fn write_out(&self) -> Result<(), EngineError> {
        let written = self.db.flush();
        written.map(drop).map_err(|error| failed("flush", &error))
    }

    /// Makes durable what was written out. On Linux sled asks for `sync_file_range`, which leaves the disk's own cache
    /// and the file's length alone, and for nothing at all for large values: a power cut takes what it "flushed".
    #[allow(
        clippy::disallowed_methods,
        reason = "it syncs an engine's files, because the engine does not"
    )]
    fn sync(&self) -> io::Result<()> {
        let sync = |path: &Path| std::fs::File::open(path)?.sync_all();
        let blobs = self.dir.join("blobs");
        let synced = self.blobs_synced.load(Ordering::Relaxed);
        let mut newest = synced;
        for blob in std::fs::read_dir(&blobs)? {
            let blob = blob?;
            let number = blob.file_name().to_string_lossy().parse::<u64>();
            if number.as_ref().is_ok_and(|number| *number < synced) {
                continue;
            }
            match sync(&blob.path()) {
                // What is overwritten is removed at any time.
                Err(gone) if gone.kind() == io::ErrorKind::NotFound => {}
                done => done?,
            }
            newest = newest.max(number.map_or(0, |number| number + 1));
        }
        // Names before what refers to them.
        if newest > synced {
            sync(&blobs)?;
            self.blobs_synced.store(newest, Ordering::Relaxed);
        }
        sync(&self.dir)?;
        sync(&self.dir.join("db"))
    }

    fn read(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.db.get(placed(space, key));
        let found = found.map_err(|error| refused("read", space, key, &error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }
}

/// Opens the database; a folder that is in use may become free.
#[allow(
    clippy::disallowed_methods,
    reason = "runtime: sled has no call that waits for its lock"
)]
fn open_once_free(config: &Config) -> Result<Db, Error> {
    // sled has no error of its own for this, only a sentence.
    let in_use = |error: &Error| matches!(error, Error::Io(io) if io.to_string().contains("could not acquire lock"));
    for _ in 0..LOCK_TRIES_MAX {
        match config.open() {
            Err(error) if in_use(&error) => std::thread::sleep(LOCK_TRY_EVERY),
            opened => return opened,
        }
    }
    config.open()
}

/// A key behind its space's byte.
fn placed(space: Space, key: &[u8]) -> Vec<u8> {
    let mut placed = Vec::with_capacity(1 + key.len());
    placed.push(space_byte(space));
    placed.extend_from_slice(key);
    placed
}

const fn space_byte(space: Space) -> u8 {
    match space {
        Space::Meta => 0,
        Space::Rows => 1,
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
    match error {
        Error::Corruption { .. } => space.damaged(key),
        _ => failed(what, error),
    }
}

impl Store for SledStore {
    type Snapshot<'a> = SledSnapshot<'a>;

    fn name(&self) -> &'static str {
        NAME
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.read(space, key)
    }

    fn snapshot(&self) -> SledSnapshot<'_> {
        SledSnapshot {
            store: self,
            aside: self.views.open(),
        }
    }

    fn commit(&self, changes: ChangeList) -> Result<(), EngineError> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        for change in changes.iter() {
            let key = placed(change.space, change.key);
            bytes += key.len() + change.value.map_or(0, <[u8]>::len);
            match change.value {
                Some(value) => batch.insert(key, IVec::from(value)),
                None => batch.remove(key),
            }
        }
        let keys = changes.iter().map(|c| placed(c.space, c.key));
        let alone = self.views.write(keys, |key| match self.db.get(key) {
            Ok(held) => Ok(held.map(|value| Bytes::copy_from_slice(&value))),
            // Damage can be overwritten. A view finds what is too short to be taken for anything whole.
            Err(Error::Corruption { .. }) => Ok(Some(Bytes::new())),
            Err(error) => Err(failed("write", &error)),
        })?;
        let applied = self.db.apply_batch(batch);
        drop(alone);
        applied.map_err(|error| failed("write", &error))?;
        // Commits exclude each other, so nothing is lost between the two.
        if self.unwritten_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= UNWRITTEN_BYTES_MAX {
            self.unwritten_bytes.store(0, Ordering::Relaxed);
            self.write_out()?;
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.write_out()?;
        self.sync()
            .map_err(|error| failed("flush", &Error::Io(error)))
    }
}

/// A view: the store, and what was put aside since.
pub(super) struct SledSnapshot<'a> {
    store: &'a SledStore,
    aside: Arc<Mutex<Aside>>,
}

impl Reads for SledSnapshot<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        // The store first: what is written after this look, or was before it, is aside by the second one.
        let now = self.store.read(space, key);
        let aside = self.aside.lock();
        aside.check(NAME)?;
        match aside.held.get(&placed(space, key)) {
            Some(held) => Ok(held.clone()),
            None => now,
        }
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
        let start = placed(space, span.start);
        let end = span
            .end
            .map_or_else(|| vec![space_byte(space) + 1], |end| placed(space, end));
        let span_of_both = (Bound::Included(start), Bound::Excluded(end));
        let mut visit = |key: &[u8], value| {
            let key = Bytes::copy_from_slice(key.get(1..).unwrap_or_default());
            visit(key, value)
        };
        let _no_commits = self.store.views.read();
        let aside = self.aside.lock();
        aside.check(NAME)?;
        let held = aside.held.range(span_of_both.clone());
        let held = held.filter_map(|(key, value)| Some((key, value.as_ref()?)));
        let mut held = either_way(held, reverse).peekable();
        for pair in either_way(self.store.db.range(span_of_both), reverse) {
            let (key, value) = pair.map_err(|error| refused("scan", space, span.start, &error))?;
            let is_next = |other: &[u8]| key == other || (other < &key[..]) != reverse;
            while let Some((key, value)) = held.next_if(|(other, _)| is_next(other)) {
                if visit(key, value.clone())?.is_break() {
                    return Ok(());
                }
            }
            if !aside.held.contains_key(&key[..])
                && visit(&key, Bytes::copy_from_slice(&value))?.is_break()
            {
                return Ok(());
            }
        }
        for (key, value) in held {
            if visit(key, value.clone())?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// The items in their order, or from the last one to the first.
fn either_way<'a, T>(
    items: impl DoubleEndedIterator<Item = T> + 'a,
    reverse: bool,
) -> Box<dyn Iterator<Item = T> + 'a> {
    if reverse {
        Box::new(items.rev())
    } else {
        Box::new(items)
    }
}
