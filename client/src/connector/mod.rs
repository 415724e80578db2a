//! The TLS settings and credentials of all connections that the SDK opens.

mod builder;
mod channel;
mod dial;
mod progress;
mod reload;
mod tls;
mod transport;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::access::AUTHORIZATION_HEADER;
use catena_proto::call::CLIENT_HEADER;
use rustls::pki_types::ServerName;
use tonic::codegen::http::{HeaderMap, HeaderValue};

pub use self::builder::ConnectorBuilder;
pub use self::channel::Channel;
pub(crate) use self::dial::{DialedSocket, Dialer};
pub(crate) use self::progress::Progress;
use self::reload::Reloading;
use self::tls::Tls;
pub use self::transport::{ByteStream, LocalPipe, Transport};
use crate::Error;
use crate::limits::{HANDSHAKE_TIMEOUT, RELOAD_INTERVAL};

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
