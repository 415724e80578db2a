//! Admission control: a call is refused early, with a retry delay, before any of it is buffered.
//!
//! This module limits the calls in flight on one connection, the bytes of unary requests that wait
//! for their response, and the number of subscriptions. Peers' streams have their own limits.
//! Bytes and connections are shared fairly, so the party that holds most is refused first.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::Identity;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::limits;
use catena_security::Caller;
use catena_shares::{FairBudget, Party, Share};
use futures::FutureExt;
use futures::future::{
    BoxFuture, Either, {self},
};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use crate::accept::connection::ConnectionInfo;
use crate::accept::socket::{Activity, OVERFLOW_IDLE_MAX};

/// Retry delay when a limit on calls or bytes is reached: most calls end within it.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Time limit for each [`REQUEST_PROGRESS_BYTES`] of a unary request. A partly received request
/// already counts against the server's byte limit, so a trickle does not count as progress.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_PROGRESS_BYTES: usize = 64 << 10;
/// Connections up to which a user is served in the overflow pool: enough for a few clients.
const OVERFLOW_CONNECTIONS_PER_USER_MAX: usize = 16;

/// The kind of callers of a service, which selects the limits that apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// Clients that make unary calls. Their calls and request bytes are limited, and they are
    /// refused on a connection in the overflow pool, unless other users hold most connections.
    Clients,
    /// Clients that use a pipe (the SDK's bidirectional stream). They are treated like `Clients`,
    /// except that the pipe limits its own bytes.
    Pipes,
    /// Operators of a node. They are served even on a connection in the overflow pool.
    Operators,
    /// Peers of this process. They are never refused, and their connections are never evicted.
    Peers,
    /// Nodes that subscribe to a master. They are treated like peers, but their number is limited,
    /// so that connections remain for other masters and for operators.
    Subscribers {
        /// Maximum calls in flight of all subscribers together.
        calls_max: usize,
    },
}

impl Callers {
    const fn is_peer(self) -> bool {
        matches!(self, Self::Peers | Self::Subscribers { .. })
    }
}

/// The limits that all services of one server share.
pub struct Admission {
    /// The server's name in refusals, such as `node 3`.
    name: String,
    on_refusal: Box<dyn Fn() + Send + Sync>,
    /// Bytes of unary requests that have no response yet.
    waiting_bytes: FairBudget,
    /// The clients' connections, with one party per user. The pools limit their number.
    connections: FairBudget,
    /// Number of subscribers' calls in flight.
    subscriptions: AtomicUsize,
}

/// A service behind admission control.
#[derive(Clone)]
pub struct Guarded<S> {
    service: S,
    admission: Arc<Admission>,
    callers: Callers,
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Either<
        future::Ready<Result<http::Response<Body>, !>>,
        BoxFuture<'static, Result<http::Response<Body>, !>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let connection = request.extensions().get::<ConnectionInfo>();
        let user = request.extensions().get().and_then(Caller::data_identity);
        let call = match self.admission.admit(connection, user, self.callers) {
            Ok(call) => Arc::new(call),
            Err(refusal) => {
                let refused = refusal.to_status().into_http();
                return future::ready(Ok(refused)).left_future();
            }
        };
        let counts = self.callers == Callers::Clients;
        let request = if counts {
            let call = Arc::clone(&call);
            request.map(|body| Body::new(RequestBody::new(body, call)))
        } else {
            request
        };
        let response = self.service.call(request);
        async move {
            let response = response.await?;
            // A response stream is a call for as long as it lasts.
            Ok(response.map(|body| Body::new(ResponseBody { body, _call: call })))
        }
        .boxed()
        .right_future()
    }
}

/// Like [`Admission::new`], with another limit on the unary requests that await a response.
pub fn admission_with_bytes_max(
    name: String,
    waiting_bytes_max: usize,
    on_refusal: impl Fn() + Send + Sync + 'static,
) -> Arc<Admission> {
    Arc::new(Admission {
        name,
        on_refusal: Box::new(on_refusal),
        waiting_bytes: FairBudget::new(waiting_bytes_max),
        connections: FairBudget::with_headroom(usize::MAX, 0),
        subscriptions: AtomicUsize::new(0),
    })
}

impl Admission {
    /// Creates the limits of the server called `name`. `on_refusal` runs for each refused call.
    pub fn new(name: String, on_refusal: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        admission_with_bytes_max(name, limits::CALLS_BYTES_MAX, on_refusal)
    }

    /// Puts `service` behind these limits.
    pub fn guard<S>(self: &Arc<Self>, service: S, callers: Callers) -> Guarded<S> {
        Guarded {
            service,
            admission: Arc::clone(self),
            callers,
        }
    }

    pub(crate) fn admit(
        self: &Arc<Self>,
        connection: Option<&ConnectionInfo>,
        user: Option<&Identity>,
        callers: Callers,
    ) -> Result<Call, Refusal> {
        let name = &self.name;
        let party = Party::new(user, connection.map_or(0, |info| info.activity.number));
        if let Some(connection) = connection.filter(|_| !callers.is_peer()) {
            if callers != Callers::Operators && !self.admit_connection(connection, party.user) {
                let why = format!(
                    "{name} has reached its connection limit: use another node, or retry later"
                );
                return Err(self.overloaded(why, OVERFLOW_IDLE_MAX));
            }
            let calls = connection.activity.calls();
            if calls >= limits::CALLS_PER_CONNECTION_MAX {
                let why = format!(
                    "this connection has {calls} calls in flight, which is the limit: retry later"
                );
                return Err(self.overloaded(why, RETRY_AFTER));
            }
        }
        if let Callers::Subscribers { calls_max } = callers
            && self.subscriptions.fetch_add(1, Ordering::Relaxed) >= calls_max
        {
            self.subscriptions.fetch_sub(1, Ordering::Relaxed);
            let why = format!(
                "{name} has reached its limit of {calls_max} node connections: raise its open-file limit"
            );
            return Err(self.overloaded(why, OVERFLOW_IDLE_MAX));
        }
        let activity = connection.map(|connection| Arc::clone(&connection.activity));
        if let Some(activity) = &activity {
            activity.begin_call(callers.is_peer());
        }
        Ok(Call {
            admission: Arc::clone(self),
            activity,
            callers,
            bytes: Mutex::new(self.waiting_bytes.charge(party, 0)),
        })
    }

    /// Counts a client's connection for its user. Returns false if it is in the overflow pool,
    /// unless the user has few connections, and fewer than the others.
    fn admit_connection(&self, connection: &ConnectionInfo, user: u64) -> bool {
        let (share, party) = (
            &connection.activity.user_share,
            Party {
                user,
                connection: 0,
            },
        );
        if connection.is_overflow && share.get().is_none() {
            let held_max = OVERFLOW_CONNECTIONS_PER_USER_MAX.min(self.connections.used() / 2);
            if self.connections.held_by(party) >= held_max {
                return false;
            }
        }
        share.get_or_init(|| self.connections.charge(party, 1));
        true
    }

    fn overloaded(&self, why: String, retry_after: Duration) -> Refusal {
        (self.on_refusal)();
        Refusal::new(Reason::Overloaded, why).retry_after(retry_after)
    }
}

/// A call in flight.
pub(crate) struct Call {
    admission: Arc<Admission>,
    activity: Option<Arc<Activity>>,
    callers: Callers,
    /// Bytes of the call's request received so far.
    bytes: Mutex<Share>,
}

impl Call {
    /// Counts `bytes` more of the request against the server's byte limit, and refuses the call if
    /// that and its share are exceeded.
    fn take(&self, bytes: usize) -> Result<(), Refusal> {
        if self.bytes.lock().try_grow(bytes) {
            return Ok(());
        }
        let before = self.admission.waiting_bytes.used();
        let why = format!("pending requests already hold {before} bytes: retry later");
        Err(self.admission.overloaded(why, RETRY_AFTER))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if matches!(self.callers, Callers::Subscribers { .. }) {
            self.admission.subscriptions.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(activity) = &self.activity {
            activity.end_call(self.callers.is_peer());
        }
    }
}

/// A request body whose bytes are counted as they arrive.
struct RequestBody {
    body: Body,
    call: Arc<Call>,
    /// The timer for receiving the request; started when the body is first not ready.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    const fn new(body: Body, call: Arc<Call>) -> Self {
        Self {
            body,
            call,
            deadline: None,
        }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(context);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                let before = this.call.bytes.lock().cost();
                if before % REQUEST_PROGRESS_BYTES + bytes >= REQUEST_PROGRESS_BYTES {
                    this.deadline = None;
                }
                if let Err(refusal) = this.call.take(bytes) {
                    return Poll::Ready(Some(Err(refusal.to_status())));
                }
            }
            Poll::Ready(_) => {}
            Poll::Pending => {
                let deadline = this
                    .deadline
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep(REQUEST_TIMEOUT)));
                if deadline.as_mut().poll(context).is_ready() {
                    let why = format!(
                        "the request was not received completely: less than {} KiB arrived in {REQUEST_TIMEOUT:?}",
                        REQUEST_PROGRESS_BYTES >> 10
                    );
                    let refusal = Refusal::new(Reason::Deadline, why);
                    return Poll::Ready(Some(Err(refusal.to_status())));
                }
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that keeps its call in flight until it is dropped.
struct ResponseBody {
    body: Body,
    _call: Arc<Call>,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.get_mut().body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(is_overflow: bool) -> ConnectionInfo {
        ConnectionInfo {
            activity: Arc::new(Activity::new()),
            is_overflow,
            presented: catena_security::Presented::Plaintext,
            state: Arc::default(),
        }
    }

    #[test]
    fn the_connection_that_holds_the_bytes_is_refused_and_another_is_not() {
        let admission = admission_with_bytes_max("node 1".to_owned(), 1 << 20, || {});
        let call = || admission.admit(Some(&connection(false)), None, Callers::Clients);
        let (heavy, light) = (call().unwrap(), call().unwrap());
        assert!(heavy.take(1 << 20).is_ok() && heavy.take(100).is_err());
        assert!(light.take(100).is_ok());
        drop((heavy, light));
        assert_eq!(admission.waiting_bytes.used(), 0);
    }

    #[test]
    fn the_overflow_pool_serves_a_few_connections_of_a_user_that_has_not_filled_the_main_pool() {
        let admission = Admission::new("node 1".to_owned(), || {});
        let other: Identity = "user/other".parse().unwrap();
        let open = |is_overflow, user| {
            let admit = |_| admission.admit(Some(&connection(is_overflow)), user, Callers::Pipes);
            (0..100).flat_map(admit).collect::<Vec<_>>()
        };
        let _flood = open(false, None);
        assert!(open(true, None).is_empty());
        assert_eq!(
            open(true, Some(&other)).len(),
            OVERFLOW_CONNECTIONS_PER_USER_MAX
        );
    }

    #[test]
    fn subscribers_are_bounded_and_the_overflow_pool_refuses_only_clients() {
        let admission = Admission::new("master 1".to_owned(), || {});
        let overflow = connection(true);
        let admit = |callers| admission.admit(Some(&overflow), None, callers);
        assert!(admit(Callers::Clients).is_err() && admit(Callers::Pipes).is_err());

        let subscribers = Callers::Subscribers { calls_max: 1 };
        let first = admit(subscribers).expect("below the bound");
        assert!(overflow.activity.has_peer());
        let refusal = admit(subscribers).err().expect("above the bound");
        assert_eq!(refusal.reason, Reason::Overloaded);
        assert!(admit(Callers::Peers).is_ok() && admit(Callers::Operators).is_ok());
        drop(first);
        assert!(admit(subscribers).is_ok());
        assert_eq!(overflow.activity.calls(), 0);
    }
}
