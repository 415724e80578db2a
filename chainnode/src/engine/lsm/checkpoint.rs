//! Checkpoints: read-only stores that consist of hard links to the tables of another.
//!
//! Tables are immutable, so a checkpoint takes disk space only once their own store has dropped them.
#![allow(clippy::disallowed_methods, reason = "runtime: creates a directory")]

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use super::error::Error;
use super::snapshot::LsmSnapshot;
use super::state::Storage;
use super::version::{Fragment, SortedRun, Version};
use super::{keys, manifest};
use crate::engine::store::{Space, Span};
use crate::engine::{EngineError, EngineOptions};

/// The memory for the filters and indexes of an open checkpoint, which is outside the budget.
const CACHE_BYTES: u64 = 1 << 20;

/// Creates a checkpoint of the flushed entries of `ranges`, which ascend and are not empty.
pub(super) fn create(
    storage: &Storage,
    ranges: &[(Space, Span<'_>)],
    dir: &Path,
) -> Result<(), Error> {
    let mut version = Version::default();
    for run in &storage.version().runs {
        let mut parts = Vec::new();
        for wanted in ranges.iter().map(|(space, span)| keys::span(*space, *span)) {
            for Fragment { table, keys } in run.within(&wanted) {
                let start = Ord::max(&keys.start, &wanted.start).clone();
                let keys = start..Ord::min(&keys.end, &wanted.end).clone();
                let table = Arc::clone(table);
                parts.push(Fragment { table, keys });
            }
        }
        version.runs.push(SortedRun(parts));
    }
    fs::create_dir_all(dir)?;
    for id in version.tables().into_keys() {
        match storage.dir.link(id, dir) {
            // A lost file must not cost the rows of the others.
            Err(why) if why.kind() == io::ErrorKind::NotFound => {}
            linked => linked?,
        }
    }
    Ok(manifest::write_checkpoint(dir, &version)?)
}

/// An open checkpoint. It has no compaction thread.
pub(in crate::engine) struct Checkpoint(Storage);

impl Checkpoint {
    pub(in crate::engine) fn open(dir: &Path) -> Result<Self, EngineError> {
        let options = EngineOptions {
            cache_bytes: CACHE_BYTES,
            row_cache_bytes: 0,
            ..EngineOptions::default()
        };
        Storage::open_with(dir, options, manifest::LostTables::Skip)
            .map(Self)
            .map_err(|why| why.during("open"))
    }

    pub(in crate::engine) fn snapshot(&self) -> LsmSnapshot<'_> {
        LsmSnapshot {
            storage: &self.0,
            state: self.0.state.read().clone(),
        }
    }
}
