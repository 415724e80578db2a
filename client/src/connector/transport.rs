//! The hook with which a node runs clients over its own certificates. It is not part of the API.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::http::HeaderMap;
use tonic::transport::{Channel, Endpoint, Error};

use super::Connector;
use crate::{Client, Options};

/// A connection, with or without TLS.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A way to connect to nodes and to authenticate calls.
pub trait Transport: Send + Sync {
    /// Returns a channel that connects when it is used.
    fn lazy_channel(&self, endpoint: &Endpoint) -> Channel;

    /// Connects, and returns the channel.
    fn connect(&self, endpoint: &Endpoint) -> BoxFuture<'static, Result<Channel, Error>>;

    /// Connects to `addr` (`host:port`) for a pipe without HTTP/2.
    fn connect_pipe(
        &self,
        addr: &str,
        timeout: Duration,
    ) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>>;

    /// Adds the credentials to the headers of a call.
    fn authenticate(&self, headers: &mut HeaderMap);
}

impl Connector {
    /// Returns a connector that leaves TLS and credentials to `transport`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_transport(transport: Arc<dyn Transport>) -> Self {
        Self {
            secure: None,
            transport: Some(transport),
        }
    }

    /// Connects a client. An `async fn` is compiled in the crate that awaits it, with every task
    /// that it spawns; the box keeps them in this crate, which release builds optimize.
    #[doc(hidden)]
    #[inline(never)]
    pub fn connect_boxed(
        &self,
        endpoint: String,
        options: Options,
    ) -> BoxFuture<'static, Result<Client, crate::Error>> {
        let connector = self.clone();
        Box::pin(async move { Client::connect_with(&connector, vec![endpoint], options).await })
    }
}
