//! The migration of a state of catena 0.2 that has lost a file or a part of one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use catena_chainnode::engine::{EngineError, EngineKind, EngineOptions, PageLimit, open};
use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};

use crate::compat::fixture;

fn files(dir: &Path) -> Vec<PathBuf> {
    if !dir.is_dir() {
        return vec![dir.to_owned()];
    }
    let entries = fs::read_dir(dir).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.flat_map(|path| files(&path)).collect()
}

/// The contents of a shard.
#[derive(Debug, PartialEq)]
struct Shard {
    applied: Seq,
    /// The version of each key.
    versions: BTreeMap<Bytes, Seq>,
}

/// Migrates the state of a fixture, and returns its two shards.
fn migrate(kind: EngineKind, dir: &Path) -> Result<[Shard; 2], EngineError> {
    let engine = open::open(kind, &dir.join("state"), EngineOptions::default())?;
    let view = engine.view()?;
    let limit = PageLimit {
        rows: usize::MAX,
        bytes: usize::MAX,
    };
    let rows = view.page(&KeyRange::all(), limit, false)?.rows;
    let mut first: BTreeMap<_, _> = rows
        .into_iter()
        .map(|(key, row)| (key, row.version))
        .collect();
    let second = first.split_off(&b"z"[..]);
    let shard = |id, versions| -> Result<_, EngineError> {
        let applied = view.progress(ShardId::new(id))?.applied;
        Ok(Shard { applied, versions })
    };
    Ok([shard(1, first)?, shard(2, second)?])
}

/// Returns true if `found` can be an earlier state of `all`. The log replays the rest.
fn is_prefix(found: &Shard, all: &Shard) -> bool {
    let mut older = all
        .versions
        .iter()
        .filter(|(_, seq)| **seq <= found.applied);
    older.all(|(key, seq)| found.versions.get(key) == Some(seq))
        && found.versions.values().all(|seq| *seq <= found.applied)
        && (found.applied < all.applied || found == all)
}

#[test]
fn a_state_that_lost_a_file_is_refused_or_has_the_rows_of_its_position() {
    for kind in [EngineKind::Fjall, EngineKind::Sled] {
        let unpack = || fixture::unpack(&format!("node-{kind}"));
        let (all, intact) = (migrate(kind, unpack().path()).expect("a state"), unpack());
        let files = files(&intact.path().join("state"));
        let name = |file: &PathBuf| file.strip_prefix(intact.path()).expect("inside").to_owned();
        for (harmed, is_removed) in files.iter().flat_map(|file| [(file, true), (file, false)]) {
            let dir = tempfile::tempdir().expect("a directory");
            for file in &files {
                let (to, mut bytes) = (dir.path().join(name(file)), fs::read(file).expect("read"));
                fs::create_dir_all(to.parent().expect("a parent")).expect("a directory");
                if file == harmed && is_removed {
                    continue;
                } else if file == harmed {
                    bytes.truncate(bytes.len() / 2);
                }
                fs::write(to, bytes).expect("written");
            }
            let found = migrate(kind, dir.path());
            let is_right = match &found {
                Ok(found) => found.iter().zip(&all).all(|(one, all)| is_prefix(one, all)),
                Err(why) => matches!(why, EngineError::Unusable { .. }),
            };
            assert!(
                is_right,
                "{:?}, removed: {is_removed}: {found:?}",
                name(harmed)
            );
        }
    }
}
