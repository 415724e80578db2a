//! Reads and writes: choose a node, try, and go on until there is an answer.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads the clock once a try"
)]

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::batch::{Batch, BatchError};
use catena_proto::call::{
    BatchCall, CallResponse, GetCall, GetResponse, StaleBound, WriteCall, WriteResponse,
};
use catena_proto::conversion::frames::{CallBodyRef, Route};
use catena_proto::conversion::write::UnaryWrite;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, Seq};
use catena_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use catena_proto::op::{Command, Expect, Found, Outcome, RequestId, WriteOp};
use catena_proto::wire;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::context::{Op, Shared, Step, Target};
use crate::limits::{CLOSE_TRY, PIPE_REQUEST_BYTES_MAX, REQUEST_OVERHEAD_BYTES_MAX};
use crate::node::Node;
use crate::pipe::Request;
use crate::plan::retry::{AttemptError, Kind};
use crate::request::Consistency;
use crate::response::Value;
use crate::routing::topology::{Lane, Topology};
use crate::session::Name;
use crate::{Cause, Error};

impl Shared {
    /// Reads a key.
    pub(crate) async fn get(
        &self,
        key: Bytes,
        consistency: Consistency,
    ) -> Result<Option<Value>, Error> {
        check_key(&key)?;
        let mut op = self.begin(Kind::Repeatable);
        let mut unary = false;
        loop {
            // Who asked for a unary call has not failed.
            let failed = op.tries().saturating_sub(usize::from(unary));
            let lane = self.topology.lane(&key);
            let now = op.now();
            let from = self.topology.ground().options.read_from;
            let node = lane
                .as_deref()
                .and_then(|lane| lane.reader(from, failed, self.millis(now)));
            let (Some(lane), Some(node)) = (&lane, node) else {
                self.lost_route(&mut op, &key, lane.as_deref()).await?;
                continue;
            };
            let until = op.try_until(now);
            let stale = lane.stale(consistency);
            let tried = if unary {
                Box::pin(self.get_unary(node, &key, stale, until)).await
            } else {
                let ask = CallBodyRef::Get(&key, stale.as_ref());
                let weight = key.len() + REQUEST_OVERHEAD_BYTES_MAX;
                self.pipe_call(lane, node, ask, weight, until).await
            };
            let trouble = match tried {
                Ok(CallResponse::Row { freshness, .. } | CallResponse::Absent { freshness })
                    if stale.is_some_and(|bound| freshness.applied < bound.seen) =>
                {
                    behind(freshness.applied)
                }
                Ok(CallResponse::Row { row, freshness }) => {
                    Topology::welcome(lane, node.id());
                    lane.sessions.saw(row.version.max(freshness.applied));
                    return Ok(Some(Value {
                        value: own(row.value),
                        version: row.version,
                        ttl: row.ttl,
                        shard: lane.shard,
                        freshness: stale.map(|_| freshness),
                    }));
                }
                Ok(CallResponse::Absent { freshness }) => {
                    Topology::welcome(lane, node.id());
                    lane.sessions.saw(freshness.applied);
                    return Ok(None);
                }
                Ok(CallResponse::Refused(refusal)) => AttemptError::Refused(Box::new(refusal)),
                Ok(CallResponse::Outcome(_)) => {
                    nonsense("a read was answered with a write's outcome")
                }
                Err(trouble) => trouble,
            };
            let step = self.again(&mut op, trouble, &key, lane, node.id()).await?;
            unary = step == Step::Unary;
        }
    }

    /// Changes a key.
    pub(crate) fn write(
        &self,
        key: Bytes,
        op: WriteOp,
    ) -> impl Future<Output = Result<WriteResponse, Error>> {
        self.command(Command::Write { key, op })
    }

    /// Changes several keys of one shard.
    pub(crate) fn batch(&self, batch: Batch) -> impl Future<Output = Result<WriteResponse, Error>> {
        self.command(Command::Batch(batch))
    }

    /// Has the head of a shard do something.
    async fn command(&self, command: Command) -> Result<WriteResponse, Error> {
        let command = &command;
        let (key, weight) = check_command(command)?;
        let kind = match self.topology.ground().options.sessions {
            true => Kind::Session,
            false => Kind::Once,
        };
        let mut op = self.begin(kind);
        let mut name: Option<Name> = None;
        // Rows that it reads may not fit a frame either.
        let reads = matches!(command, Command::Batch(batch) if !batch.reads.is_empty());
        let mut unary = reads || weight > PIPE_REQUEST_BYTES_MAX;
        loop {
            let lane = self.topology.lane(key);
            let node = lane.as_deref().and_then(Lane::head);
            let (Some(lane), Some(node)) = (&lane, node) else {
                self.lost_route(&mut op, key, lane.as_deref()).await?;
                continue;
            };
            let mut now = op.now();
            if kind == Kind::Session && name.is_none() {
                name = Some(match lane.sessions.name_now() {
                    Ok(name) => name,
                    Err(_) => {
                        let name = Box::pin(self.name(&op, key, lane)).await?;
                        now = Instant::now();
                        name
                    }
                });
            }
            let request = name.as_ref().map(|name| name.request);
            let until = op.try_until(now);
            let tried = if unary {
                Box::pin(self.write_unary(node, command.clone(), request, until)).await
            } else {
                let ask = CallBodyRef::Command(command, request.as_ref());
                let answer = self.pipe_call(lane, node, ask, weight, until).await;
                answer.map(|answer| (answer, None))
            };
            let trouble = match tried {
                Ok((CallResponse::Outcome(outcome), found)) => {
                    lane.sessions.saw(outcome.version().unwrap_or(Seq::ZERO));
                    return Ok(WriteResponse {
                        shard: lane.shard,
                        outcome,
                        found,
                    });
                }
                Ok((CallResponse::Refused(refusal), _)) => AttemptError::Refused(Box::new(refusal)),
                Ok((CallResponse::Row { .. } | CallResponse::Absent { .. }, _)) => {
                    nonsense("a write was answered with a row")
                }
                Err(trouble) => trouble,
            };
            let step = self.again(&mut op, trouble, key, lane, node.id()).await?;
            unary |= step == Step::Unary;
            if step == Step::NewSession
                && let Some(name) = name.take()
            {
                lane.sessions.lost(name.request.session);
            }
        }
    }

    /// A name for a write, under a session that is opened if there is none.
    async fn name(&self, op: &Op, key: &Bytes, lane: &Arc<Lane>) -> Result<Name, Error> {
        let named = async {
            loop {
                if let Some(name) = lane.sessions.name().await {
                    return Ok(name);
                }
                Box::pin(self.open_session(op, key, lane)).await?;
            }
        };
        match tokio::time::timeout_at(op.deadline(), named).await {
            Ok(named) => named,
            Err(_) => Err(Error::Failed(Cause::Overloaded(format!(
                "every slot of the session in shard {} stayed in use",
                lane.shard
            )))),
        }
    }

    /// Opens the session of a shard; one caller does, the others wait for it.
    async fn open_session(&self, part_of: &Op, key: &Bytes, lane: &Arc<Lane>) -> Result<(), Error> {
        let sessions = &lane.sessions;
        let _one_at_a_time = sessions.opening.lock().await;
        if sessions.session().is_some() {
            return Ok(());
        }
        // An opening whose answer is lost leaves a session that ends by itself: it may be repeated.
        let mut op = self.begin_part(Kind::Repeatable, part_of);
        loop {
            let lane = self.topology.lane(key);
            let node = lane.as_deref().and_then(Lane::head);
            let (Some(lane), Some(node)) = (&lane, node) else {
                self.lost_route(&mut op, key, lane.as_deref()).await?;
                continue;
            };
            let ask = CallBodyRef::Command(&Command::OpenSession, None);
            let until = op.try_until(Instant::now());
            let tried = self
                .pipe_call(lane, node, ask, REQUEST_OVERHEAD_BYTES_MAX, until)
                .await;
            let trouble = match tried {
                Ok(CallResponse::Outcome(Outcome::SessionOpened { session })) => {
                    sessions.opened(session);
                    return Ok(());
                }
                Ok(CallResponse::Refused(refusal)) => AttemptError::Refused(Box::new(refusal)),
                Ok(_) => nonsense("the opening of a session was answered with something else"),
                Err(trouble) => trouble,
            };
            self.again(&mut op, trouble, key, lane, node.id()).await?;
        }
    }

    /// Closes every session that is open, as far as its head can be reached in a moment.
    pub(crate) async fn close_sessions(&self) {
        let until = Instant::now() + CLOSE_TRY;
        let lanes = self.topology.lanes();
        let closing = lanes.iter().filter_map(|lane| {
            let command = Command::CloseSession(lane.sessions.session()?);
            let node = lane.head()?;
            Some(async move {
                let ask = CallBodyRef::Command(&command, None);
                self.pipe_call(lane, node, ask, REQUEST_OVERHEAD_BYTES_MAX, until)
                    .await
            })
        });
        // One that cannot be closed ends by itself.
        futures::future::join_all(closing).await;
    }

    /// One try on the node's pipe.
    fn pipe_call<'a>(
        &self,
        lane: &Lane,
        node: &'a Node,
        ask: CallBodyRef<'a>,
        weight: usize,
        until: Instant,
    ) -> impl Future<Output = Result<CallResponse, AttemptError>> + use<'a> {
        let route = Route {
            shard: lane.shard,
            epoch: lane.epoch,
        };
        let request = Request {
            route,
            ask,
            weight,
            deadline: until,
        };
        let pipe = node.pipe(&self.topology.ground().runtime);
        pipe.call(request).inspect(|tried| {
            if let Err(AttemptError::NotSent(_)) = tried {
                node.want();
            }
        })
    }

    /// No node is known to ask: find out.
    fn lost_route<'a>(
        &'a self,
        op: &'a mut Op,
        key: &'a Bytes,
        lane: Option<&'a Lane>,
    ) -> BoxFuture<'a, Result<Step, Error>> {
        let trouble = AttemptError::NotSent("the chain that holds the key is not known yet".into());
        let node = None;
        let target = Target { key, lane, node };
        Box::pin(self.recover(op, trouble, target))
    }

    /// Apart and boxed, so that the usual way stays small.
    fn again<'a>(
        &'a self,
        op: &'a mut Op,
        trouble: AttemptError,
        key: &'a Bytes,
        lane: &'a Lane,
        node: NodeId,
    ) -> BoxFuture<'a, Result<Step, Error>> {
        let target = Target {
            key,
            lane: Some(lane),
            node: Some(node),
        };
        Box::pin(self.recover(op, trouble, target))
    }

    /// One try of a read whose answer does not fit the pipe.
    async fn get_unary(
        &self,
        node: &Node,
        key: &Bytes,
        stale: Option<StaleBound>,
        until: Instant,
    ) -> Result<CallResponse, AttemptError> {
        let request = wire::GetRequest::from(GetCall {
            header: self.header(),
            key: key.clone(),
            stale,
        });
        let mut kv = node.kv();
        let response = bulk(node, until, kv.get(timed(request, until))).await?;
        let answer = GetResponse::try_from(response).map_err(garbled)?;
        let freshness = answer.freshness;
        Ok(match answer.row {
            Some(row) => CallResponse::Row { row, freshness },
            None => CallResponse::Absent { freshness },
        })
    }

    /// One try of a write that does not fit the pipe.
    async fn write_unary(
        &self,
        node: &Node,
        command: Command,
        request: Option<RequestId>,
        until: Instant,
    ) -> Result<(CallResponse, Found), AttemptError> {
        let header = self.header();
        let mut kv = node.kv();
        let call = match command {
            Command::Write { key, op } => WriteCall {
                header,
                request,
                key,
                op,
            },
            Command::Batch(batch) => {
                let call = wire::BatchRequest::from(BatchCall {
                    header,
                    request,
                    batch,
                });
                let response = bulk(node, until, kv.batch(timed(call, until))).await?;
                return outcome(response);
            }
            Command::OpenSession | Command::CloseSession(_) => {
                return Err(nonsense("sessions are opened and closed on the pipe"));
            }
        };
        let response = match UnaryWrite::from(call) {
            UnaryWrite::Put(w) => bulk(node, until, kv.put(timed(w, until))).await,
            UnaryWrite::Delete(w) => bulk(node, until, kv.delete(timed(w, until))).await,
            UnaryWrite::CompareAndSwap(w) => {
                bulk(node, until, kv.compare_and_swap(timed(w, until))).await
            }
            UnaryWrite::Increment(w) => bulk(node, until, kv.increment(timed(w, until))).await,
            UnaryWrite::Append(w) => bulk(node, until, kv.append(timed(w, until))).await,
        };
        outcome(response?)
    }
}

fn outcome(response: wire::WriteResponse) -> Result<(CallResponse, Found), AttemptError> {
    let answer = WriteResponse::try_from(response).map_err(garbled)?;
    Ok((CallResponse::Outcome(answer.outcome), answer.found))
}

/// Waits for a unary call's turn and for its answer.
async fn bulk<T>(
    node: &Node,
    until: Instant,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, AttemptError> {
    let waited = tokio::time::timeout_at(until, node.bulk_permits.acquire()).await;
    let Ok(Ok(_permit)) = waited else {
        return Err(AttemptError::NotSent(
            "too many large requests are under way".into(),
        ));
    };
    match tokio::time::timeout_at(until, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(AttemptError::Silent),
    }
}

/// What a status of a unary call means.
pub(crate) fn from_status(status: &tonic::Status) -> AttemptError {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return AttemptError::NotSent(crate::pipe::root(error).into());
        }
        source = error.source();
    }
    AttemptError::Refused(Box::new(Refusal::from_status(status)))
}

/// A unary request that tells the node how long its client waits.
pub(crate) fn timed<T>(message: T, until: Instant) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(until.saturating_duration_since(Instant::now()));
    request
}

fn garbled(error: catena_proto::conversion::ParseError) -> AttemptError {
    nonsense(&error.to_string())
}

/// A node of 0.1 does not know that a reader has seen something, and answers with what it has.
fn behind(applied: Seq) -> AttemptError {
    let why = format!("the node is at seq {applied}, and the reader has seen more");
    AttemptError::Refused(Box::new(Refusal::new(Reason::TooStale, why)))
}

/// An answer that makes no sense: whether the request was executed is not known.
fn nonsense(what: &str) -> AttemptError {
    let mut refusal = Refusal::new(Reason::Internal, what);
    refusal.indefinite = true;
    AttemptError::Refused(Box::new(refusal))
}

/// A small value is copied out of its frame, which would otherwise live as long as the value does.
fn own(value: Bytes) -> Bytes {
    const COPIED_BYTES_MAX: usize = 4 << 10;
    if value.len() <= COPIED_BYTES_MAX {
        Bytes::copy_from_slice(&value)
    } else {
        value
    }
}

/// The key by which a command finds its shard, and its bytes at most.
fn check_command(command: &Command) -> Result<(&Bytes, usize), Error> {
    let invalid = |why: BatchError| Error::Failed(Cause::Invalid(why.to_string()));
    match command {
        Command::Write { key, op } => {
            check_key(key)?;
            Ok((
                key,
                key.len() + check_write(op)? + REQUEST_OVERHEAD_BYTES_MAX,
            ))
        }
        Command::Batch(batch) => {
            batch.check().map_err(invalid)?;
            batch.keys().try_for_each(check_key)?;
            for value in batch.values() {
                check_value_len(value.len())?;
            }
            // The node looks at every key: it knows the shard's range for certain.
            let first = batch
                .first_key()
                .ok_or_else(|| invalid(BatchError::Empty))?;
            Ok((
                first,
                batch.bytes() + (1 + batch.count()) * REQUEST_OVERHEAD_BYTES_MAX,
            ))
        }
        Command::OpenSession | Command::CloseSession(_) => Err(Error::Failed(Cause::Internal(
            "sessions have no key to be routed by".into(),
        ))),
    }
}

fn check_key(key: &Bytes) -> Result<(), Error> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Error::Failed(Cause::Invalid(format!(
            "the key has {} bytes; 1 to {KEY_BYTES_MAX} are allowed",
            key.len()
        ))));
    }
    Ok(())
}

/// The bytes of a write besides its key.
fn check_write(write: &WriteOp) -> Result<usize, Error> {
    let parts = match write {
        WriteOp::Put { value } => [value.len(), 0],
        WriteOp::Delete | WriteOp::Incr { .. } => [0, 0],
        WriteOp::Cas { expect, value } => match expect {
            Expect::Value(old) => [value.len(), old.len()],
            Expect::Version(_) | Expect::Absent | Expect::Present => [value.len(), 0],
        },
        WriteOp::Append { suffix } => [suffix.len(), 0],
    };
    for bytes in parts {
        check_value_len(bytes)?;
    }
    Ok(parts.iter().sum())
}

fn check_value_len(bytes: usize) -> Result<(), Error> {
    if bytes > VALUE_BYTES_MAX {
        return Err(Error::Failed(Cause::Invalid(format!(
            "the value has {bytes} bytes; at most {VALUE_BYTES_MAX} are allowed"
        ))));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    /// A future is copied into the one that awaits it, once for each level: all that is rare has to be boxed.
    const USUAL_BYTES_MAX: usize = 1280;

    const fn size<A, F: Future>(_: &impl FnOnce(A) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn operations_are_cheap_to_move() {
        let key = || Bytes::from_static(b"key");
        let sizes = [
            size(&|client: &'static Client| client.get(key())),
            size(&|client: &'static Client| client.put(key(), key())),
            size(&|client: &'static Client| client.increment(key(), 1)),
        ];
        assert!(
            sizes.iter().all(|size| *size <= USUAL_BYTES_MAX),
            "{sizes:?}"
        );
    }
}
