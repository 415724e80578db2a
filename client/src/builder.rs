//! The builder of a [`Client`] with TLS and credentials.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads files on a blocking thread"
)]

use std::path::PathBuf;

use crate::connector::is_https;
use crate::{Cause, Client, Connector, ConnectorBuilder, Error, Options};

/// The builder of a [`Client`], from [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    options: Options,
    connector: Option<Connector>,
    settings: ConnectorBuilder,
}

/// Defines methods that forward to those of [`ConnectorBuilder`].
macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*);)*) => {$(
        #[doc = concat!("See [`ConnectorBuilder::", stringify!($name), "`].")]
        pub fn $name(mut self, $($argument: $kind),*) -> Self {
            self.settings = self.settings.$name($($argument),*);
            self
        }
    )*};
}

impl Client {
    /// Returns a builder for a client with TLS or credentials. `endpoints` are as for
    /// [`Client::connect`].
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), catena_client::Error> {
    /// let client = catena_client::Client::builder(["db1:7401", "db2:7401"])
    ///     .ca_file("ca.pem")
    ///     .token_file("alice.token")
    ///     .connect()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(endpoints: impl IntoIterator<Item = impl Into<String>>) -> ClientBuilder {
        ClientBuilder {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            options: Options::default(),
            connector: None,
            settings: ConnectorBuilder::default(),
        }
    }
}

impl ClientBuilder {
    /// Sets the timeouts and limits.
    pub const fn options(mut self, options: Options) -> Self {
        self.options = options;
        self
    }

    /// Uses an existing connector, in place of the TLS and credential methods of this builder.
    pub fn connector(mut self, connector: Connector) -> Self {
        self.connector = Some(connector);
        self
    }

    forward! {
        ca_file(path: impl Into<PathBuf>);
        ca_pem(pem: impl AsRef<[u8]>);
        system_roots();
        certificate_files(cert: impl Into<PathBuf>, key: impl Into<PathBuf>);
        certificate_pem(cert: impl AsRef<[u8]>, key: impl AsRef<[u8]>);
        token(token: impl Into<String>);
        token_file(path: impl Into<PathBuf>);
        server_name(name: impl Into<String>);
    }

    /// Reads the files and connects. An `https://` endpoint without a CA uses the system's CAs.
    ///
    /// # Errors
    /// Those of [`ConnectorBuilder::build`] and [`Client::connect`].
    pub async fn connect(self) -> Result<Client, Error> {
        let mut settings = self.settings;
        let connector = match self.connector {
            connector if settings.is_empty() => connector.unwrap_or_default(),
            Some(_) => {
                let why = "a connector and TLS settings are both given: set them on the connector";
                return Err(Error::Failed(Cause::Invalid(why.into())));
            }
            None => {
                if !settings.has_ca() && self.endpoints.iter().any(|addr| is_https(addr)) {
                    settings = settings.system_roots();
                }
                let built = tokio::task::spawn_blocking(|| settings.build()).await;
                built.map_err(|why| Error::Failed(Cause::Internal(why.to_string())))??
            }
        };
        Client::connect_with(&connector, self.endpoints, self.options).await
    }
}
