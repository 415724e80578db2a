//! Copies a longer log from a master that cannot get elected, to a master that then can.
//!
//! Raft elects only a master whose log is at least as long as those of its voters, and only a leader
//! sends entries. If the longest log belongs to a master that can be dialed but cannot dial, there
//! would never be a leader. So a master that reaches a majority without a leader fetches that log.
//!
//! This is safe because the result is a state that Raft itself produces:
//!
//! - The source's log is a durable prefix of the log of the leader that wrote its last entry. That
//!   leader has every entry that was or will be committed up to its term.
//! - The receiver first grants a vote in a new term to the source's log. openraft checks atomically
//!   that this log is at least as long as its own, and from then on rejects all earlier leaders. So
//!   the copy overwrites no entry that the receiver has acknowledged and that can be committed.
//! - The vote names [`MasterId::ZERO`], which is no master and loses to each real one of that term.
//!   As soon as the receiver follows a real leader, openraft rejects the rest of the copy.
//! - The copy creates no entry, and commits nothing that was not committed.

use std::time::Duration;

use catena_proto::ids::MasterId;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use openraft::Raft;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, InstallSnapshotRequest, VoteRequest};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::network::Peer;
use super::snapshots::{ChunkError, SnapshotReceiver};
use crate::raft::storage::log_store::LogMonitor;
use crate::raft::types::{Entry, LogId, MasterRaft, SNAPSHOT_CHUNK_BYTES, SnapshotMeta, Vote};

/// The payload of `FetchLog`. Its JSON names are part of the protocol, as are those of [`Part`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct FetchRequest {
    pub(super) requester: MasterId,
    /// The requester's last committed entry. Every longer log has it too.
    committed: Option<LogId>,
}

/// One response of `FetchLog`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Part {
    /// The first part: the source's vote and the end of its log.
    Start {
        vote: Vote,
        last_log_id: Option<LogId>,
    },
    /// A chunk of the snapshot that replaces purged entries.
    Snapshot {
        meta: SnapshotMeta,
        offset: u64,
        data: Vec<u8>,
        done: bool,
    },
    /// The next entry.
    Entry(Entry),
}

/// The reason why a log was not read or copied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error(transparent)]
    Stopped(#[from] Fatal<MasterId>),
    #[error(transparent)]
    Raft(#[from] RaftError<MasterId>),
    #[error("the snapshot is missing")]
    NoSnapshot,
    #[error("the log has changed meanwhile")]
    LogChanged,
    #[error("{}", .0.message())]
    Source(Status),
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("the response does not start with the end of the log")]
    NoStart,
    #[error("the response is incomplete or out of order")]
    OutOfOrder,
    #[error(transparent)]
    Chunk(#[from] ChunkError),
    #[error("this master has taken part in an election or received entries meanwhile")]
    Overtaken,
}

/// Returns the parts of this master's log that follow the requester's committed entry.
pub(super) async fn read(
    raft: &Raft<MasterRaft>,
    log: &LogMonitor,
    request: FetchRequest,
) -> Result<impl Iterator<Item = Part> + Send + use<>, FetchError> {
    // A leader's entry must not leave it before it is durable, or a restart could reuse its ID.
    // openraft runs this closure between writes.
    let log = log.clone();
    let state = raft.with_raft_state(move |_| (log.position(), log.entries()));
    let ((vote, last_log_id), (purged, mut entries)) = state.await?;
    let mut base = request.committed;
    let mut snapshot = None;
    if base < purged {
        let stored = raft.get_snapshot().await?;
        let stored = stored.ok_or(FetchError::NoSnapshot)?;
        base = stored.meta.last_log_id;
        snapshot = Some((stored.meta, stored.snapshot.into_inner()));
    }
    // The snapshot was read after the entries, so the two may not fit together.
    if base < purged || base > last_log_id {
        return Err(FetchError::LogChanged);
    }
    entries.retain(|entry| Some(entry.log_id.index) > base.map(|id| id.index));
    let chunks = snapshot.into_iter().flat_map(|(meta, bytes)| {
        let offsets = (0..bytes.len()).step_by(SNAPSHOT_CHUNK_BYTES);
        offsets.map(move |offset| {
            let end = bytes.len().min(offset + SNAPSHOT_CHUNK_BYTES);
            Part::Snapshot {
                meta: meta.clone(),
                offset: offset as u64,
                data: bytes[offset..end].to_vec(),
                done: end == bytes.len(),
            }
        })
    });
    let start = std::iter::once(Part::Start { vote, last_log_id });
    Ok(start
        .chain(chunks)
        .chain(entries.into_iter().map(Part::Entry)))
}

/// Replaces this master's log with the longer one of `source`. `timeout` limits each part.
///
/// # Errors
/// After a failure, the log is a valid one, which may be shorter than before.
pub(crate) async fn fetch(
    raft: &Raft<MasterRaft>,
    snapshots: &SnapshotReceiver,
    me: MasterId,
    mut source: Peer,
    timeout: Duration,
) -> Result<(), FetchError> {
    let committed = raft.with_raft_state(|state| state.committed).await?;
    let request = FetchRequest {
        requester: me,
        committed,
    };
    let replies = within(timeout, source.fetch_log(&request)).await?;
    let parts = futures::stream::try_unfold(replies, |mut replies| async move {
        let Some(reply) = within(timeout, replies.message()).await? else {
            return Ok(None);
        };
        let part = serde_json::from_slice(&reply.payload)?;
        Ok(Some((part, replies)))
    });
    adopt(raft, snapshots, committed, parts.boxed()).await
}

/// Makes `parts` this master's log after `committed`, unless they end before its own log does.
async fn adopt(
    raft: &Raft<MasterRaft>,
    snapshots: &SnapshotReceiver,
    committed: Option<LogId>,
    mut parts: BoxStream<'_, Result<Part, FetchError>>,
) -> Result<(), FetchError> {
    let Some(Part::Start { vote, last_log_id }) = parts.try_next().await? else {
        return Err(FetchError::NoStart);
    };
    let own_vote = raft.with_raft_state(|state| *state.vote_ref()).await?;
    let term = own_vote.leader_id.term.max(vote.leader_id.term);
    let mut vote = Vote::new(term.saturating_add(1), MasterId::ZERO);
    let voted = raft.vote(VoteRequest::new(vote, last_log_id)).await?;
    if !voted.vote_granted {
        return Err(FetchError::Overtaken);
    }
    // openraft takes entries only from a leader, whose vote is committed.
    vote.commit();

    let mut batch = AppendEntriesRequest {
        vote,
        prev_log_id: committed,
        entries: Vec::new(),
        // The source is no leader, so only a later leader can commit these entries.
        leader_commit: None,
    };
    let mut received = committed;
    while received < last_log_id {
        match parts.try_next().await? {
            Some(Part::Snapshot {
                meta,
                offset,
                data,
                done,
            }) if batch.entries.is_empty() => {
                if done {
                    received = meta.last_log_id;
                    batch.prev_log_id = received;
                }
                let chunk = InstallSnapshotRequest {
                    vote,
                    meta,
                    offset,
                    data,
                    done,
                };
                if snapshots.receive(raft, chunk).await?.vote > vote {
                    return Err(FetchError::Overtaken);
                }
            }
            Some(Part::Entry(entry)) if follows(received, entry.log_id) => {
                received = Some(entry.log_id);
                batch.entries.push(entry);
            }
            _ => return Err(FetchError::OutOfOrder),
        }
    }
    // One append takes one fsync. The entries are no more than the log holds in memory anyway.
    if raft.append_entries(batch).await?.is_success() {
        Ok(())
    } else {
        Err(FetchError::Overtaken)
    }
}

async fn within<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, FetchError> {
    match tokio::time::timeout(timeout, call).await {
        Ok(response) => response.map_err(FetchError::Source),
        Err(_) => Err(FetchError::TimedOut(timeout)),
    }
}

/// Returns true if an entry with the ID `next` can follow the entry `previous` in a log.
fn follows(previous: Option<LogId>, next: LogId) -> bool {
    Some(next) > previous && next.index == previous.map_or(0, |id| id.index.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::ClusterId;
    use catena_proto::level::ProtocolRange;
    use catena_testkit::eventually;
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::raft::{InitMode, RaftConfig, RaftHandle};

    const CLUSTER: ClusterId = ClusterId::new(1);

    /// Returns the IDs of a log whose entries have these terms.
    fn log(terms: &[u64]) -> Vec<LogId> {
        let id = |(index, term): (u64, &u64)| {
            LogId::new(CommittedLeaderId::new(*term, MasterId::new(1)), index)
        };
        (0..).zip(terms).map(id).collect()
    }

    /// Offers `sent` to a master, announced as a log that ends with `last`.
    async fn offer(to: &RaftHandle, last: LogId, sent: &[LogId]) -> Result<(), FetchError> {
        let start = Part::Start {
            vote: Vote::new_committed(last.leader_id.term, MasterId::new(1)),
            last_log_id: Some(last),
        };
        let entries = sent.iter().map(|log_id| {
            Part::Entry(Entry {
                log_id: *log_id,
                payload: EntryPayload::Blank,
            })
        });
        let parts = futures::stream::iter(std::iter::once(start).chain(entries).map(Ok));
        let snapshots = SnapshotReceiver::new(CLUSTER);
        adopt(&to.raft, &snapshots, None, parts.boxed()).await
    }

    #[tokio::test]
    async fn only_a_complete_log_that_is_more_recent_replaces_the_own_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let master = RaftHandle::start(RaftConfig {
            cluster: CLUSTER,
            me: MasterId::new(2),
            addr: "127.0.0.1:0".to_owned(),
            http: String::new(),
            listed: [].into(),
            dir: dir.path().to_owned(),
            beginning: Some(InitMode::Join),
            speaks: ProtocolRange::of_this_build("test"),
        });
        let master = master.await.expect("it starts");
        let held = || {
            let (_, entries) = master.elections.log().entries();
            Vec::from_iter(entries.iter().map(|entry| entry.log_id))
        };
        let (older, own, newer) = (log(&[1, 1, 1, 1]), log(&[1, 2, 2]), log(&[1, 3]));
        for broken in [&own[..2], &[own[0], own[2]]] {
            let error = offer(&master, own[2], broken).await.expect_err("refused");
            assert!(matches!(error, FetchError::OutOfOrder), "{error}");
        }
        offer(&master, own[2], &own).await.expect("adopted");
        assert_eq!(held(), own);

        // Each copy is refused until the lease of the previous one has expired.
        eventually("the newer log is adopted", async || {
            offer(&master, older[3], &older).await.expect_err("refused");
            assert_eq!(held(), own);
            offer(&master, newer[1], &newer).await.is_ok()
        })
        .await;
        assert_eq!(held(), newer);
        master.shutdown().await;
    }
}
