//! A redundant copy of each replica's newest epoch, outside the log.
//!
//! Corruption may remove the newest metadata from the log and leave an older version. A replica
//! that trusted it would return to an epoch that its peers know it has left (C1), where it could
//! repair from and serve with removed members. Recovery checks the log against these files to
//! prevent that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use catena_daemon::atomic_file::replace;
use catena_proto::ids::{Epoch, ShardId};

use super::reserve::Reserve;
use crate::replica::Meta;

const CHECKSUM_BYTES: usize = 4;
/// The prefix of each file name; the shard id follows.
const PREFIX: &str = "shard-";

/// The writer of the epoch files, one per shard.
#[derive(Debug)]
pub(crate) struct EpochFiles {
    dir: PathBuf,
    reserve: Arc<Reserve>,
    stored: BTreeMap<ShardId, Epoch>,
}

impl EpochFiles {
    pub(crate) const fn new(dir: PathBuf, reserve: Arc<Reserve>) -> Self {
        Self {
            dir,
            reserve,
            stored: BTreeMap::new(),
        }
    }

    /// Stores `meta` if its epoch is newer. On a full disk the older file stays, which is safe
    /// while the log is intact.
    pub(crate) fn persist(&mut self, shard: ShardId, meta: &Meta) {
        let epoch = meta.chain.epoch;
        if self
            .stored
            .get(&shard)
            .is_some_and(|stored| *stored >= epoch)
        {
            return;
        }
        let mut bytes = meta.encode().to_vec();
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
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

    /// Removes the file of a shard that has ended.
    pub(crate) fn remove(&mut self, shard: ShardId) {
        self.stored.remove(&shard);
        // A file that stays starts an empty replica, which is then forgotten again.
        let _ = std::fs::remove_file(self.dir.join(name(shard)));
    }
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
