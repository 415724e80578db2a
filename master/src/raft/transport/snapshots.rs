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
    ) -> Result<Result<InstallSnapshotResponse<MasterId>, InstallSnapshotError>, Status> {
        let vote = chunk.vote;
        let mine = raft.with_raft_state(|state| *state.vote_ref());
        let mine = mine.await.map_err(ended)?;
        if vote < mine {
            // The sender is a deposed leader, and learns that from the vote.
            return Ok(Ok(InstallSnapshotResponse { vote: mine }));
        }
        let complete = match self.store(chunk).await? {
            Err(mismatch) => return Ok(Err(mismatch)),
            Ok(None) => return Ok(Ok(InstallSnapshotResponse { vote: mine })),
            Ok(Some(complete)) => complete,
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
                return Err(invalid(format!(
                    "the snapshot covers {meta}, but was announced as {}",
                    complete.meta
                )));
            }
            Err(error) => return Err(invalid(error.to_string())),
        };
        let snapshot = Snapshot {
            meta: complete.meta,
            snapshot: Box::new(Cursor::new(bytes)),
        };
        let installed = raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(ended)?;
        Ok(Ok(installed.into()))
    }

    /// Stores one chunk of a snapshot. Returns the complete snapshot after the last chunk.
    async fn store(
        &self,
        chunk: InstallSnapshotRequest<MasterRaft>,
    ) -> Result<Result<Option<Receiving>, InstallSnapshotError>, Status> {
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
            // The sender restarts the transfer.
            let segment = |offset| SnapshotSegmentId {
                id: chunk.meta.snapshot_id.clone(),
                offset,
            };
            let mismatch = SnapshotMismatch {
                expect: segment(expected.unwrap_or(0)),
                got: segment(chunk.offset),
            };
            return Ok(Err(mismatch.into()));
        };
        if held.bytes.len() + chunk.data.len() > SNAPSHOT_BYTES_MAX {
            *receiving = None;
            return Err(invalid(format!(
                "the snapshot exceeds {SNAPSHOT_BYTES_MAX} bytes"
            )));
        }
        held.bytes.extend_from_slice(&chunk.data);
        Ok(Ok(if chunk.done { receiving.take() } else { None }))
    }
}
