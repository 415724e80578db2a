//! Connections on which a node sends requests of its own making for a user, to any node.

use std::io;
use std::time::Duration;

use catena_proto::access::{FORWARDED_FOR_HEADER, Identity};
use catena_proto::call::LISTENER_HEADER;
use catena_proto::codec::ALPN_PIPE;
use catena_proto::ids::NodeId;
use catena_security::{Peer, Security};
use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::transport::{Channel, Endpoint, Error};

use crate::{Stream, dial};

/// A node acting for one caller. It shows the node's certificate and names the caller, as a
/// forwarded call does, so the receiver checks that caller's grants.
#[derive(Clone, Debug)]
pub struct Delegate {
    security: Security,
    /// `None` for an anonymous caller.
    caller: Option<HeaderValue>,
    peer: Peer,
}

impl Delegate {
    /// Creates the delegate of `caller`, or of anonymous callers.
    #[must_use]
    pub fn new(security: &Security, caller: Option<&Identity>) -> Self {
        Self {
            security: security.clone(),
            caller: caller.and_then(|caller| caller.to_string().parse().ok()),
            peer: Peer::AnyNode,
        }
    }

    /// Returns a delegate that accepts only the certificate of `node`.
    #[doc(hidden)]
    #[must_use]
    pub fn to_node(&self, node: NodeId) -> Self {
        Self {
            peer: Peer::Node(node),
            ..self.clone()
        }
    }

    /// Returns a channel that connects when it is used.
    #[must_use]
    #[inline(never)]
    pub fn lazy_channel(&self, endpoint: &Endpoint) -> Channel {
        dial::lazy_channel(endpoint, &self.security, self.peer)
    }

    /// Connects. The box keeps HTTP/2 and TLS in this crate, which release builds optimize.
    #[inline(never)]
    pub fn connect(&self, endpoint: &Endpoint) -> BoxFuture<'static, Result<Channel, Error>> {
        let (endpoint, security, peer) = (endpoint.clone(), self.security.clone(), self.peer);
        Box::pin(async move { dial::connect(&endpoint, &security, peer).await })
    }

    /// Opens a connection to `addr` (`host:port`) for a pipe without HTTP/2.
    #[inline(never)]
    pub fn connect_pipe(
        &self,
        addr: &str,
        timeout: Duration,
    ) -> BoxFuture<'static, io::Result<Stream<TcpStream>>> {
        let (addr, security, peer) = (addr.to_owned(), self.security.clone(), self.peer);
        Box::pin(
            async move { dial::connect_socket(&addr, &security, peer, ALPN_PIPE, timeout).await },
        )
    }

    /// Names the caller in the headers of a call.
    pub fn name_caller(&self, headers: &mut HeaderMap) {
        headers.insert(LISTENER_HEADER, HeaderValue::from_static("1"));
        if let Some(caller) = &self.caller {
            headers.insert(FORWARDED_FOR_HEADER, caller.clone());
        }
    }
}
