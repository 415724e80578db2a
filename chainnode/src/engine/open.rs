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

use super::fjall::FjallStore;
use super::memory::MemoryStore;
use super::row_cache::RowCache;
use super::sled::SledStore;
use super::tables::Tables;
use super::{EngineError, SharedEngine};

/// Default of [`EngineOptions::cache_bytes`]: a read that finds its block here costs half of one that asks the
/// operating system; it holds a million small rows, and grows only to what is read.
pub const CACHE_BYTES_DEFAULT: u64 = 256 << 20;
/// Default of [`EngineOptions::row_cache_bytes`]: a quarter of a million small rows, read for a fifth of what
/// the engines take.
pub const ROW_CACHE_BYTES_DEFAULT: u64 = 64 << 20;
/// Default of [`EngineOptions::write_buffer_bytes`]: the larger, the less often the same rows are merged again (see
/// `docs/decisions/038-larger-tables.md`), and the more of a busy key's changes never reach the disk.
pub const WRITE_BUFFER_BYTES_DEFAULT: u64 = 64 << 20;

/// The engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EngineKind {
    /// A log-structured merge tree; the default.
    #[default]
    Fjall,
    /// A lock-free tree on a log of its own.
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
    /// Changes that gather in memory before fjall has them, in bytes. While they are written out no others are applied.
    pub write_buffer_bytes: u64,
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

/// Opens the engine in the folder of its own name inside `dir`, or makes it there. The memory engine leaves `dir` alone.
///
/// A node that changes its engine thus starts with an empty state, as with a
/// new disk, and never reads another engine's files.
///
/// # Errors
/// [`EngineError::Unusable`] if its files do not fit together, [`EngineError::Format`] if another build wrote them.
pub fn open(
    kind: EngineKind,
    dir: &Path,
    options: EngineOptions,
) -> Result<SharedEngine, EngineError> {
    let folder = dir.join(kind.as_str());
    if kind != EngineKind::Memory && !folder.exists() {
        // Made aside and put in place whole: a process that is killed meanwhile leaves nothing half made.
        let new = dir.join(format!("{}.new", kind.as_str()));
        let failed = |why: io::Error| EngineError::Failed {
            engine: kind.as_str(),
            what: "make its folder",
            why: why.to_string(),
        };
        match std::fs::remove_dir_all(&new) {
            Err(why) if why.kind() != std::io::ErrorKind::NotFound => return Err(failed(why)),
            _ => {}
        }
        open_in(kind, &new, options)?.flush()?;
        // The libraries sync their files, and not each folder that these are in: a power cut would take a state
        // that was flushed, and the log that was trimmed for it would not bring it back.
        sync_all(&new).map_err(failed)?;
        std::fs::rename(&new, &folder).map_err(failed)?;
        for parent in [Some(dir), dir.parent()].into_iter().flatten() {
            sync(parent).map_err(failed)?;
        }
    }
    open_in(kind, &folder, options)
}

/// Returns whether the default engine's state in `dir` is still that of catena 0.2.
pub(crate) fn needs_migration(dir: &Path) -> bool {
    dir.join("fjall").exists() && !dir.join("lsm").exists()
}

/// Makes all that is in a folder durable, and its names.
fn sync_all(folder: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_all(&entry.path())?;
        } else {
            sync(&entry.path())?;
        }
    }
    sync(folder)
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
pub(super) fn is_of_the_disk(error: &io::Error) -> bool {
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
    // The engines' libraries assert where their files surprise them. Nothing of
    // ours is half-done then, so a panic is one more way of not opening.
    let opened = catch_unwind(AssertUnwindSafe(|| -> Result<SharedEngine, EngineError> {
        let cache = || Some(RowCache::new(options.row_cache_bytes));
        Ok(match kind {
            EngineKind::Fjall => Arc::new(Tables::open(FjallStore::open(dir, options)?, cache())?),
            EngineKind::Sled => Arc::new(Tables::open(SledStore::open(dir, options)?, cache())?),
            EngineKind::Memory => Arc::new(Tables::open(MemoryStore::default(), None)?),
        })
    }));
    opened.unwrap_or_else(|panic| {
        let said = panic.downcast_ref::<String>().map(String::as_str);
        let said = said.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(EngineError::Unusable {
            engine: kind.as_str(),
            why: said.unwrap_or("its library panicked").to_owned(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
