//! The TLS settings and credentials of all connections that the SDK opens.

mod dial;
mod progress;
mod reload;
mod tls;
mod transport;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use catena_proto::access::{AUTHORIZATION_HEADER, Token};
use catena_proto::call::{CLIENT_HEADER, FOLLOWER_HEADER};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};

use self::reload::{Input, LoadError, Reloading, Source};
use self::tls::Tls;
use crate::limits::{HANDSHAKE_TIMEOUT, RELOAD_INTERVAL};
use crate::{Cause, Error};

pub(crate) use self::dial::{DialedSocket, Dialer};
pub(crate) use self::progress::Progress;
pub use self::transport::{ByteStream, LocalPipe, Transport};

/// The TLS settings and credentials with which to connect. The default is plaintext, without
/// credentials.
///
/// Clones are cheap. Files are read again while the connector is in use, so certificates, CAs and
/// tokens can be rotated without a restart.
///
/// ```no_run
/// use catena_client::{Client, Connector};
///
/// # async fn example() -> Result<(), catena_client::Error> {
/// let connector = Connector::builder().ca_file("ca.pem").token_file("alice.token").build()?;
/// let client = Client::builder(["db1:7401"]).connector(connector).connect().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
pub struct Connector {
    /// `None` for plaintext.
    secure: Option<Arc<Secure>>,
    /// Replaces the SDK's own way to connect and authenticate; only inside a node.
    transport: Option<Arc<dyn Transport>>,
    /// The value of [`CLIENT_HEADER`].
    client: Option<HeaderValue>,
    /// The value of [`FOLLOWER_HEADER`].
    follower: Option<u64>,
}

/// The settings of a connector with TLS. A token exists only here, so it cannot be sent without.
struct Secure {
    tls: Tls,
    /// The name to verify in place of each address's host.
    server_name: Option<ServerName<'static>>,
    /// The value of the `authorization` header.
    token: Option<Reloading<HeaderValue>>,
}

impl Connector {
    /// Returns a builder, which is plaintext until it is given a CA.
    pub fn builder() -> ConnectorBuilder {
        ConnectorBuilder::default()
    }

    /// Returns true if connections use TLS.
    #[must_use]
    pub const fn is_tls(&self) -> bool {
        self.secure.is_some()
    }

    /// Returns a channel to `addr` (`host:port`) for the generated gRPC clients. It connects when
    /// it is used, and sends the credentials with every call. It needs a Tokio runtime.
    ///
    /// # Errors
    /// [`Cause::Invalid`](crate::Cause::Invalid) if `addr` is not `host:port`.
    pub fn channel(&self, addr: &str) -> Result<Channel, Error> {
        Ok(Dialer::new(self, addr)?.lazy())
    }

    /// Returns the connector for a cluster with these endpoints. One `https://` endpoint turns on
    /// TLS for all processes, including those that are discovered later.
    pub(crate) fn for_endpoints(&self, endpoints: impl IntoIterator<Item: AsRef<str>>) -> Self {
        if self.is_tls() || !endpoints.into_iter().any(|addr| is_https(addr.as_ref())) {
            return self.clone();
        }
        let secure = Secure {
            tls: Tls::System,
            server_name: None,
            token: None,
        };
        Self {
            secure: Some(Arc::new(secure)),
            ..self.clone()
        }
    }

    /// Marks all connections as those of one client, so that no node holds one of them back for the
    /// sake of another. A client inside a node stands for many, and gets no mark.
    #[allow(clippy::disallowed_methods, reason = "runtime: a random number")]
    pub(crate) fn for_one_client(self) -> Self {
        let number = getrandom::u64().ok().filter(|_| self.transport.is_none());
        let client = number.map(HeaderValue::from);
        Self { client, ..self }
    }

    /// Returns a connector whose clients reach the rows of a standby, if they are admins.
    #[doc(hidden)]
    #[must_use]
    pub fn for_follower(self, number: u64) -> Self {
        Self {
            follower: Some(number),
            ..self
        }
    }

    /// Extends a timeout that covers a new connection by the time for its handshake, if it has one.
    pub(crate) const fn with_handshake(&self, timeout: Duration) -> Duration {
        if self.is_tls() {
            timeout.saturating_add(HANDSHAKE_TIMEOUT)
        } else {
            timeout
        }
    }

    /// Adds the client's number and its current credentials to the headers of a call.
    async fn authenticate(&self, headers: &mut HeaderMap) {
        if let Some(client) = &self.client {
            headers.insert(CLIENT_HEADER, client.clone());
        }
        if let Some(number) = self.follower {
            headers.insert(FOLLOWER_HEADER, number.into());
        }
        if let Some(transport) = &self.transport {
            transport.authenticate(headers);
        }
        if let Some(token) = self
            .secure
            .as_ref()
            .and_then(|secure| secure.token.as_ref())
        {
            headers.insert(AUTHORIZATION_HEADER, token.current(RELOAD_INTERVAL).await);
        }
    }

    /// Returns a number that grows each time the files are found changed.
    pub(crate) fn files_version(&self) -> u64 {
        self.secure.as_ref().map_or(0, |secure| {
            secure.tls.changes() + secure.token.as_ref().map_or(0, Reloading::changes)
        })
    }

    /// Reads the files again, and returns their [version](Self::files_version).
    pub(crate) async fn reload(&self) -> u64 {
        if let Some(secure) = &self.secure {
            drop(secure.tls.config(Duration::ZERO).await);
            if let Some(token) = &secure.token {
                token.current(Duration::ZERO).await;
            }
        }
        self.files_version()
    }

    /// Makes the next call read the files again, after a server has refused the credentials.
    pub(crate) fn expire(&self) {
        if let Some(secure) = &self.secure {
            secure.tls.expire();
            secure.token.iter().for_each(Reloading::expire);
        }
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secure = self.secure.as_deref();
        f.debug_struct("Connector")
            .field("tls", &secure.is_some())
            .field(
                "token",
                &secure.is_some_and(|secure| secure.token.is_some()),
            )
            .finish_non_exhaustive()
    }
}

/// Like [`Connector::channel`], for a server of another product. Those close a connection that pings
/// as often as the SDK does.
///
/// # Errors
/// As [`Connector::channel`].
pub fn quiet_channel(connector: &Connector, addr: &str) -> Result<Channel, Error> {
    const PING_INTERVAL: Duration = Duration::from_secs(30);
    let dialer = Dialer::new(connector, addr)?.tuned(|endpoint| {
        let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL);
        endpoint.keep_alive_timeout(PING_INTERVAL)
    });
    Ok(dialer.lazy())
}

const HTTPS: &str = "https://";

/// Returns true if an endpoint is written as `https://host:port`.
pub(crate) fn is_https(addr: &str) -> bool {
    let scheme = addr.get(..HTTPS.len());
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(HTTPS))
}

/// Returns the `host:port` of an endpoint that may be written as a URL.
pub(crate) fn without_scheme(addr: &str) -> &str {
    let bare = if is_https(addr) {
        &addr[HTTPS.len()..]
    } else {
        addr.strip_prefix("http://").unwrap_or(addr)
    };
    bare.trim_end_matches('/')
}

/// The builder of a [`Connector`]. TLS is on once there is a CA: from [`Self::ca_file`],
/// [`Self::ca_pem`] or [`Self::system_roots`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ConnectorBuilder {
    cas: Vec<Source>,
    system_roots: bool,
    /// The client's certificate chain and private key.
    identity: Option<[Source; 2]>,
    token: Option<Source>,
    server_name: Option<String>,
}

impl ConnectorBuilder {
    /// Trusts the CA certificates in a PEM file, in addition to those given before.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.cas.push(Source::file("CA", path));
        self
    }

    /// Trusts the CA certificates in PEM text, in addition to those given before.
    pub fn ca_pem(mut self, pem: impl AsRef<[u8]>) -> Self {
        self.cas.push(Source::memory("CA", pem));
        self
    }

    /// Trusts the operating system's CAs, in addition to those given before.
    pub const fn system_roots(mut self) -> Self {
        self.system_roots = true;
        self
    }

    /// Authenticates with a client certificate and its private key, from PEM files. Both may be in
    /// one file.
    pub fn certificate_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some([Source::file("certificate", cert), Source::file("key", key)]);
        self
    }

    /// Authenticates with a client certificate and its private key, from PEM text.
    pub fn certificate_pem(mut self, cert: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        self.identity = Some([
            Source::memory("certificate", cert),
            Source::memory("key", key),
        ]);
        self
    }

    /// Authenticates with a token. Servers prefer it to a client certificate.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Source::memory("token", token.into()));
        self
    }

    /// Authenticates with the token in a file.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Source::file("token", path));
        self
    }

    /// Verifies the certificate of every server against `name`, and not against the host of the
    /// server's address.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Returns true if a CA was given.
    pub(crate) const fn has_ca(&self) -> bool {
        self.system_roots || !self.cas.is_empty()
    }

    /// Returns true if nothing was set.
    pub(crate) const fn is_empty(&self) -> bool {
        !self.has_ca()
            && self.identity.is_none()
            && self.token.is_none()
            && self.server_name.is_none()
    }

    /// Reads and validates the files, and returns the connector. This function blocks.
    ///
    /// # Errors
    /// [`Cause::Invalid`] if a file is unreadable or malformed, the key does not belong to the
    /// certificate, or there are credentials but no CA: they are never sent in plaintext.
    pub fn build(self) -> Result<Connector, Error> {
        if self.is_empty() {
            return Ok(Connector::default());
        }
        let secure = self.into_secure();
        let secure = secure.map_err(|why| Error::Failed(Cause::Invalid(why.to_string())))?;
        Ok(Connector {
            secure: Some(Arc::new(secure)),
            ..Connector::default()
        })
    }

    fn into_secure(self) -> Result<Secure, LoadError> {
        if !self.has_ca() {
            let what = match (&self.token, &self.identity) {
                (Some(_), _) => "a token is never sent in plaintext",
                (None, Some(_)) => "a client certificate needs TLS",
                (None, None) => "a server name needs TLS",
            };
            return Err(LoadError::NoCa(what));
        }
        let server_name = self
            .server_name
            .map(|name| tls::server_name(name.trim()).ok_or(LoadError::ServerName));
        let server_name: Option<ServerName<'static>> = server_name.transpose()?;
        let token = self
            .token
            .map(|source| Reloading::load(vec![source], |inputs| bearer(&inputs[0])));
        Ok(Secure {
            tls: Tls::load(self.cas, self.system_roots, self.identity)?,
            server_name,
            token: token.transpose()?,
        })
    }
}

/// Returns the `authorization` header of a token.
fn bearer(input: &Input) -> Result<HeaderValue, LoadError> {
    let token = input.text.parse::<Token>();
    let token = token.map_err(|why| input.error(format_args!("expected one token; {why}")))?;
    let header = HeaderValue::from_str(&format!("Bearer {}", token.expose()));
    let mut header = header.map_err(|why| input.error(why))?;
    header.set_sensitive(true);
    Ok(header)
}

/// A channel to one node or master for the generated gRPC clients, from
/// [`Connector::channel`](super::Connector::channel). Clones share the connection.
#[derive(Clone, Debug)]
pub struct Channel(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    dialer: Dialer,
    current: Mutex<Current>,
}

struct Current {
    transport: tonic::transport::Channel,
    /// The TLS configuration at the last call.
    config: Option<Arc<ClientConfig>>,
}

impl std::fmt::Debug for Current {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Current").finish_non_exhaustive()
    }
}

impl Channel {
    fn new(dialer: Dialer, transport: tonic::transport::Channel) -> Self {
        let config = None;
        let current = Mutex::new(Current { transport, config });
        Self(Arc::new(Shared { dialer, current }))
    }

    async fn authenticated_call(
        self,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, tonic::transport::Error> {
        let connector = &self.0.dialer.connector;
        connector.authenticate(request.headers_mut()).await;
        let mut config = None;
        if let Some(secure) = &connector.secure {
            // The handshake reports a configuration that cannot be loaded.
            config = secure.tls.config(RELOAD_INTERVAL).await.ok();
        }
        let mut transport = self.transport_for(config);
        std::future::poll_fn(|context| transport.poll_ready(context)).await?;
        let progress = request.extensions_mut().remove::<Progress>();
        let response = transport.call(request).await?;
        Ok(match progress {
            Some(progress) => response.map(|body| progress.observe(body)),
            None => response,
        })
    }

    /// Returns the transport, which is replaced when the certificates have changed: a connection
    /// keeps the certificate of its handshake, which may be revoked next. Running calls continue.
    fn transport_for(&self, config: Option<Arc<ClientConfig>>) -> tonic::transport::Channel {
        let mut current = self.0.current.lock();
        if let (Some(old), Some(new)) = (&current.config, &config)
            && !Arc::ptr_eq(old, new)
        {
            current.transport = self.0.dialer.lazy_transport();
        }
        current.config = config;
        current.transport.clone()
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().authenticated_call(request))
    }
}
