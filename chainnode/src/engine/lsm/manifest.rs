//! The file that names the current version. Replacing it is the store's only commit point.
//!
//! Layout: `crc32 | format (u32) | run count | runs`. A run is `fragment count | fragments`; a
//! fragment is the four numbers of [`TableInfo`], then its first key and its end key, each after
//! its length. Numbers are little-endian, and u64 unless stated.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads and replaces the engine's manifest"
)]

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io::{self, Write};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::super::open;
use super::error::Error;
use super::keys::KeySpan;
use super::sstable::{TableDir, TableInfo};
use super::version::{Fragment, SortedRun, Version};

/// The manifest's format version, which is the format level that introduced this layout.
pub(super) const FORMAT: u32 = 3;
const NAME: &str = "manifest";
const NEW_NAME: &str = "manifest.new";

/// The manifest of an open store.
pub(super) struct Manifest {
    /// The version on disk. Its tables stay until another version is durable.
    durable: Arc<Version>,
}

impl Manifest {
    /// Writes the manifest of an empty store.
    pub(super) fn create(dir: &TableDir) -> Result<(), Error> {
        let durable = Arc::default();
        Self { durable }.write(dir, &Arc::default())
    }

    /// Opens the tables of the manifest in `dir`, and removes those that a crash left behind.
    pub(super) fn open(dir: &TableDir) -> Result<Self, Error> {
        let on_disk = dir.list()?;
        let raw = match fs::read(dir.path().join(NAME)) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => {
                return Err(Error::Corrupt("the manifest is missing".into()));
            }
            raw => raw?,
        };
        let (mut version, mut tables) = (Version::default(), BTreeMap::new());
        for fragments in decode(&raw)?.into_iter().filter(|run| !run.is_empty()) {
            let mut run = SortedRun::default();
            for (info, keys) in fragments {
                let table = Arc::clone(match tables.entry(info.id) {
                    Entry::Occupied(open) => open.into_mut(),
                    Entry::Vacant(new) => new.insert(Arc::new(dir.open(info)?)),
                });
                run.0.push(Fragment { table, keys });
            }
            version.runs.push(run);
        }
        // The process may have been killed between the rename and its sync. Until this sync, a
        // power cut brings back the previous manifest, which needs the tables removed below.
        open::sync(dir.path())?;
        for id in on_disk.into_iter().filter(|id| !tables.contains_key(id)) {
            dir.remove(id)?;
        }
        let durable = Arc::new(version);
        Ok(Self { durable })
    }

    pub(super) const fn version(&self) -> &Arc<Version> {
        &self.durable
    }

    /// Makes `version` durable. After [`Error::Full`] or [`Error::NoDescriptor`] the previous version
    /// is still in place.
    pub(super) fn write(&mut self, dir: &TableDir, version: &Arc<Version>) -> Result<(), Error> {
        let new = dir.path().join(NEW_NAME);
        let mut file = File::create(&new)?;
        file.write_all(&encode(version))?;
        file.sync_all()?;
        // The names of new tables must be durable before the manifest that refers to them.
        let directory = File::open(dir.path())?;
        directory.sync_all()?;
        fs::rename(&new, dir.path().join(NAME))?;
        let tables = version.tables();
        tables.values().for_each(|table| table.set_obsolete(false));
        // After a failure here either version may be on disk, so it is never retried.
        directory.sync_all().map_err(Error::Disk)?;
        for (id, table) in self.durable.tables() {
            table.set_obsolete(!tables.contains_key(&id));
        }
        self.durable = Arc::clone(version);
        Ok(())
    }
}

fn encode(version: &Version) -> Vec<u8> {
    let mut body = Vec::new();
    body.put_u32_le(FORMAT);
    body.put_u64_le(version.runs.len() as u64);
    for run in &version.runs {
        body.put_u64_le(run.0.len() as u64);
        for Fragment { table, keys } in &run.0 {
            body.put_u64_le(table.info.id);
            body.put_u64_le(table.info.bytes);
            body.put_u64_le(table.info.key_bytes_mean);
            body.put_u64_le(table.info.metadata_checksum);
            for key in [&keys.start, &keys.end] {
                body.put_u64_le(key.len() as u64);
                body.put_slice(key);
            }
        }
    }
    [&crc32fast::hash(&body).to_le_bytes(), &body[..]].concat()
}

type DecodedRun = Vec<(TableInfo, KeySpan)>;

fn decode(mut raw: &[u8]) -> Result<Vec<DecodedRun>, Error> {
    let corrupt = || Error::Corrupt("the manifest does not match its checksum".into());
    if raw.try_get_u32_le().ok() != Some(crc32fast::hash(raw)) {
        return Err(corrupt());
    }
    match raw.try_get_u32_le().map_err(|_| corrupt())? {
        FORMAT => {
            decode_list(&mut raw, |raw| decode_list(raw, decode_fragment)).ok_or_else(corrupt)
        }
        other => Err(Error::Format(other)),
    }
}

fn decode_list<T>(raw: &mut &[u8], item: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..raw.try_get_u64_le().ok()?).map(|_| item(raw)).collect()
}

fn decode_fragment(raw: &mut &[u8]) -> Option<(TableInfo, KeySpan)> {
    let info = TableInfo {
        id: raw.try_get_u64_le().ok()?,
        bytes: raw.try_get_u64_le().ok()?,
        key_bytes_mean: raw.try_get_u64_le().ok()?,
        metadata_checksum: raw.try_get_u64_le().ok()?,
    };
    let mut key = || {
        let len = usize::try_from(raw.try_get_u64_le().ok()?).ok()?;
        raw.split_off(..len).map(Bytes::copy_from_slice)
    };
    Some((info, key()?..key()?))
}
