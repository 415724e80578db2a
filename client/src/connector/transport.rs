//! The hook with which a node runs clients over its own certificates. It is not part of the API.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::CallResponse;
use catena_proto::codec::Frame;
use catena_proto::conversion::frames::Route;
use catena_proto::errors::Refusal;
use catena_proto::ids::NodeId;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::http::HeaderMap;
use tonic::transport::{Channel, Endpoint, Error};

use super::Connector;
use crate::{Client, Options};

/// A connection, with or without TLS.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// The node's end of a pipe within one process.
pub trait LocalPipe: Send {
    /// Takes frames from `requests` while it has room, and returns the next frame of responses.
    /// An error or `None` ends the pipe.
    fn poll_response(
        &mut self,
        requests: &mut dyn FnMut(&mut Context<'_>) -> Poll<Option<Bytes>>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame, Refusal>>>;

    /// Serves those linearizable gets that need no wait, and calls `on_response` with the index and
    /// the response of each. The caller sends the others in a frame.
    ///
    /// # Errors
    /// The reason why the pipe has ended.
    fn get_directly(
        &mut self,
        route: Route,
        keys: &[&Bytes],
        on_response: &mut dyn FnMut(usize, CallResponse),
        context: &mut Context<'_>,
    ) -> Result<(), Refusal>;

    /// Returns true while the node's reads queue up for its disk.
    fn is_disk_busy(&self) -> bool;
}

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

    /// Returns a transport that accepts only the certificate of `node`, if this one checks any.
    fn to_node(&self, _node: NodeId) -> Option<Arc<dyn Transport>> {
        None
    }

    /// Returns the node in whose process the client runs.
    fn local_node(&self) -> Option<NodeId> {
        None
    }

    /// Opens a pipe to that node. After `None`, the client connects to its port instead.
    fn open_local_pipe(&self) -> Option<Box<dyn LocalPipe>> {
        None
    }
}

impl Connector {
    /// Returns true if the client runs in the process of `node`.
    pub(crate) fn is_local(&self, node: NodeId) -> bool {
        self.transport
            .as_ref()
            .is_some_and(|transport| transport.local_node() == Some(node))
    }

    /// Returns the connector for the address of `node`.
    pub(crate) fn to_node(&self, node: NodeId) -> Self {
        let exact = self
            .transport
            .as_ref()
            .and_then(|transport| transport.to_node(node));
        exact.map_or_else(|| self.clone(), Self::with_transport)
    }

    /// Returns a connector that leaves TLS and credentials to `transport`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_transport(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport: Some(transport),
            ..Self::default()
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
