//! Loading of rows from a backup, with their original versions.
//!
//! Call [`raise_versions`] once, and then [`load`] from as many tasks as needed. Both need an
//! admin. Each request is retried through failovers, splits and overload for 30 s, or for the
//! client's timeout if that is longer.

#![allow(clippy::disallowed_methods, reason = "runtime: timeouts")]

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::errors::Reason;
use catena_proto::ids::{Seq, SessionId};
use catena_proto::limits::{BATCH_OPS_MAX, GROUP_BYTES_TARGET, UNARY_BYTES_MAX};
use catena_proto::op::RequestId;
use catena_proto::restore::{
    LoadRowsCall, Mirror, MirrorRowsCall, MirroredRow, Raise, RaiseVersionsCall, check_rows,
};
use catena_proto::wire::CloseSessionRequest;
use catena_proto::wire::restore_client::RestoreClient;
use futures::TryFutureExt;
use tokio::time::Instant;

pub use catena_proto::restore::RestoredRow;

#[doc(hidden)]
pub use crate::audit::OperationRecord;
use crate::call::unary::{chain_call, timed};
use crate::context::{ClientContext, Step};
use crate::limits::RESTORE_TIMEOUT;
use crate::node::Node;
use crate::plan::retry::{AttemptError, Kind};
use crate::routing::topology::ChainHandle;
use crate::session::RequestIdGuard;
use crate::{Cause, Client, Error, KeyRange};

/// Raises the log of every shard to at least `floor`, so that each later write gets a higher
/// version. It cannot be undone, and is safe to repeat.
///
/// # Errors
/// [`Cause::Invalid`] if `floor` exceeds 2^52. After other errors, some shards may be raised.
pub async fn raise_versions(client: &Client, floor: Seq) -> Result<(), Error> {
    raise_versions_in(client, &KeyRange::all(), floor).await
}

/// Like [`raise_versions`], for the shards that hold keys of `range`.
///
/// # Errors
/// As [`raise_versions`].
#[doc(hidden)]
pub async fn raise_versions_in(client: &Client, range: &KeyRange, floor: Seq) -> Result<(), Error> {
    raise_in(client, range, floor.into()).await
}

/// Like [`raise_versions_in`], and lets log time pass in a standby.
///
/// # Errors
/// As [`raise_versions`].
#[doc(hidden)]
pub async fn raise_in(client: &Client, range: &KeyRange, raise: Raise) -> Result<(), Error> {
    let mut next = Some(range.start.clone());
    while let Some(key) = next.filter(|key| range.contains(key)) {
        let chain = send(client.shared(), &key, Request::Raise(raise)).await?;
        next = chain.range.end.clone();
    }
    Ok(())
}

/// Writes rows with their own versions and TTLs, and returns the number of rows sent. The keys must
/// strictly ascend, and may belong to any shards.
///
/// A row whose key exists is left out, so a client's write is never replaced. A repeated call
/// writes a row again only if its key was deleted or has expired meanwhile. Watches report each row as a put whose `seq` is higher than the row's version.
///
/// # Errors
/// [`Cause::Invalid`] if a row exceeds a limit or is out of order, in which case nothing is written,
/// or if a version exceeds the floor of [`raise_versions`]. After other errors, a part of the rows
/// may be written.
pub async fn load(client: &Client, rows: Vec<RestoredRow>) -> Result<u64, Error> {
    load_in(client, &rows, None).await?;
    Ok(rows.len() as u64)
}

/// Like [`load`]. With a `session` from [`session_of`], nothing is written once that has ended.
///
/// # Errors
/// As [`load`], and [`Cause::SessionLost`].
#[doc(hidden)]
pub async fn load_in(
    client: &Client,
    mut rows: &[RestoredRow],
    session: Option<SessionId>,
) -> Result<(), Error> {
    check_rows(rows).map_err(|why| Error::Failed(Cause::Invalid(why.to_string())))?;
    while let Some(first) = rows.first() {
        let chain = send(client.shared(), &first.key, Request::Load(rows, session)).await?;
        rows = &rows[first_record(rows, &chain.range).len()..];
    }
    Ok(())
}

/// Replaces and deletes rows of a standby, in the shards whose logs have not reached `limit`. The
/// keys must strictly ascend.
///
/// # Errors
/// As [`load`]. [`Cause::Invalid`] also if a log has reached `limit`, or the cluster is no standby.
#[doc(hidden)]
pub async fn mirror(client: &Client, mut rows: &[MirroredRow], limit: Seq) -> Result<(), Error> {
    while let Some(first) = rows.first() {
        let chain = send(client.shared(), &first.key, Request::Mirror(rows, limit)).await?;
        rows = &rows[first_record(rows, &chain.range).len()..];
    }
    Ok(())
}

/// Returns the client's session with the shard of `key`, if it has one.
#[doc(hidden)]
#[must_use]
pub fn session_of(client: &Client, key: &Bytes) -> Option<SessionId> {
    client.shared().topology.chain_for(key)?.sessions.session()
}

/// Ends a session that any client of this user has with the shard of `key`. Requests that are still
/// on their way then have no effect.
///
/// # Errors
/// The session is another user's, or the shard is unavailable.
#[doc(hidden)]
pub async fn end_session(client: &Client, key: &Bytes, session: SessionId) -> Result<(), Error> {
    let chain = send(client.shared(), key, Request::End(session)).await?;
    chain.sessions.lost(session);
    Ok(())
}

#[derive(Clone, Copy)]
enum Request<'a> {
    Raise(Raise),
    /// Loads the [`first_record`] of the rows, in the given session or in any.
    Load(&'a [RestoredRow], Option<SessionId>),
    /// Writes the [`first_record`] of the rows, with its limit.
    Mirror(&'a [MirroredRow], Seq),
    End(SessionId),
}

/// A row of a load or of a standby.
trait SizedRow {
    /// Returns the key, and the size of the row in bytes.
    fn key_and_bytes(&self) -> (&[u8], usize);
}

impl SizedRow for RestoredRow {
    fn key_and_bytes(&self) -> (&[u8], usize) {
        (&self.key, self.bytes())
    }
}

impl SizedRow for MirroredRow {
    fn key_and_bytes(&self) -> (&[u8], usize) {
        (&self.key, self.bytes())
    }
}

/// Returns the first rows that belong to `range` and form one record of moderate size. A larger
/// first row forms a record of its own.
fn first_record<'a, R: SizedRow>(rows: &'a [R], range: &KeyRange) -> &'a [R] {
    let mut bytes = 0;
    let fitting = rows.iter().take(BATCH_OPS_MAX).take_while(|row| {
        let (key, row_bytes) = row.key_and_bytes();
        bytes += row_bytes;
        bytes <= GROUP_BYTES_TARGET && range.contains(key)
    });
    &rows[..fitting.count().max(1).min(rows.len())]
}

/// Executes a request at the head of the chain that holds `key`, and returns that chain.
async fn send(
    ctx: &ClientContext,
    key: &Bytes,
    request: Request<'_>,
) -> Result<Arc<ChainHandle>, Error> {
    let mut op = ctx.begin_long(Kind::Session, RESTORE_TIMEOUT);
    let mut guard: Option<RequestIdGuard> = None;
    loop {
        let chain = ctx.topology.chain_for(key);
        let head = chain.as_deref().and_then(ChainHandle::head);
        let (Some(chain), Some(head)) = (&chain, head) else {
            ctx.handle_missing_route(&mut op, key, chain.as_deref())
                .await?;
            continue;
        };
        // Outside a session, a retry would bring back a key that a client has deleted meanwhile.
        if matches!(request, Request::Load(..) | Request::Mirror(..)) && guard.is_none() {
            guard = Some(ctx.request_id(&op, chain).await?);
        }
        let id = guard.as_ref().map(|guard| guard.request);
        let request = match request {
            Request::Load(_, Some(session)) if id.is_none_or(|id| id.session != session) => {
                let why = "the session of the load has ended";
                return Err(Error::Failed(Cause::SessionLost(why.into())));
            }
            Request::Load(rows, session) => {
                Request::Load(first_record(rows, &chain.range), session)
            }
            Request::Mirror(rows, limit) => {
                Request::Mirror(first_record(rows, &chain.range), limit)
            }
            Request::Raise(_) | Request::End(_) => request,
        };
        let until = op.patient_deadline(Instant::now());
        let Err(mut failure) = attempt(ctx, head, chain, request, id, until).await else {
            return Ok(Arc::clone(chain));
        };
        if let (Request::End(_), AttemptError::Refused(refusal)) = (request, &failure)
            && refusal.reason == Reason::UnknownSession
        {
            return Ok(Arc::clone(chain));
        }
        // The rows fit the route, so the shard has been split and the route is out of date.
        if let AttemptError::Refused(refusal) = &mut failure
            && refusal.reason == Reason::CrossShard
        {
            refusal.reason = Reason::WrongChain;
        }
        let step = ctx.handle_failure(&mut op, failure, key, chain, head.id());
        if step.await? == Step::NewSession
            && let Some(guard) = guard.take()
        {
            chain.sessions.lost(guard.request.session);
        }
    }
}

async fn attempt(
    ctx: &ClientContext,
    head: &Node,
    chain: &ChainHandle,
    request: Request<'_>,
    id: Option<RequestId>,
    until: Instant,
) -> Result<(), AttemptError> {
    let header = ctx.header();
    let mut service = RestoreClient::new(head.channel()).max_encoding_message_size(UNARY_BYTES_MAX);
    let call = async {
        match request {
            Request::Raise(raise) => {
                let call = RaiseVersionsCall {
                    header,
                    shard: chain.shard,
                    raise,
                    end_key: Some(chain.range.end.clone().unwrap_or_default()),
                };
                service
                    .raise_versions(timed(call.into(), until))
                    .await
                    .map(drop)
            }
            Request::Load(rows, _) => {
                let call = LoadRowsCall {
                    header,
                    request: id,
                    rows: rows.to_vec(),
                };
                service.load_rows(timed(call.into(), until)).await.map(drop)
            }
            Request::Mirror(rows, limit) => {
                let rows = rows.to_vec();
                let call = MirrorRowsCall {
                    header,
                    request: id,
                    mirror: Mirror { rows, limit },
                };
                let call = timed(call.into(), until);
                service.mirror_rows(call).await.map(drop)
            }
            Request::End(session) => {
                let request = CloseSessionRequest {
                    header: Some(header.into()),
                    shard_id: chain.shard.get(),
                    session_id: session.get(),
                };
                head.kv()
                    .close_session(timed(request, until))
                    .await
                    .map(drop)
            }
        }
    };
    let call = call.map_ok(tonic::Response::new);
    chain_call(chain, head, until, call).await.map(drop)
}
