//! Opens a master's data directory, and completes what a crash interrupted.
//!
//! The invariant between the two stores: the snapshot on disk covers every purged log entry.
//! Installing a snapshot from the leader takes three durable steps, and a crash may follow each:
//!
//! | step | state after a crash | recovery |
//! |---|---|---|
//! | truncate conflicting entries | a shorter log | none: they were not committed |
//! | store the snapshot | a log that ends before the snapshot | purge it |
//! | purge the log | complete | none |

use std::path::{Path, PathBuf};

use catena_proto::ids::{ClusterId, MasterId};
use openraft::storage::RaftLogStorage;

use data_dir::Folder;
use super::{Alarm, LogStore, StartError, StateMachine, StorageError};
use snapshot;

/// Opens the directory, the log and the state machine, consistent with each other.
pub(super) async fn open(
    dir: PathBuf,
    cluster: ClusterId,
    me: MasterId,
    begins: bool,
    alarm: Alarm,
) -> Result<(Folder, LogStore, StateMachine), StartError> {
    let (mut folder, mut log, machine) =
        blocking(move || read(&dir, cluster, me, begins, &alarm)).await?;
    let repaired = repair(&mut log, &machine).await;
    repaired.map_err(|why| StartError::disk(&folder.log_dir(), &why))?;
    // Also when the log is not new: the first start may have been killed just before this.
    let folder = blocking(move || folder.note_log_used().map(|()| folder)).await?;
    Ok((folder, log, machine))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|why| StartError::Raft(why.to_string()))?
}

fn read(
    dir: &Path,
    cluster: ClusterId,
    me: MasterId,
    begins: bool,
    alarm: &Alarm,
) -> Result<(Folder, LogStore, StateMachine), StartError> {
    let folder = Folder::open(dir, cluster, me, begins)?;
    let mut log = LogStore::open(&folder.log_dir(), folder.disk(), alarm)?;
    if folder.is_log_used() && !log.is_used() {
        let why = "it is empty, and held votes before";
        return Err(StartError::damaged(&folder.log_dir(), &why));
    }
    let snapshots = folder.snapshot_dir();
    let mut machine = StateMachine::open(&snapshots, cluster, me, alarm.clone())?;
    // Release 0.2 purged the log while it was still writing the snapshot.
    if log.purged() > machine.applied() {
        let adopted = snapshot::adopt_unrenamed(&snapshots, cluster, log.purged());
        if !adopted.map_err(|why| StartError::disk(&snapshots, &why))? {
            let why = "the log was purged, and the snapshot that replaces it is missing";
            return Err(StartError::damaged(&snapshots, &why));
        }
        tracing::warn!("completed the interrupted installation of a Raft snapshot");
        machine = StateMachine::open(&snapshots, cluster, me, alarm.clone())?;
    }
    log.purge_only_behind(&machine);
    Ok((folder, log, machine))
}

async fn repair(log: &mut LogStore, machine: &StateMachine) -> Result<(), StorageError> {
    if !log.is_used() {
        log.note_used().await?;
    }
    // openraft compares terms first, and so misses a short log that ends in a later term.
    let end = log.get_log_state().await?.last_log_id.map(|id| id.index);
    match machine.applied() {
        Some(snapshot) if end < Some(snapshot.index) => log.purge(snapshot).await,
        _ => Ok(()),
    }
}
