//! Attempts as unary calls: for requests that are too large for a pipe, or that a node must
//! forward.

#![allow(clippy::disallowed_methods, reason = "runtime: timeouts")]

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::{
    BatchCall, CallResponse, GetCall, GetResponse, ROUTE_EPOCH_METADATA, StaleBound, WriteCall,
    WriteResponse,
};
use catena_proto::conversion::write::UnaryWrite;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{SessionId, ShardId};
use catena_proto::op::{Command, Outcome, RequestId};
use catena_proto::transaction::TransactionCall;
use catena_proto::turn::NO_WAIT_METADATA;
use catena_proto::wire;
use futures::FutureExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::connector::Progress;
use crate::context::ClientContext;
use crate::error::{Explanation, located};
use crate::limits::{LOCK_WAIT_RETRY_MIN, PERMIT_WAIT_MAX};
use crate::node::Node;
use crate::pipe::root_cause;
use crate::plan::retry::AttemptError;
use crate::routing::topology::ChainHandle;

impl ClientContext {
    /// Sends one attempt of a read whose response is too large for the pipe. Also returns the shard
    /// that served it. The response must begin by `until`, and end by `limit`.
    pub(crate) async fn get_unary(
        &self,
        chain: &ChainHandle,
        node: &Node,
        key: &Bytes,
        stale: Option<StaleBound>,
        (until, limit): (Instant, Instant),
    ) -> Result<(CallResponse, ShardId), AttemptError> {
        let request = wire::GetRequest::from(GetCall {
            header: self.header(),
            key: key.clone(),
            stale,
        });
        let (mut kv, progress) = (node.kv(), Progress::default());
        let call = kv.get(progress.track(routed(timed(request, until), chain)));
        let mut call = Box::pin(chain_call(chain, node, limit, call));
        let response = progress.wait(until, limit, call.as_mut()).await;
        let response = response.ok_or(AttemptError::Silent)??;
        let response = GetResponse::try_from(response).map_err(parse_failure)?;
        let freshness = response.freshness;
        let read = match response.row {
            Some(row) => CallResponse::Row { row, freshness },
            None => CallResponse::Absent { freshness },
        };
        Ok((read, response.shard))
    }

    /// Opens a session through a node that forwards the call to the head.
    pub(crate) async fn open_session_unary(
        &self,
        chain: &ChainHandle,
        node: &Node,
        until: Instant,
    ) -> Result<CallResponse, AttemptError> {
        let request = wire::OpenSessionRequest {
            header: Some(self.header().into()),
            shard_id: chain.shard.get(),
            key: Bytes::new(),
        };
        let mut kv = node.kv();
        let response =
            chain_call(chain, node, until, kv.open_session(timed(request, until))).await?;
        let session = SessionId::new(response.session_id);
        Ok(CallResponse::Outcome(Outcome::SessionOpened { session }))
    }

    /// Sends one attempt of a write as a unary call, because the write or the rows that it reads
    /// may be too large for the pipe. Unless it has or gets a `waiting` permit, the node must not
    /// let it wait for a stuck lock or an unavailable shard.
    pub(crate) async fn write_unary(
        &self,
        (chain, node): (&ChainHandle, &Node),
        command: Command,
        request: Option<RequestId>,
        waiting: Option<OwnedSemaphorePermit>,
        until: Instant,
    ) -> Result<WriteResponse, AttemptError> {
        let header = self.header();
        let mut kv = node.kv();
        let (mut metadata, ..) = routed(timed((), until), chain).into_parts();
        let waiting =
            waiting.or_else(|| Arc::clone(&node.waiting_permits).try_acquire_owned().ok());
        if waiting.is_none() {
            metadata.insert(NO_WAIT_METADATA, MetadataValue::from_static("1"));
        }
        let call = match command {
            Command::Write { key, op } => {
                let call = WriteCall {
                    header,
                    request,
                    key,
                    op,
                };
                match UnaryWrite::from(call) {
                    UnaryWrite::Put(put) => kv.put(with(metadata, put)).boxed(),
                    UnaryWrite::Delete(delete) => kv.delete(with(metadata, delete)).boxed(),
                    UnaryWrite::CompareAndSwap(swap) => {
                        kv.compare_and_swap(with(metadata, swap)).boxed()
                    }
                    UnaryWrite::Increment(add) => kv.increment(with(metadata, add)).boxed(),
                    UnaryWrite::Append(append) => kv.append(with(metadata, append)).boxed(),
                }
            }
            Command::Batch(batch) => {
                let call = wire::BatchRequest::from(BatchCall {
                    header,
                    request,
                    batch,
                });
                kv.batch(with(metadata, call)).boxed()
            }
            Command::Transaction(transaction) => {
                let call = wire::BatchRequest::from(TransactionCall {
                    header,
                    request,
                    transaction,
                });
                kv.batch(with(metadata, call)).boxed()
            }
            Command::OpenSession | Command::CloseSession(_) => {
                return Err(invalid_response(
                    "sessions are opened and closed on the pipe",
                ));
            }
            Command::RaiseVersions(_)
            | Command::LoadRows(_)
            | Command::MirrorRows(_)
            | Command::Turn(_) => {
                return Err(invalid_response(
                    "restores and turns have their own services",
                ));
            }
        };
        let response = chain_call(chain, node, until, call).await?;
        WriteResponse::try_from(response).map_err(parse_failure)
    }
}

fn with<T>(metadata: MetadataMap, message: T) -> tonic::Request<T> {
    tonic::Request::from_parts(metadata, tonic::Extensions::new(), message)
}

/// Waits for the permit with which a blocked write may wait at `node`. Here it delays no other
/// write.
///
/// It waits as long as an attempt would, and leaves time for one more, whose refusal names the
/// cause.
pub(crate) async fn waiting_permit(node: &Node, deadline: Instant) -> Option<OwnedSemaphorePermit> {
    let left = (deadline - Instant::now()).saturating_sub(LOCK_WAIT_RETRY_MIN);
    let permit = Arc::clone(&node.waiting_permits).acquire_owned();
    let permit = tokio::time::timeout(left.min(PERMIT_WAIT_MAX), permit);
    permit.await.ok()?.ok()
}

/// Like [`unary_call`], for a call that a blocked `chain` would leave waiting.
pub(crate) async fn chain_call<T>(
    chain: &ChainHandle,
    node: &Node,
    until: Instant,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, AttemptError> {
    let _permit = permit(&chain.unary_permits, until).await?;
    Box::pin(unary_call(node, until, call)).await
}

async fn permit(permits: &Semaphore, until: Instant) -> Result<SemaphorePermit<'_>, AttemptError> {
    match tokio::time::timeout_at(until, permits.acquire()).await {
        Ok(Ok(permit)) => Ok(permit),
        _ => Err(AttemptError::NotSent(Explanation::no_permit())),
    }
}

/// Waits for a permit for a unary call, and then for its response.
pub(crate) async fn unary_call<T>(
    node: &Node,
    until: Instant,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, AttemptError> {
    let _permit = permit(&node.unary_permits, until).await?;
    match tokio::time::timeout_at(until, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(node, &status)),
        Err(_) => Err(AttemptError::Silent),
    }
}

/// Converts the status of a unary call to an attempt error.
pub(crate) fn from_status(node: &Node, status: &tonic::Status) -> AttemptError {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return AttemptError::NotSent(located(&node.info.addr, root_cause(error)));
        }
        source = error.source();
    }
    AttemptError::Refused(Box::new(Refusal::from_status(status)))
}

/// Wraps a message in a request that carries the client's deadline.
pub(crate) fn timed<T>(message: T, until: Instant) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(until.saturating_duration_since(Instant::now()));
    request
}

/// Names the epoch of the request's route, so that the client learns of a recovery before it gets a
/// position from after it.
pub(crate) fn routed<T>(mut request: tonic::Request<T>, chain: &ChainHandle) -> tonic::Request<T> {
    let epoch = chain.epoch.get().into();
    request.metadata_mut().insert(ROUTE_EPOCH_METADATA, epoch);
    request
}

fn parse_failure(error: catena_proto::conversion::ParseError) -> AttemptError {
    invalid_response(&error.to_string())
}

/// Returns the error for an invalid response, after which the request may have been executed.
pub(crate) fn invalid_response(what: &str) -> AttemptError {
    let mut refusal = Refusal::new(Reason::Internal, what);
    refusal.indefinite = true;
    AttemptError::Refused(Box::new(refusal))
}
