//! The way from a request to its handler, which both framings share.
//!
//! A user's requests and bytes per second are counted here, because no node sees the users of a
//! listener (K14).

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::errors::Reason;
use catena_shares::load::Remote;
use catena_shares::{Party, Share};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};
use tonic::codegen::http::HeaderMap;

use super::input::Input;
use super::load::Trace;
use super::methods::Method;
use crate::access::{AccountCheck, Authenticator, Caller, Credentials, denied};
use crate::auth::AuthMethod;
use crate::budget::{Charge, Chunk};
use crate::call::{Call, Reply};
use crate::error::{Error, Result};
use crate::limits::{FRAME_BYTES, RECEIVE_TIMEOUT, WAIT_TIMEOUT};
use crate::locks::Waiter;
use crate::server::Server;
use crate::wire::{
    AuthenticateRequest, AuthenticateResponse, DeleteRangeRequest, PutRequest, RangeRequest,
    ResponseHeader, decode,
};
use crate::{auth, cluster, kv, lease, locks, watch};

/// The caller and the options of a call, from its headers and its connection.
pub(super) struct Head {
    method: Method,
    who: Who,
    pub(super) remote: Remote,
    has_token: bool,
    requires_leader: bool,
    is_tls: bool,
}

enum Who {
    Caller(Result<Option<Arc<dyn Caller>>>),
    /// The call is `Authenticate`, whose request has the credentials.
    Candidate(Option<Authenticator>),
    /// The call is about users and roles, and does not need the namespace to be loaded.
    Account(AuthMethod, AccountCheck),
}

impl Head {
    pub(super) fn new(method: Method, headers: &HeaderMap, credentials: &dyn Credentials) -> Self {
        // etcd's clients send the bare token, in gRPC and in JSON under different names.
        let token = headers
            .get("token")
            .or_else(|| headers.get("authorization"));
        let token = token
            .map(|value| value.as_bytes())
            .filter(|token| !token.is_empty());
        let token = token.map(|token| token.strip_prefix(b"Bearer ").unwrap_or(token));
        let has_token = token.is_some();
        let leader = headers
            .get("hasleader")
            .or_else(|| headers.get("grpc-metadata-hasleader"));
        Self {
            method,
            who: match method {
                Method::Authenticate => Who::Candidate(credentials.authenticator()),
                Method::Auth(method) => Who::Account(method, credentials.account(token)),
                _ => Who::Caller(
                    credentials
                        .caller(token)
                        .map_err(|why| denied(&why, has_token)),
                ),
            },
            remote: credentials.remote(),
            has_token,
            requires_leader: leader.is_some_and(|value| value == "true"),
            is_tls: credentials.is_tls(),
        }
    }

    pub(super) fn caller(&self) -> Option<Arc<dyn Caller>> {
        match &self.who {
            Who::Caller(Ok(caller)) => caller.clone(),
            _ => None,
        }
    }
}

/// Runs a call until its response begins. The permit counts it until that has ended.
pub(super) async fn dispatch(
    server: &Server,
    head: Head,
    input: Input,
    trace: &mut Trace,
) -> Result<(Reply, Share)> {
    let (namespace, method) = (server.namespace(), head.method);
    // Waiters and streams last without limit. With shared permits, they could keep out the very
    // call that releases a lock.
    let permits = match method {
        Method::Lock | Method::Campaign => &namespace.waiters,
        _ if method.is_stream() => &namespace.streams,
        _ => &namespace.calls,
    };
    let caller = head.caller();
    let party = Party::new(
        caller.as_ref().and_then(|caller| caller.user()),
        head.remote.connection,
    );
    let rates = Rates::new(caller, method);
    let permit = permits.try_take(party, 1).ok_or(Error::TooManyRequests)?;
    let mut request_charge = namespace.requests.charge(party);
    let mut receive = async |input: Input| {
        // A client that sends half a request would otherwise keep its permit and its memory.
        let receiving = timeout(RECEIVE_TIMEOUT, input.only(&mut request_charge));
        let request = receiving.await.map_err(|_| Error::TimedOut)??;
        let admitted = rates.admit(request.len()).await;
        trace.on_request(request.len());
        admitted.map(|()| request)
    };
    let resumable = |error: Error| {
        if method.is_stream() {
            error.resumable(head.requires_leader)
        } else {
            error
        }
    };
    let caller = match head.who {
        Who::Candidate(authenticator) => {
            let request = decode(receive(input).await?)?;
            let reply = Box::pin(authenticate(server, authenticator, request)).await?;
            return Ok((reply, permit));
        }
        Who::Account(method, account) => {
            let account = || account().map_err(|why| denied(&why, head.has_token));
            account()?;
            let request = receive(input).await?;
            let call = auth::run(namespace, account, newest_header(server), method, request);
            let response = Box::pin(call).await?;
            let mut charge = namespace.responses.charge(party);
            charge.add(response.len()).await?;
            return Ok((Reply::One(charge.holding(response)), permit));
        }
        Who::Caller(Err(Error::NoCredentials)) if method == Method::MemberList => {
            receive(input).await?;
            let response = cluster::own_member(namespace, head.is_tls);
            return Ok((
                Reply::of(&response, namespace.responses.charge(party)),
                permit,
            ));
        }
        Who::Caller(caller) => caller.map_err(resumable)?,
    };
    let store = server.store().await;
    let call = Call {
        store: store.map_err(resumable)?,
        caller,
        party,
        has_token: head.has_token,
        is_json: input.is_json(),
        requires_leader: head.requires_leader,
    };
    if call.requires_leader && call.store.is_leaderless() {
        return Err(Error::NoLeader);
    }
    let reply = match method {
        Method::Watch => {
            call.check_user()?;
            let responses = watch::watch(call, rates.requests(trace.requests(input.stream())));
            until_closing(server, rates.responses(responses))
        }
        Method::LeaseKeepAlive => {
            call.check_writer()?;
            let responses = lease::keep_alive(call, rates.requests(trace.requests(input.stream())));
            until_closing(server, rates.responses(responses))
        }
        Method::Observe => {
            let request = decode(receive(input).await?)?;
            let observing = Box::pin(locks::observe(server, call, request));
            until_closing(server, rates.responses(observing.await.map_err(resumable)?))
        }
        Method::Lock | Method::Campaign => {
            let request = receive(input).await?;
            let waiter = Waiter {
                server: server.clone(),
                call,
                permit,
            };
            return Box::pin(wait(method, waiter, request, request_charge)).await;
        }
        _ => {
            let request = receive(input).await?;
            rates.reply(unary(method, call, request, head.is_tls, trace).await?)
        }
    };
    Ok((reply, permit))
}

/// Runs a call that waits for a lock or a leadership.
async fn wait(
    method: Method,
    waiter: Waiter,
    request: Bytes,
    request_charge: Charge,
) -> Result<(Reply, Share)> {
    let charge = waiter.call.charge();
    if method == Method::Lock {
        let (response, permit) = locks::lock(waiter, decode(request)?, request_charge).await?;
        Ok((Reply::of(&response, charge), permit))
    } else {
        let (response, permit) = locks::campaign(waiter, decode(request)?, request_charge).await?;
        Ok((Reply::of(&response, charge), permit))
    }
}

async fn unary(
    method: Method,
    call: Call,
    request: Bytes,
    is_tls: bool,
    trace: &mut Trace,
) -> Result<Reply> {
    let mut charge = call.charge();
    // Calls for keys wait at each of their steps, whose costs only their handlers know.
    let _slot = match method {
        Method::LeaseGrant
        | Method::LeaseRevoke
        | Method::LeaseTimeToLive
        | Method::LeaseLeases => Some(call.enter(0).await?),
        _ => None,
    };
    /// Awaits a handler on the heap, so that the future of every call is not as large as the largest.
    macro_rules! reply {
        ($handling:expr) => {{
            let response = Box::pin($handling).await?;
            Ok(Reply::of(&response, charge))
        }};
    }
    /// Decodes a request that has a key.
    macro_rules! keyed {
        ($message:ty) => {
            decode::<$message>(request).inspect(|request| trace.add_key(&request.key))?
        };
    }
    match method {
        Method::Range => Box::pin(kv::range(call, keyed!(RangeRequest))).await,
        Method::Put => reply!(kv::put(&call, keyed!(PutRequest), &mut charge)),
        Method::DeleteRange => reply!(kv::delete_range(
            &call,
            keyed!(DeleteRangeRequest),
            &mut charge
        )),
        Method::Txn => {
            // This precedes the decoding, in which each empty operation grows from two bytes to
            // over a hundred.
            kv::count_parts(&request, call.store.namespace.config.txn_ops_max)?;
            let (request, deletions) = (decode(request)?, kv::Deletions::begin(&call));
            trace.add_keys_of(&request);
            let response = Box::pin(kv::txn(&call, &request, &mut charge)).await?;
            deletions.record_txn(&request, &response);
            Ok(Reply::of(&response, charge))
        }
        Method::Compact => reply!(kv::compact(&call, decode(request)?)),
        Method::LeaseGrant => reply!(lease::grant(&call, decode(request)?)),
        Method::LeaseRevoke => reply!(lease::revoke(&call, decode(request)?)),
        Method::LeaseTimeToLive => {
            reply!(lease::time_to_live(&call, decode(request)?, &mut charge))
        }
        Method::LeaseLeases => reply!(lease::list(&call, &mut charge)),
        Method::MemberList => reply!(cluster::member_list(&call, is_tls)),
        Method::Status => reply!(cluster::status(&call)),
        Method::Alarm => reply!(cluster::alarm(&call, decode(request)?)),
        Method::Defragment => Ok(Reply::of(&cluster::defragment(&call)?, charge)),
        Method::Hash => reply!(kv::hash(&call)),
        Method::HashKv => reply!(kv::hash_kv(&call, decode(request)?)),
        Method::Unlock => reply!(locks::unlock(&call, decode(request)?)),
        Method::Proclaim => reply!(locks::proclaim(&call, decode(request)?)),
        Method::Leader => reply!(locks::leader(&call, decode(request)?, &mut charge)),
        Method::Resign => reply!(locks::resign(&call, decode(request)?)),
        Method::Watch
        | Method::LeaseKeepAlive
        | Method::Authenticate
        | Method::Auth(_)
        | Method::Lock
        | Method::Campaign
        | Method::Observe => Err(Error::Internal(format!(
            "{method:?} is not a plain unary call"
        ))),
    }
}

async fn authenticate(
    server: &Server,
    authenticator: Option<Authenticator>,
    request: AuthenticateRequest,
) -> Result<Reply> {
    let check = authenticator.ok_or(Error::AuthenticationOff)?;
    let checked = check(request.name, request.password).await;
    let token = checked.map_err(|refusal| match refusal.reason {
        Reason::Unauthenticated => Error::AuthenticationFailed,
        _ => denied(&refusal, true),
    })?;
    let header = newest_header(server);
    let charge = server.namespace().responses.charge(Party::NODE);
    Ok(Reply::of(&AuthenticateResponse { header, token }, charge))
}

fn newest_header(server: &Server) -> Option<ResponseHeader> {
    let revision = server.serving().map_or(0, |store| store.newest());
    server.namespace().header(revision)
}

/// Ends a stream when the listener stops, is cut off or loads again. Its connection then closes.
fn until_closing(server: &Server, chunks: BoxStream<'static, Result<Chunk>>) -> Reply {
    let mut is_closing = server.is_closing();
    let mut chunks = chunks.take_until(Box::pin(async move {
        let _ = is_closing.wait_for(|is_closing| *is_closing).await;
    }));
    // The stream ends with an error, on which a client resumes through another listener.
    let chunks = futures::stream::poll_fn(move |context| {
        let chunk = std::task::ready!(chunks.poll_next_unpin(context));
        chunk
            .or_else(|| chunks.take_result().map(|()| Err(Error::Stopped)))
            .into()
    });
    Reply::Stream(chunks.boxed())
}

/// The limits that apply to one call.
#[derive(Clone)]
pub(super) struct Rates {
    /// `None` if the cluster has no users.
    caller: Option<Arc<dyn Caller>>,
    /// True if the call keeps or releases a lock, or frees space. It counts, but never waits.
    is_exempt: bool,
}

impl Rates {
    pub(super) fn new(caller: Option<Arc<dyn Caller>>, method: Method) -> Self {
        use Method::{Compact, LeaseKeepAlive, LeaseRevoke, Resign, Unlock};

        let is_exempt = matches!(
            method,
            LeaseKeepAlive | LeaseRevoke | Unlock | Resign | Compact
        );
        Self { caller, is_exempt }
    }

    /// Waits until the user is within its limits, and counts a request of this size.
    pub(super) async fn admit(&self, bytes: usize) -> Result<()> {
        if self
            .caller
            .as_ref()
            .is_some_and(|caller| caller.rate_delay().is_some())
        {
            let waited = Box::pin(timeout(WAIT_TIMEOUT, self.wait())).await;
            waited.map_err(|_| Error::TooManyRequests)?;
        }
        self.charge(1, bytes);
        Ok(())
    }

    /// Counts each request of a stream, and delays it for as long as the limits require.
    pub(super) fn requests<M: prost::Message + 'static>(
        &self,
        requests: BoxStream<'static, Result<M>>,
    ) -> BoxStream<'static, Result<M>> {
        if self.caller.is_none() {
            return requests;
        }
        let rates = self.clone();
        let admit = move |request: M| {
            let rates = rates.clone();
            async move {
                rates.wait().await;
                rates.charge(1, request.encoded_len());
                Ok(request)
            }
        };
        requests.and_then(admit).boxed()
    }

    /// Counts the bytes of a response.
    pub(super) fn reply(&self, reply: Reply) -> Reply {
        match reply {
            Reply::One(chunk) => {
                self.charge(0, chunk.bytes.len());
                Reply::One(chunk)
            }
            Reply::Stream(chunks) => Reply::Stream(self.responses(chunks)),
        }
    }

    /// Counts the bytes of a stream. It waits only after a frame's worth of them, so that a limit on
    /// requests rarely delays small events.
    pub(super) fn responses(
        &self,
        chunks: BoxStream<'static, Result<Chunk>>,
    ) -> BoxStream<'static, Result<Chunk>> {
        if self.caller.is_none() {
            return chunks;
        }
        let start = (self.clone(), chunks, 0);
        let counted = futures::stream::unfold(start, |(rates, mut chunks, mut sent)| async move {
            if sent >= FRAME_BYTES {
                rates.wait().await;
                sent = 0;
            }
            let chunk = chunks.next().await?;
            let bytes = chunk.as_ref().map_or(0, |chunk| chunk.bytes.len());
            rates.charge(0, bytes);
            Some((chunk, (rates, chunks, sent + bytes)))
        });
        counted.fuse().boxed()
    }

    async fn wait(&self) {
        while !self.is_exempt
            && let Some(caller) = &self.caller
            && let Some(delay) = caller.rate_delay()
        {
            sleep(delay).await;
        }
    }

    fn charge(&self, requests: u64, bytes: usize) {
        if let Some(caller) = &self.caller {
            caller.charge_rates(requests, bytes as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use catena_proto::access::Identity;
    use catena_proto::errors::Refusal;
    use catena_proto::range::KeyRange;
    use tokio::time::Instant;

    use super::*;
    use crate::access::Need;

    /// A user who is above a limit until this time.
    struct LimitedUntil(Instant);

    impl Caller for LimitedUntil {
        fn check(&self, _: Need<'_>) -> Result<(), Refusal> {
            Ok(())
        }

        fn reads_all(&self, _: &KeyRange) -> bool {
            true
        }

        fn grants_version(&self) -> u64 {
            0
        }

        fn user(&self) -> Option<&Identity> {
            None
        }

        fn charge_rates(&self, _: u64, _: u64) {}

        fn rate_delay(&self) -> Option<Duration> {
            (Instant::now() < self.0).then_some(WAIT_TIMEOUT)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_pauses_for_the_limit_unless_it_keeps_a_lease() {
        for (method, pauses) in [(Method::Watch, true), (Method::LeaseKeepAlive, false)] {
            let until = Instant::now() + 10 * WAIT_TIMEOUT;
            let rates = Rates::new(Some(Arc::new(LimitedUntil(until))), method);
            let mut requests = rates.requests(futures::stream::iter([Ok(())]).boxed());
            assert!(matches!(requests.next().await, Some(Ok(()))));
            assert_eq!(Instant::now() >= until, pauses);
        }
    }
}
