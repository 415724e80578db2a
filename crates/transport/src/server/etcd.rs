//! A node's port for etcd clients: connection limits, TLS and credentials. gRPC and HTTP/1.1 share
//! it. This module reads no request's body.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::access::{
    AUTHORIZATION_HEADER, Digest, Name, Rule, User, http_rule, stored_names,
};
use catena_proto::errors::{Reason, Refusal};
use catena_security::{ALPN_GRPC, Caller, Port, Presented, Security, TlsMode, exchange_password};
use catena_shares::load::Remote;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::transport::server::Connected;

use crate::accept::connection::{Connection, ConnectionInfo};
use crate::accept::handshake::{Handshakes, TLS_FIRST_BYTE};
use crate::accept::listener::Listener;
use crate::accept::pool::Pool;
use crate::accept::socket::LOGIN_WAIT_MAX;
use crate::accept::socket::{OPENING_TIMEOUT, Socket};
use crate::server::authority::AnyAuthority;
use crate::server::http::refuse;
use crate::server::http2::{Http2Settings, Responding, serve_with_window};
use crate::server::resp::KEEPALIVE;
use crate::server::wrong_port::{GRPC_OPENING, REDIS_OPENING, refuse_redis};

/// The path that has the same contents and rule as on the HTTP port.
const METRICS_PATH: &str = "/metrics";
/// Idle time after which an HTTP/1.1 connection is closed.
const HTTP_IDLE_MAX: Duration = Duration::from_secs(120);
/// Maximum size of the headers of an HTTP/1.1 request, and of a connection's buffers.
const HTTP_BUFFER_BYTES: usize = 64 << 10;
/// Time for which a gRPC connection waits for the port to open. Its client meanwhile uses other
/// endpoints, and unlike after a refusal, it does not back off.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the port serves gRPC connections. HTTP/1.1 requests, such as probes, always get a
/// response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    /// New connections wait, and the others close after their calls.
    Held,
    /// Connections are served.
    Open,
    /// All connections close after their calls.
    Stopping,
}

/// The limits of the port.
#[derive(Clone, Copy, Debug)]
pub struct EtcdLimits {
    /// Maximum connections.
    pub clients_max: usize,
    /// The HTTP/2 flow control window of a call.
    pub stream_window_bytes: u32,
    /// The HTTP/2 flow control window of a connection.
    pub connection_window_bytes: u32,
    /// True if clients may connect and send their passwords without TLS.
    pub accepts_plaintext_passwords: bool,
}

/// The server behind the port.
pub trait EtcdService: Send + Sync {
    /// Returns the response to a request.
    fn call(
        &self,
        request: Request<Body>,
        credentials: &Credentials,
    ) -> BoxFuture<'static, Result<Response<Body>, !>>;

    /// Returns the page of metrics, for a caller who may read it.
    fn metrics(&self, request: HeaderMap) -> BoxFuture<'static, Response<Body>>;

    /// Counts a connection beyond the limit.
    fn record_rejection(&self);
}

/// The credentials of one connection.
#[derive(Clone, Debug)]
pub struct Credentials {
    security: Security,
    connection: ConnectionInfo,
    is_tls: bool,
    /// Held while a password is checked, so that a connection cannot queue many ahead of others.
    logging_in: Arc<Mutex<()>>,
}

impl Credentials {
    /// Returns the caller of a request: the owner of `token`, or else of the certificate.
    ///
    /// # Errors
    /// The refusal to send. It has been counted and logged.
    pub fn caller(&self, token: Option<&[u8]>) -> Result<Caller, Refusal> {
        // No other header counts, so that nobody can act for another user here.
        let mut headers = HeaderMap::new();
        if let Some(token) = token {
            let bearer = HeaderValue::from_bytes(&[b"Bearer ", token].concat());
            let bearer = bearer.unwrap_or(HeaderValue::from_static("Bearer "));
            headers.insert(AUTHORIZATION_HEADER, bearer);
        }
        self.connection.admit(&self.security, Rule::Data, &headers)
    }

    /// Returns the connection's number, and the client's address.
    #[must_use]
    pub fn remote(&self) -> Remote {
        self.connection.activity.remote()
    }

    /// Returns true if the connection uses TLS.
    #[must_use]
    pub const fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Checks the password or the token of a user of `namespace`, and returns the token.
    ///
    /// # Errors
    /// The refusal to send.
    pub async fn authenticate(
        &self,
        namespace: &str,
        user: &str,
        password: String,
    ) -> Result<String, Refusal> {
        if self.connection.presented == Presented::Plaintext {
            let why = "a password is accepted only over TLS, unless the node has \
                       `plaintext_passwords`: connect with TLS, and replace this password";
            return Err(Refusal::new(Reason::TlsRequired, why));
        }
        self.connection.activity.begin_login();
        let _turn = self.logging_in.lock().await;
        let names = user.parse().into_iter();
        let names = Vec::from_iter(names.flat_map(|name| stored_names(namespace, &name)));
        let exchanged = exchange_password(
            &self.security,
            names.iter().cloned(),
            password.as_bytes(),
            LOGIN_WAIT_MAX,
        );
        let token = match exchanged.await? {
            Some(token) => token.expose().to_owned(),
            None => {
                let (table, digest) = (
                    self.security.table(),
                    Digest::of(password.trim().as_bytes()),
                );
                let table = table.unwrap_or_default();
                let has_token = |user: &User| user.tokens.contains(&digest);
                let owner = names
                    .iter()
                    .find(|name| table.users.get(name).is_some_and(has_token));
                let user = Some(owner.map_or(user, Name::as_str).as_bytes());
                self.security.admit_password(user, password.as_bytes())?;
                password
            }
        };
        self.caller(Some(token.as_bytes())).map(|_| token)
    }
}

/// Accepts connections until the future is dropped, and serves each in a task of its own. Each
/// connection holds a clone of `state`, so that its sender can count them and wait for their end.
#[inline(never)]
pub fn serve_etcd(
    socket: TcpListener,
    limits: EtcdLimits,
    security: &Security,
    service: Arc<dyn EtcdService>,
    state: watch::Receiver<PortState>,
) -> BoxFuture<'static, ()> {
    // As with Redis clients, an authenticated connection is never evicted.
    let listener = Listener::new(socket, Port::Resp, Pool::new(limits.clients_max), security)
        .with_overflow(Pool::new(1));
    let handshakes = Handshakes::new(security.clone(), Port::Resp)
        .trusting_plaintext(limits.accepts_plaintext_passwords);
    let port = Arc::new(EtcdPort {
        handshakes: Arc::new(handshakes.offering(&[ALPN_GRPC, b"http/1.1"])),
        security: security.clone(),
        service,
        limits,
    });
    Box::pin(async move {
        loop {
            let (socket, from) = listener.admit().await;
            if socket.is_overflow() {
                port.service.record_rejection();
                continue;
            }
            // Bounded by the pool: each connection holds a permit.
            tokio::spawn(Arc::clone(&port).serve(socket, from, state.clone()));
        }
    })
}

struct EtcdPort {
    handshakes: Arc<Handshakes>,
    security: Security,
    service: Arc<dyn EtcdService>,
    limits: EtcdLimits,
}

impl EtcdPort {
    async fn serve(
        self: Arc<Self>,
        socket: Socket,
        from: SocketAddr,
        mut state: watch::Receiver<PortState>,
    ) -> Option<()> {
        let opening = timeout(OPENING_TIMEOUT, Box::pin(self.open(socket, from)));
        let (connection, is_http2) = opening.await.ok()??;
        let credentials = Credentials {
            security: self.security.clone(),
            connection: connection.connect_info(),
            is_tls: connection.is_tls(),
            logging_in: Arc::default(),
        };
        let limits = self.limits;
        let call = move |request| self.call(request, &credentials);
        if !is_http2 {
            let stop = state.wait_for(|state| *state == PortState::Stopping);
            return Box::pin(serve_http1(connection, call, stop.map(drop))).await;
        }
        let opened = state.wait_for(|state| *state != PortState::Held).map(drop);
        timeout(HOLD_TIMEOUT, opened).await.ok()?;
        let stop = state.wait_for(|state| *state != PortState::Open).map(drop);
        let settings = Http2Settings {
            window_bytes: Some(limits.stream_window_bytes),
            ..Http2Settings::default()
        };
        let window_bytes = Some(limits.connection_window_bytes);
        Box::pin(serve_with_window(
            AnyAuthority::new(connection),
            settings,
            window_bytes,
            call,
            stop,
        ))
        .await;
        Some(())
    }

    fn call(&self, request: Request<Body>, credentials: &Credentials) -> Responding {
        let (path, headers) = (request.uri().path(), request.headers());
        let Some(rule) = (path == METRICS_PATH).then(|| http_rule(path)).flatten() else {
            return self.service.call(request, credentials);
        };
        match credentials.connection.admit(&self.security, rule, headers) {
            Ok(_) => self.service.metrics(headers.clone()).map(Ok).boxed(),
            Err(refusal) => std::future::ready(Ok(refuse(&refusal).map(Body::new))).boxed(),
        }
    }

    /// Returns a connection, and true if it carries HTTP/2. Returns `None` if it has ended.
    async fn open(&self, socket: Socket, from: SocketAddr) -> Option<(Connection, bool)> {
        // It fails only if the connection has already ended.
        let _ = SockRef::from(socket.tcp()).set_tcp_keepalive(&KEEPALIVE);
        let (first, socket) = socket.peek().await?;
        if first == TLS_FIRST_BYTE && self.security.tls() == TlsMode::Off {
            let security = &self.security;
            security.record_handshake_failure(from, "TLS is off on this node");
            return None;
        }
        let mut connection = Arc::clone(&self.handshakes).open(socket, from).await?;
        if REDIS_OPENING == [first] {
            refuse_redis(connection).await;
            return None;
        }
        let is_http2 = poll_fn(|context| connection.poll_starts_with(context, GRPC_OPENING)).await;
        Some((connection, is_http2.ok()?))
    }
}

/// Serves a connection until it closes. After `stop`, it accepts no further request.
async fn serve_http1(
    connection: Connection,
    call: impl Fn(Request<Body>) -> Responding,
    stop: impl Future<Output = ()>,
) -> Option<()> {
    let service = move |request: Request<Incoming>| call(request.map(Body::new));
    let mut connection = pin!(
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HTTP_IDLE_MAX)
            .max_buf_size(HTTP_BUFFER_BYTES)
            .serve_connection(
                TokioIo::new(connection),
                hyper::service::service_fn(service)
            )
    );
    tokio::select! {
        ended = connection.as_mut() => return ended.ok(),
        () = stop => connection.as_mut().graceful_shutdown(),
    }
    connection.await.ok()
}
