//! Assembles a snapshot from its chunks, validates it, and installs it.

use std::io::Cursor;

use catena_proto::ids::{ClusterId, MasterId};
use openraft::error::{InstallSnapshotError, SnapshotMismatch};
use openraft::raft::{InstallSnapshotRequest, InstallSnapshotResponse};
use openraft::{Raft, Snapshot, SnapshotSegmentId};
use tokio::sync::Mutex;
use tonic::Status;

use super::{ended, invalid};
use crate::raft::storage::snapshot;
use crate::raft::types::{MasterRaft, SNAPSHOT_BYTES_MAX, SnapshotMeta};

/// A partly received snapshot.
struct Receiving {
    meta: SnapshotMeta,
    bytes: Vec<u8>,
}

/// The reason why a chunk was not accepted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChunkError {
    /// The chunk does not continue the snapshot being received. The sender restarts the transfer.
    #[error(transparent)]
    OutOfOrder(InstallSnapshotError),
    /// The snapshot is invalid, or this master is shutting down.
    #[error("{}", .0.message())]
    Failed(#[from] Status),
}

/// The receiver of snapshot chunks.
pub(crate) struct SnapshotReceiver {
    cluster: ClusterId,
    /// The one snapshot being received. A leader sends one at a time, and a new leader's replaces
    /// it.
    receiving: Mutex<Option<Receiving>>,
}

impl SnapshotReceiver {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            receiving: Mutex::default(),
        }
    }

    /// Handles one chunk, and returns the response for its sender.
    pub(super) async fn receive(
        &self,
        raft: &Raft<MasterRaft>,
        chunk: InstallSnapshotRequest<MasterRaft>,
    ) -> Result<InstallSnapshotResponse<MasterId>, ChunkError> {
        let vote = chunk.vote;
        let mine = raft.with_raft_state(|state| *state.vote_ref());
        let mine = mine.await.map_err(ended)?;
        if vote < mine {
            // The sender is a deposed leader, and learns that from the vote.
            return Ok(InstallSnapshotResponse { vote: mine });
        }
        let Some(complete) = self.store(chunk).await? else {
            return Ok(InstallSnapshotResponse { vote: mine });
        };
        // Validate first: openraft stops on a snapshot that it cannot install.
        let (cluster, bytes) = (self.cluster, complete.bytes);
        let decoded = tokio::task::spawn_blocking(move || {
            snapshot::decode(cluster, &bytes).map(|decoded| (decoded.meta, bytes))
        })
        .await
        .map_err(ended)?;
        let bytes = match decoded {
            Ok((meta, bytes)) if meta == complete.meta => bytes,
            Ok((meta, _)) => {
                let announced = complete.meta;
                let why = format!("the snapshot covers {meta}, but was announced as {announced}");
                return Err(invalid(why).into());
            }
            Err(error) => return Err(invalid(error.to_string()).into()),
        };
        let snapshot = Snapshot {
            meta: complete.meta,
            snapshot: Box::new(Cursor::new(bytes)),
        };
        let installed = raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(ended)?;
        Ok(installed.into())
    }

    /// Stores one chunk of a snapshot. Returns the complete snapshot after the last chunk.
    async fn store(
        &self,
        chunk: InstallSnapshotRequest<MasterRaft>,
    ) -> Result<Option<Receiving>, ChunkError> {
        let mut receiving = self.receiving.lock().await;
        if chunk.offset == 0 {
            *receiving = Some(Receiving {
                meta: chunk.meta.clone(),
                bytes: Vec::new(),
            });
        }
        let expected = receiving
            .as_ref()
            .filter(|held| held.meta == chunk.meta)
            .map(|held| held.bytes.len() as u64);
        let Some(held) = receiving
            .as_mut()
            .filter(|_| expected == Some(chunk.offset))
        else {
            let segment = |offset| SnapshotSegmentId {
                id: chunk.meta.snapshot_id.clone(),
                offset,
            };
            let mismatch = SnapshotMismatch {
                expect: segment(expected.unwrap_or(0)),
                got: segment(chunk.offset),
            };
            return Err(ChunkError::OutOfOrder(mismatch.into()));
        };
        if held.bytes.len() + chunk.data.len() > SNAPSHOT_BYTES_MAX {
            *receiving = None;
            let why = format!("the snapshot exceeds {SNAPSHOT_BYTES_MAX} bytes");
            return Err(invalid(why).into());
        }
        held.bytes.extend_from_slice(&chunk.data);
        Ok(if chunk.done { receiving.take() } else { None })
    }
}
