//! The way from a node's listeners to the cluster. Their SDK clients get the routes from this node,
//! and never contact a master. Their pipes to this node stay within the process.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use catena_chainnode::runtime::{Load, LocalPipes};
use catena_client::{ByteStream, Client, Connector, LocalPipe, Options, Transport};
use catena_proto::access::Identity;
use catena_proto::call::CallResponse;
use catena_proto::codec::Frame;
use catena_proto::conversion::frames::Route;
use catena_proto::errors::Refusal;
use catena_proto::ids::{ClusterId, NodeId};
use catena_security::Security;
use catena_transport::{Delegate, PipeHandler, PipeRequests};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use tonic::codegen::http::HeaderMap;
use tonic::transport::{Channel, Endpoint, Error};

use super::config::node::NodeStartup;
use super::user_rates::UserRates;

/// The cluster as this node reaches it.
#[derive(Clone, Debug)]
pub(super) struct LocalCluster {
    pub(super) id: ClusterId,
    /// The node's own gRPC port.
    pub(super) endpoint: SocketAddr,
    pub(super) security: Security,
    pub(super) node: NodeId,
    /// Set once the node has started.
    pub(super) pipes: Arc<OnceLock<LocalPipes>>,
    pub(super) rates: UserRates,
    pub(super) load: Arc<Load>,
}

impl LocalCluster {
    pub(super) fn new(start: &NodeStartup, security: &Security) -> Self {
        Self {
            id: start.common.cluster,
            endpoint: dialable(start.common.listen),
            security: security.clone(),
            node: start.node,
            pipes: Arc::default(),
            rates: UserRates::default(),
            load: Arc::default(),
        }
    }

    /// Returns a function that connects a client for `caller`, or for anonymous callers.
    pub(super) fn connector(
        &self,
        caller: Option<&Identity>,
    ) -> impl Fn(Options) -> BoxFuture<'static, Result<Client, catena_client::Error>> + use<> {
        let transport = NodeTransport {
            // The only address that the client knows without an ID is this node's own.
            delegate: Delegate::new(&self.security, caller).to_node(self.node),
            node: self.node,
            pipes: Arc::clone(&self.pipes),
        };
        let connector = Connector::with_transport(Arc::new(transport));
        let (cluster, endpoint) = (Some(self.id), self.endpoint.to_string());
        move |options| connector.connect_boxed(endpoint.clone(), Options { cluster, ..options })
    }
}

/// Returns the address at which this machine reaches a port that listens on `addr`.
fn dialable(addr: SocketAddr) -> SocketAddr {
    match addr {
        _ if !addr.ip().is_unspecified() => addr,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, addr.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, addr.port()).into(),
    }
}

struct NodeTransport {
    delegate: Delegate,
    node: NodeId,
    pipes: Arc<OnceLock<LocalPipes>>,
}

impl Transport for NodeTransport {
    fn lazy_channel(&self, endpoint: &Endpoint) -> Channel {
        self.delegate.lazy_channel(endpoint)
    }

    fn connect(&self, endpoint: &Endpoint) -> BoxFuture<'static, Result<Channel, Error>> {
        self.delegate.connect(endpoint)
    }

    fn connect_pipe(
        &self,
        addr: &str,
        timeout: Duration,
    ) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        Box::pin(
            self.delegate
                .connect_pipe(addr, timeout)
                .map_ok(|stream| Box::new(stream) as _),
        )
    }

    fn authenticate(&self, headers: &mut HeaderMap) {
        self.delegate.name_caller(headers);
    }

    fn to_node(&self, node: NodeId) -> Option<Arc<dyn Transport>> {
        Some(Arc::new(Self {
            delegate: self.delegate.to_node(node),
            node: self.node,
            pipes: Arc::clone(&self.pipes),
        }))
    }

    fn local_node(&self) -> Option<NodeId> {
        Some(self.node)
    }

    fn open_local_pipe(&self) -> Option<Box<dyn LocalPipe>> {
        let mut headers = HeaderMap::new();
        self.authenticate(&mut headers);
        let node = self.pipes.get()?.clone();
        let handler = node.open(&headers)?;
        Some(Box::new(NodePipe { handler, node }))
    }
}

struct NodePipe {
    handler: Box<dyn PipeHandler + Send>,
    node: LocalPipes,
}

impl LocalPipe for NodePipe {
    fn poll_response(
        &mut self,
        requests: &mut PipeRequests<'_>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame, Refusal>>> {
        self.handler.poll_response(requests, context)
    }

    fn get_directly(
        &mut self,
        route: Route,
        keys: &[&Bytes],
        on_response: &mut dyn FnMut(usize, CallResponse),
        context: &mut Context<'_>,
    ) -> Result<(), Refusal> {
        self.handler.get_directly(route, keys, on_response, context)
    }

    fn is_disk_busy(&self) -> bool {
        self.node.is_disk_busy()
    }
}
