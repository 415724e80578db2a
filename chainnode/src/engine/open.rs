//! Which engine, and where: the one place that knows them by name.
#![allow(
    clippy::disallowed_methods,
    reason = "engines live in folders, and this is where these are made"
)]

use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use super::lsm::LsmStore;
use super::memory::MemoryStore;
use super::row_cache::RowCache;
use super::sled::{self, SledStore};
use super::store_engine::StoreEngine;
use super::{EngineError, SharedEngine, legacy_fjall};

/// Default of [`EngineOptions::cache_bytes`]: a read that finds its block here costs half of one that asks the
/// operating system; it holds a million small rows, and grows only to what is read.
pub const CACHE_BYTES_DEFAULT: u64 = 256 << 20;
/// Default of [`EngineOptions::row_cache_bytes`]: a quarter of a million small rows, read for a fifth of what
/// the engines take.
pub const ROW_CACHE_BYTES_DEFAULT: u64 = 64 << 20;
/// Default of [`EngineOptions::write_buffer_bytes`]: the larger, the less often the same rows are merged again (see
/// `docs/decisions/038-larger-tables.md`), and the more of a busy key's changes never reach the disk.
pub const WRITE_BUFFER_BYTES_DEFAULT: u64 = 64 << 20;

/// A migration logs its progress after this many bytes.
const MIGRATION_REPORT_BYTES: usize = 256 << 20;

/// The engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EngineKind {
    /// A log-structured merge tree; the default.
    #[default]
    Fjall,
    /// The default engine's store, with a mirror of the small rows in sled for point reads.
    Sled,
    /// Nothing on disk.
    Memory,
}

/// The name is none of an engine's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an engine: use `fjall`, `sled` or `memory`")]
pub struct EngineKindError(String);

impl EngineKind {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Fjall, Self::Sled, Self::Memory];

    /// The name in settings, errors and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fjall => "fjall",
            Self::Sled => "sled",
            Self::Memory => "memory",
        }
    }

    /// Returns the name of the engine's directory. Up to format level 2 it had the engine's name.
    const fn dir_name(self) -> &'static str {
        match self {
            Self::Fjall => "lsm",
            Self::Sled => "sled-lsm",
            Self::Memory => "memory",
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for EngineKind {
    type Err = EngineKindError;

    fn from_str(name: &str) -> Result<Self, EngineKindError> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.as_str() == name)
            .ok_or_else(|| EngineKindError(name.to_owned()))
    }
}

/// How much an engine may use. The memory engine uses what its rows need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EngineOptions {
    /// Memory for what was read from disk, in bytes.
    pub cache_bytes: u64,
    /// Memory for single rows that were read lately, in bytes; the memory engine needs none.
    pub row_cache_bytes: u64,
    /// Changes that gather in memory before the default engine flushes them, in bytes. While they are written out no others are applied.
    pub write_buffer_bytes: u64,
}

impl EngineOptions {
    /// Divides a node's memory budget, after setting aside a part for requests and replication.
    #[must_use]
    pub fn for_budget(budget_bytes: u64) -> Self {
        /// The program itself, connections, and records that are not applied yet.
        const OTHER_BYTES_MIN: u64 = 48 << 20;
        /// The row cache's index, an eighth of it, is initialised at start.
        const ROW_CACHE_BYTES_MAX: u64 = 1 << 30;
        let eighth = budget_bytes / 8;
        let write_buffer_bytes = (eighth / 2).min(WRITE_BUFFER_BYTES_DEFAULT);
        let row_cache_bytes = (eighth / 2)
            .max(eighth.min(ROW_CACHE_BYTES_DEFAULT))
            .min(ROW_CACHE_BYTES_MAX);
        // A snapshot can keep the previous write buffer alive.
        let taken = OTHER_BYTES_MIN + eighth + row_cache_bytes + 2 * write_buffer_bytes;
        Self {
            // The rest covers the cache's bookkeeping and the allocator's fragmentation.
            cache_bytes: budget_bytes.saturating_sub(taken) / 4 * 3,
            row_cache_bytes,
            write_buffer_bytes,
        }
    }
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            cache_bytes: CACHE_BYTES_DEFAULT,
            row_cache_bytes: ROW_CACHE_BYTES_DEFAULT,
            write_buffer_bytes: WRITE_BUFFER_BYTES_DEFAULT,
        }
    }
}

/// Opens the engine in its own directory inside `dir`, or creates it there. The memory engine leaves `dir` alone.
///
/// A node that changes its engine thus starts with an empty state, as with a new disk, and never reads another
/// engine's files. The engine's directory of format level 2 is migrated and then removed.
///
/// # Errors
/// [`EngineError::Unusable`] if its files do not fit together, [`EngineError::Format`] if another build wrote them.
pub fn open(
    kind: EngineKind,
    dir: &Path,
    options: EngineOptions,
) -> Result<SharedEngine, EngineError> {
    let path = dir.join(kind.dir_name());
    let legacy = dir.join(kind.as_str());
    let legacy = Some(legacy.as_path()).filter(|legacy| *legacy != path && legacy.exists());
    let failed = |why: io::Error| {
        let (engine, what) = (kind.as_str(), "create its directory");
        match why.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                EngineError::Full { engine, what }
            }
            _ => EngineError::Failed {
                engine,
                what,
                why: why.to_string(),
            },
        }
    };
    if kind != EngineKind::Memory && !path.exists() {
        // Built beside its place and then renamed, so a crash leaves either all of it or nothing.
        let new = path.with_extension("new");
        match std::fs::remove_dir_all(&new) {
            Err(why) if why.kind() != std::io::ErrorKind::NotFound => return Err(failed(why)),
            _ => {}
        }
        let built = match legacy {
            Some(legacy) => without_panic(kind, || migrate(kind, legacy, &new, options))
                .map_err(|error| migration_error(kind, error)),
            None => open_in(kind, &new, options).and_then(|engine| engine.flush()),
        };
        // A partial copy may have filled the disk. If it stays, the next start removes it.
        built.inspect_err(|_| drop(std::fs::remove_dir_all(&new)))?;
        // The libraries sync their files, and not each folder that these are in: a power cut would take a state
        // that was flushed, and the log that was trimmed for it would not bring it back.
        sync_all(&new).map_err(failed)?;
        std::fs::rename(&new, &path).map_err(failed)?;
        for parent in [Some(dir), dir.parent()].into_iter().flatten() {
            sync(parent).map_err(failed)?;
        }
    }
    let engine = open_in(kind, &path, options)?;
    if let Some(legacy) = legacy {
        // The sync covers a rename by an earlier process that was killed before its own sync.
        let removed = sync(dir).and_then(|()| std::fs::remove_dir_all(legacy));
        removed.map_err(failed)?;
    }
    Ok(engine)
}

/// Copies the live entries of a level 2 directory into a new store.
fn migrate(
    kind: EngineKind,
    legacy: &Path,
    new: &Path,
    options: EngineOptions,
) -> Result<(), EngineError> {
    tracing::info!(dir = %legacy.display(), "migrating the state to format level 3");
    let read = match kind {
        EngineKind::Sled => sled::legacy::read,
        _ => legacy_fjall::read,
    };
    let mut bytes = 0;
    LsmStore::open(new, options)?.import(|add| {
        read(legacy, &mut |space, key, value| {
            let reports = bytes / MIGRATION_REPORT_BYTES;
            bytes += key.len() + value.len();
            if bytes / MIGRATION_REPORT_BYTES > reports {
                tracing::info!(copied_mib = bytes >> 20, "migrating the state");
            }
            add(space, key, value)
        })
    })?;
    tracing::info!(copied_mib = bytes >> 20, "the state is migrated");
    Ok(())
}

/// Attributes an error of the new store or of the old directory to the migration of `kind`.
fn migration_error(kind: EngineKind, error: EngineError) -> EngineError {
    match error {
        EngineError::Full { .. } => EngineError::Full {
            engine: kind.as_str(),
            what: super::MIGRATION,
        },
        other if kind == EngineKind::Sled => sled::named(other),
        other => other,
    }
}

/// Returns whether the engine's state in `dir` is still that of catena 0.2.
pub(crate) fn needs_migration(kind: EngineKind, dir: &Path) -> bool {
    dir.join(kind.as_str()).exists() && !dir.join(kind.dir_name()).exists()
}

/// Makes all that is in a folder durable, and its names.
fn sync_all(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_all(&entry.path())?;
        } else {
            sync(&entry.path())?;
        }
    }
    sync(dir)
}

/// Makes a file durable, or a folder's names.
pub(super) fn sync(path: &Path) -> io::Result<()> {
    // A relative path's parent may be the empty one.
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    std::fs::File::open(path)?.sync_all()
}

/// Whether an error is the system's or the disk's. The others say that files are missing, too short or in the way: a
/// power cut leaves such files, and trying again would meet them again.
pub(super) fn is_disk_error(error: &io::Error) -> bool {
    use io::ErrorKind::{
        AlreadyExists, DirectoryNotEmpty, InvalidData, InvalidInput, IsADirectory, NotADirectory,
        NotFound, UnexpectedEof,
    };
    !matches!(
        error.kind(),
        AlreadyExists
            | DirectoryNotEmpty
            | InvalidData
            | InvalidInput
            | IsADirectory
            | NotADirectory
            | NotFound
            | UnexpectedEof
    )
}

fn open_in(
    kind: EngineKind,
    dir: &Path,
    options: EngineOptions,
) -> Result<SharedEngine, EngineError> {
    without_panic(kind, || -> Result<SharedEngine, EngineError> {
        let cache = || Some(RowCache::new(options.row_cache_bytes));
        Ok(match kind {
            EngineKind::Fjall => {
                Arc::new(StoreEngine::open(LsmStore::open(dir, options)?, cache())?)
            }
            EngineKind::Sled => {
                Arc::new(StoreEngine::open(SledStore::open(dir, options)?, cache())?)
            }
            EngineKind::Memory => Arc::new(StoreEngine::open(MemoryStore::default(), None)?),
        })
    })
}

/// The engines' libraries assert where their files surprise them. Nothing of ours is half-done while
/// `open` runs, so a panic is one more way of not opening.
fn without_panic<T>(
    kind: EngineKind,
    open: impl FnOnce() -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(open)).unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(EngineError::Unusable {
            engine: kind.as_str(),
            why: message.unwrap_or("its library panicked").to_owned(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_during_a_migration_does_not_suggest_deleting_keys() {
        let (engine, what) = ("fjall", "flush");
        let full = EngineError::Full { engine, what };
        assert!(full.to_string().contains("delete keys"));
        let text = migration_error(EngineKind::Sled, full).to_string();
        assert!(text.starts_with("the sled engine cannot migrate"), "{text}");
        assert!(!text.contains("delete keys"), "{text}");
    }

    #[test]
    fn the_caches_grow_with_the_budget_and_stay_inside_it() {
        let mut previous = 0;
        for budget in (27..44).map(|bits| 1_u64 << bits) {
            let options = EngineOptions::for_budget(budget);
            let total = options.cache_bytes + options.row_cache_bytes + options.write_buffer_bytes;
            assert!((budget / 4..budget / 4 * 3).contains(&total), "{options:?}");
            assert!(options.cache_bytes > previous, "{options:?}");
            previous = options.cache_bytes;
        }
    }

    #[test]
    fn names_round_trip_and_an_unknown_one_is_told_the_choice() {
        for kind in EngineKind::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
        }
        let error = "rocksdb"
            .parse::<EngineKind>()
            .expect_err("it is not there");
        assert!(error.to_string().contains("`fjall`, `sled` or `memory`"));
    }
}
