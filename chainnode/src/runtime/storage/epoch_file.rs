//! A redundant copy of each replica's newest epoch, outside the log.
//!
//! Corruption may remove the newest metadata from the log and leave an older version. A replica
//! that trusted it would return to an epoch that its peers know it has left (C1), where it could
//! repair from and serve with removed members. Recovery checks the log against these files to
//! prevent that.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use catena_daemon::atomic_file::{replace, temporary_path};
use catena_daemon::write_temporary;
use catena_proto::ids::{Epoch, ShardId};

use crate::replica::Meta;
use crate::space::disk::runtime::reserve::Reserve;

const CHECKSUM_BYTES: usize = 4;
/// The prefix of each file name; the shard id follows.
const PREFIX: &str = "shard-";
/// Maximum files that are synced at the same time.
const WRITERS_MAX: usize = 8;

/// The writer of the epoch files, one per shard.
#[derive(Debug)]
pub(crate) struct EpochFiles {
    dir: PathBuf,
    reserve: Arc<Reserve>,
    stored: BTreeMap<ShardId, Epoch>,
    /// The thread that syncs the directory after the last renames.
    dir_sync: Option<JoinHandle<std::io::Result<()>>>,
}

impl Drop for EpochFiles {
    fn drop(&mut self) {
        self.finish_dir_sync();
    }
}

impl EpochFiles {
    pub(crate) const fn new(dir: PathBuf, reserve: Arc<Reserve>) -> Self {
        Self {
            dir,
            reserve,
            stored: BTreeMap::new(),
            dir_sync: None,
        }
    }

    /// Stores `meta` if its epoch is newer. On a full disk the older file stays, which is safe
    /// while the log is intact.
    pub(crate) fn persist(&mut self, shard: ShardId, meta: &Meta) {
        let epoch = meta.chain.epoch;
        if !self.lacks(shard, meta) {
            return;
        }
        let bytes = encode(meta);
        let written = self.reserve.lend_to_file(|| {
            std::fs::create_dir_all(&self.dir)?;
            replace(&self.dir, &name(shard), &bytes)
        });
        match written {
            Ok(()) => {
                self.stored.insert(shard, epoch);
            }
            Err(why) => {
                tracing::warn!(shard = shard.get(), %why, "cannot write the epoch file; the epoch is only in the log")
            }
        }
    }

    fn lacks(&self, shard: ShardId, meta: &Meta) -> bool {
        self.stored.get(&shard) < Some(&meta.chain.epoch)
    }

    /// Runs `sync_log`, which makes `metas` durable in the log, and then stores their newer epochs.
    ///
    /// The node logs nothing else meanwhile, and each file would take two fsyncs. So the files are
    /// written beside `sync_log`, under temporary names, and share one fsync of their directory,
    /// which runs beside the log's next sync.
    pub(crate) fn persist_after<E>(
        &mut self,
        metas: &BTreeMap<ShardId, Meta>,
        sync_log: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        if self.dir_sync.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish_dir_sync();
        }
        let newer = Vec::from_iter(
            metas
                .iter()
                .filter(|(shard, meta)| self.lacks(**shard, meta)),
        );
        if newer.is_empty() {
            return sync_log();
        }
        let dir = &self.dir;
        let are_written = std::thread::scope(|scope| {
            let shares = newer.chunks(newer.len().div_ceil(WRITERS_MAX));
            let writers = Vec::from_iter(shares.map(|share| {
                std::thread::Builder::new().spawn_scoped(scope, move || {
                    share.iter().try_for_each(|(shard, meta)| {
                        write_temporary(dir, &name(**shard), &encode(meta))
                    })
                })
            }));
            sync_log()?;
            let mut results = writers
                .into_iter()
                .map(|writer| writer.ok()?.join().ok()?.ok());
            Ok(results.all(|written| written.is_some()))
        })?;
        let rename = |name: String| std::fs::rename(temporary_path(dir, &name), dir.join(name));
        let are_stored = are_written
            && newer.iter().all(|(shard, _)| rename(name(**shard)).is_ok())
            && self.begin_dir_sync().is_ok();
        for (shard, meta) in newer {
            if are_stored {
                self.stored.insert(*shard, meta.chain.epoch);
            } else {
                // This creates the directory, uses the reserve of a full disk, and logs a failure.
                self.persist(*shard, meta);
            }
        }
        Ok(())
    }

    fn begin_dir_sync(&mut self) -> std::io::Result<()> {
        self.finish_dir_sync();
        let dir = File::open(&self.dir)?;
        self.dir_sync = Some(std::thread::Builder::new().spawn(move || dir.sync_all())?);
        Ok(())
    }

    /// Waits for the directory's sync. If that has failed, each replica's next metadata is stored
    /// again.
    fn finish_dir_sync(&mut self) {
        if let Some(Ok(Err(why))) = self.dir_sync.take().map(JoinHandle::join) {
            tracing::warn!(%why, "cannot sync the epoch files; an epoch may be only in the log");
            self.stored.clear();
        }
    }

    /// Removes the file of a shard that has ended.
    pub(crate) fn remove(&mut self, shard: ShardId) {
        self.stored.remove(&shard);
        // A file that stays starts an empty replica, which is then forgotten again.
        let _ = std::fs::remove_file(self.dir.join(name(shard)));
    }
}

fn encode(meta: &Meta) -> Vec<u8> {
    let mut bytes = meta.encode().to_vec();
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Returns a shard's stored metadata if its file is intact.
pub(crate) fn read(dir: &Path, shard: ShardId) -> Option<Meta> {
    let bytes = Bytes::from(std::fs::read(dir.join(name(shard))).ok()?);
    let end = bytes.len().checked_sub(CHECKSUM_BYTES)?;
    let is_intact = crc32fast::hash(&bytes[..end]).to_le_bytes() == bytes[end..];
    let meta = Meta::decode(bytes.slice(..end)).ok().filter(|_| is_intact);
    meta.filter(|meta| meta.chain.shard == shard)
}

/// Returns the shards that have an epoch file. Corruption may have removed a shard from the log
/// entirely.
pub(crate) fn shards(dir: &Path) -> Vec<ShardId> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let shard = |name: &str| name.strip_prefix(PREFIX)?.parse().ok().map(ShardId::new);
    entries
        .filter_map(|entry| shard(entry.file_name().to_str()?))
        .collect()
}

fn name(shard: ShardId) -> String {
    format!("{PREFIX}{shard}")
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ChainConfig, ChainPhase, KeyRange, Member};
    use catena_proto::ids::{DiskId, NodeId};

    use super::*;

    fn meta(epoch: u64) -> Meta {
        let member = Member {
            node: NodeId::new(1),
            disk: DiskId::new(7),
            joined_epoch: Epoch::new(1),
        };
        Meta {
            chain: ChainConfig {
                shard: ShardId::new(4),
                epoch: Epoch::new(epoch),
                range: KeyRange::all(),
                phase: ChainPhase::Serving,
                recovered: Epoch::ZERO,
                version_target: Default::default(),
                members: vec![member],
            },
            synced_for: None,
            paid: Epoch::ZERO,
            fenced: None,
            descends: Epoch::ZERO,
            data_end: None,
            forks: Vec::new(),
            inherited: catena_proto::ids::Seq::ZERO,
            ceded_for: Epoch::ZERO,
            merged: None,
            floor: Default::default(),
            withheld_after: None,
            detached_at: None,
        }
    }

    /// A start would take a file that is ahead of the log for a sign of corruption.
    #[test]
    fn an_epoch_is_stored_only_once_the_log_has_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let (epochs, shard) = (dir.path().join("epochs"), ShardId::new(4));
        let mut epoch_files = EpochFiles::new(epochs.clone(), Arc::new(Reserve::new(dir.path())));
        for (epoch, synced, stored) in [(1, Ok(()), 1), (2, Err(()), 1), (3, Ok(()), 3)] {
            let metas = BTreeMap::from([(shard, meta(epoch))]);
            assert_eq!(epoch_files.persist_after(&metas, || synced), synced);
            assert_eq!(read(&epochs, shard), Some(meta(stored)));
            assert_eq!(shards(&epochs), [shard]);
        }
    }

    #[test]
    fn newest_epoch_is_kept_and_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().expect("a directory");
        let epochs = dir.path().join("epochs");
        let shard = ShardId::new(4);
        assert_eq!(read(&epochs, shard), None);
        let mut epoch_files = EpochFiles::new(epochs.clone(), Arc::new(Reserve::new(dir.path())));
        epoch_files.persist(shard, &meta(5));
        epoch_files.persist(shard, &meta(3));
        assert_eq!(read(&epochs, shard), Some(meta(5)));
        assert_eq!(read(&epochs, ShardId::new(5)), None);
        assert_eq!(shards(&epochs), [shard]);
        let file = epochs.join(name(shard));
        let mut bytes = std::fs::read(&file).expect("written");
        bytes[9] ^= 1;
        std::fs::write(&file, &bytes).expect("changed");
        assert_eq!(read(&epochs, shard), None);
        std::fs::write(&file, [1]).expect("changed");
        assert_eq!(read(&epochs, shard), None);
    }
}
