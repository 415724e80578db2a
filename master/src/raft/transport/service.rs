//! The server side of the transport: the gRPC service that handles requests from other masters.
//!
//! The addressee of a request is checked before its payload is parsed, so a request from another
//! cluster or to a wrong address changes nothing. Over TLS, every ID by which a request names its
//! sender must be the one in the sender's certificate.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::access::Identity;
use catena_proto::conversion::config::protocol_range;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::wire;
use catena_security::Caller;
use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::error::{InstallSnapshotError, SnapshotMismatch};
use openraft::raft::{
    AppendEntriesRequest, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
};
use openraft::{Raft, Snapshot, SnapshotSegmentId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::address_book::AddressBook;
use super::handshake::{Handshake, LocalMaster};
use crate::raft::storage::snapshot;
use crate::raft::types::{MasterRaft, SNAPSHOT_BYTES_MAX, SnapshotMeta};

/// A partly received snapshot.
struct Receiving {
    meta: SnapshotMeta,
    bytes: Vec<u8>,
}

/// The gRPC service `Raft` of a master.
#[derive(Clone)]
pub struct RaftService {
    cluster: ClusterId,
    local: LocalMaster,
    raft: Raft<MasterRaft>,
    book: AddressBook,
    /// The one snapshot being received. A leader sends one at a time, and a new leader's replaces
    /// it.
    receiving: Arc<Mutex<Option<Receiving>>>,
}

impl RaftService {
    pub(crate) fn new(cluster: ClusterId, local: LocalMaster, book: AddressBook) -> Self {
        Self {
            cluster,
            raft: local.raft.clone(),
            local,
            book,
            receiving: Arc::default(),
        }
    }

    /// Parses a request, after checking its sender, and that it is addressed to this master and
    /// data directory.
    fn open<Q: Message>(&self, caller: &Caller, request: &wire::RaftRequest) -> Result<Q, Status> {
        check_sender(caller, MasterId::new(request.from_master_id))?;
        self.check_cluster(request)?;
        self.check_me(request)?;
        self.check_level(request)?;
        read(caller, request)
    }

    async fn append_from(
        &self,
        caller: &Caller,
        request: &wire::RaftRequest,
    ) -> Result<Response<wire::RaftReply>, Status> {
        let message: AppendEntriesRequest<MasterRaft> = self.open(caller, request)?;
        // A new leader's commit point is outdated until it has committed an entry of its own.
        let term = message.vote.leader_id.term;
        let commit = message.leader_commit.filter(|id| id.leader_id.term == term);
        let response = self.raft.append_entries(message).await.map_err(ended)?;
        if response.is_success() {
            // This master follows a leader, and gets the entries that it lacked.
            self.book.peers.set_longer_log(false);
            if commit.is_some() && self.local.leader_commit.borrow().is_none() {
                self.local.leader_commit.send_replace(commit);
            }
        }
        self.reply(&response)
    }

    fn check_cluster(&self, request: &wire::RaftRequest) -> Result<(), Status> {
        if ClusterId::from_slice(&request.cluster_id).ok() == Some(self.cluster) {
            return Ok(());
        }
        let reason = format!(
            "this is master {} of cluster {}: check `masters` of master {}",
            self.local.master, self.cluster, request.from_master_id
        );
        Err(Refusal::new(Reason::ForeignCluster, reason).to_status())
    }

    /// Checks that a request is addressed to this master's ID and data directory ID. A master with
    /// another directory has lost its earlier votes, so its response must not count.
    fn check_me(&self, request: &wire::RaftRequest) -> Result<(), Status> {
        let me = self.local.master;
        if request.to_master_id != me.get() {
            return Err(invalid(format!(
                "this is master {me}, not {}: check the addresses of both",
                request.to_master_id
            )));
        }
        if request.to_folder_id != self.local.node.folder.to_bytes()[..] {
            return Err(invalid(format!(
                "master {me} is a member with another data directory: run \
                 `catena master remove {me}`, then add it again"
            )));
        }
        Ok(())
    }

    /// Rejects a master that does not support the cluster's protocol level, since it could not
    /// apply or replicate the log.
    fn check_level(&self, request: &wire::RaftRequest) -> Result<(), Status> {
        let theirs =
            protocol_range(request.speaks.clone()).map_err(|error| invalid(error.to_string()))?;
        let level = self.local.states.borrow().config().map(|c| c.level);
        let who = format!("master {}", request.from_master_id);
        let here = &self.local.speaks;
        here.check(level.unwrap_or_default(), who, &theirs)
            .map_err(|error| invalid(error.to_string()))
    }

    fn reply<A: Serialize>(&self, response: &A) -> Result<Response<wire::RaftReply>, Status> {
        let payload = serde_json::to_vec(response)
            .map_err(|error| Status::internal(format!("cannot serialize the response: {error}")))?;
        Ok(Response::new(wire::RaftReply {
            payload: Bytes::from(payload),
            speaks: Some((&self.local.speaks).into()),
        }))
    }

    /// Stores one chunk of a snapshot. Returns the complete snapshot after the last chunk.
    async fn receive(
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

/// The payload of a request.
trait Message: DeserializeOwned {
    /// Returns the master that the payload names as its sender.
    fn sender(&self) -> MasterId;
}

impl Message for AppendEntriesRequest<MasterRaft> {
    fn sender(&self) -> MasterId {
        self.vote.leader_id.node_id
    }
}

impl Message for VoteRequest<MasterId> {
    fn sender(&self) -> MasterId {
        self.vote.leader_id.node_id
    }
}

impl Message for InstallSnapshotRequest<MasterRaft> {
    fn sender(&self) -> MasterId {
        self.vote.leader_id.node_id
    }
}

impl Message for Handshake {
    fn sender(&self) -> MasterId {
        self.master
    }
}

fn read<Q: Message>(caller: &Caller, request: &wire::RaftRequest) -> Result<Q, Status> {
    let message: Q = serde_json::from_slice(&request.payload)
        .map_err(|error| invalid(format!("cannot parse the message: {error}")))?;
    check_sender(caller, message.sender())?;
    Ok(message)
}

fn check_sender(caller: &Caller, claimed: MasterId) -> Result<(), Status> {
    let checked = caller.check_is(&Identity::Master(claimed));
    checked.map_err(|refusal| refusal.to_status())
}

fn invalid(reason: String) -> Status {
    Refusal::new(Reason::Invalid, reason).to_status()
}

/// Returns the status for a request that arrives after Raft has stopped. The caller retries later.
fn ended(reason: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this master is shutting down: {reason}"))
}

#[tonic::async_trait]
impl wire::raft_server::Raft for RaftService {
    async fn append(
        &self,
        request: Request<wire::RaftRequest>,
    ) -> Result<Response<wire::RaftReply>, Status> {
        self.append_from(&Caller::of(&request), request.get_ref())
            .await
    }

    type AppendStreamStream = BoxStream<'static, Result<wire::RaftReply, Status>>;

    async fn append_stream(
        &self,
        request: Request<Streaming<wire::RaftRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        // End the stream when Raft stops, because a server waits for its streams at shutdown.
        let mut roles = self.raft.server_metrics();
        let raft_ends = async move { while roles.changed().await.is_ok() {} };
        let (service, caller) = (Arc::new(self.clone()), Caller::of(&request));
        let replies = request
            .into_inner()
            .take_until(raft_ends)
            .then(move |request| {
                let (service, caller) = (Arc::clone(&service), caller.clone());
                async move { Ok(service.append_from(&caller, &request?).await?.into_inner()) }
            });
        Ok(Response::new(replies.boxed()))
    }

    async fn vote(
        &self,
        request: Request<wire::RaftRequest>,
    ) -> Result<Response<wire::RaftReply>, Status> {
        let message = self.open(&Caller::of(&request), request.get_ref())?;
        self.reply(&self.raft.vote(message).await.map_err(ended)?)
    }

    async fn install_snapshot(
        &self,
        request: Request<wire::RaftRequest>,
    ) -> Result<Response<wire::RaftReply>, Status> {
        type Reply = Result<InstallSnapshotResponse<MasterId>, InstallSnapshotError>;
        let chunk: InstallSnapshotRequest<MasterRaft> =
            self.open(&Caller::of(&request), request.get_ref())?;
        let vote = chunk.vote;
        let mine = self
            .raft
            .with_raft_state(|state| *state.vote_ref())
            .await
            .map_err(ended)?;
        if vote < mine {
            // The sender is a deposed leader, and learns that from the vote.
            return self.reply(&Reply::Ok(InstallSnapshotResponse { vote: mine }));
        }
        self.book.peers.record_snapshot_chunk();
        let complete = match self.receive(chunk).await? {
            Err(mismatch) => return self.reply(&Reply::Err(mismatch)),
            Ok(None) => return self.reply(&Reply::Ok(InstallSnapshotResponse { vote: mine })),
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
        let installed = self
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(ended)?;
        self.book.peers.record_snapshot_chunk();
        self.reply(&Reply::Ok(installed.into()))
    }
    async fn introduce(
        &self,
        request: Request<wire::RaftRequest>,
    ) -> Result<Response<wire::RaftReply>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        check_sender(&caller, MasterId::new(request.from_master_id))?;
        self.check_cluster(&request)?;
        self.check_level(&request)?;
        let theirs: Handshake = read(&caller, &request)?;
        self.book.record(&theirs);
        let mine = self.local.handshake().await;
        self.reply(&mine.ok_or_else(|| ended("Raft has stopped"))?)
    }

    async fn take_over(
        &self,
        request: Request<wire::RaftRequest>,
    ) -> Result<Response<wire::RaftReply>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        check_sender(&caller, MasterId::new(request.from_master_id))?;
        self.check_cluster(&request)?;
        self.check_me(&request)?;
        self.raft.trigger().elect().await.map_err(ended)?;
        self.reply(&())
    }
}
