//! A master's data directory: its identity file, its lock, and the marker that it has been used.

use std::io;
use std::path::{Path, PathBuf};

use catena_daemon::atomic_file::replace;
use catena_daemon::data_dir::{DirLock, IDENTITY_FILE, random_u128, read_if_exists, try_lock};
use catena_proto::ids::{ClusterId, DiskId, MasterId};
use serde::{Deserialize, Serialize};

use crate::raft::StartError;

const FORMAT: u32 = 1;

/// The contents of `identity.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    cluster_id: ClusterId,
    master_id: MasterId,
    /// The random ID of the directory. It ties the log's segments and the master's votes to this
    /// directory.
    disk_id: DiskId,
    /// True once the log has held metadata. An empty log then means that the log and its votes are
    /// lost.
    log_used: bool,
    /// CRC-32 of the other fields, in this order, as text.
    checksum: u32,
}

impl IdentityFile {
    fn sum(&self) -> u32 {
        let text = format!(
            "{} {} {} {} {}",
            self.format, self.cluster_id, self.master_id, self.disk_id, self.log_used
        );
        crc32fast::hash(text.as_bytes())
    }
}

/// A master's data directory, locked by this process until it is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    dir: PathBuf,
    identity: IdentityFile,
    _lock: DirLock,
}

impl DataDir {
    /// Locks and opens the directory. An empty one is initialized only if `may_initialize` is true,
    /// because a master that has lost its votes must not vote again.
    pub(crate) fn open(
        dir: &Path,
        cluster: ClusterId,
        me: MasterId,
        may_initialize: bool,
    ) -> Result<Self, StartError> {
        let failed = |error| StartError::disk(dir, &error);
        let Some(lock) = try_lock(dir).map_err(failed)? else {
            return Err(StartError::InUse {
                dir: dir.to_owned(),
            });
        };
        let found = read(dir)?;
        if let Some(found) = &found
            && (found.cluster_id != cluster || found.master_id != me)
        {
            return Err(StartError::NotOurs {
                dir: dir.to_owned(),
                master: found.master_id,
                cluster: found.cluster_id,
            });
        }
        // A first start that was killed before its log existed has cast no vote, and may begin
        // again.
        let used = found.as_ref().is_some_and(|found| found.log_used);
        if !used && !may_initialize {
            return Err(StartError::EmptyFolder {
                dir: dir.to_owned(),
            });
        }
        let identity = match found {
            Some(found) => found,
            None => fresh(dir, cluster, me)?,
        };
        Ok(Self {
            dir: dir.to_owned(),
            identity,
            _lock: lock,
        })
    }

    /// Returns the random ID of the directory.
    pub(crate) const fn disk(&self) -> DiskId {
        self.identity.disk_id
    }

    /// Returns true if the log has ever held metadata.
    pub(crate) const fn is_log_used(&self) -> bool {
        self.identity.log_used
    }

    /// Durably records that the log holds metadata.
    pub(crate) fn mark_log_used(&mut self) -> Result<(), StartError> {
        if !self.identity.log_used {
            self.identity.log_used = true;
            write(&self.dir, &mut self.identity)
                .map_err(|error| StartError::disk(&self.dir, &error))?;
        }
        Ok(())
    }

    /// Returns the directory of the Raft log.
    pub(crate) fn log_dir(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Returns the directory of the Raft snapshot.
    pub(crate) fn snapshot_dir(&self) -> PathBuf {
        self.dir.join("state")
    }
}

/// Returns true if a master has been started on this directory before.
#[must_use]
pub fn is_used(dir: &Path) -> bool {
    dir.join(IDENTITY_FILE).exists()
}

fn fresh(dir: &Path, cluster: ClusterId, me: MasterId) -> Result<IdentityFile, StartError> {
    let random = random_u128().map_err(|error| StartError::disk(dir, &error))?;
    let mut identity = IdentityFile {
        format: FORMAT,
        cluster_id: cluster,
        master_id: me,
        disk_id: DiskId::new(random),
        log_used: false,
        checksum: 0,
    };
    write(dir, &mut identity).map_err(|error| StartError::disk(dir, &error))?;
    Ok(identity)
}

fn read(dir: &Path) -> Result<Option<IdentityFile>, StartError> {
    let corrupt = |why: String| StartError::Damaged {
        what: dir.join(IDENTITY_FILE),
        why,
    };
    let text = read_if_exists(dir, IDENTITY_FILE).map_err(|why| StartError::disk(dir, &why))?;
    let Some(text) = text else {
        return Ok(None);
    };
    let found: IdentityFile =
        serde_json::from_slice(&text).map_err(|why| corrupt(why.to_string()))?;
    if found.format != FORMAT {
        return Err(corrupt(format!(
            "unsupported format {}; this build reads format {FORMAT}",
            found.format
        )));
    }
    if found.checksum != found.sum() {
        return Err(corrupt("checksum mismatch".to_owned()));
    }
    Ok(Some(found))
}

fn write(dir: &Path, file: &mut IdentityFile) -> io::Result<()> {
    file.checksum = file.sum();
    replace(dir, IDENTITY_FILE, &serde_json::to_vec_pretty(file)?)
}
