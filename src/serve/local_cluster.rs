//! The way from a node's listeners to the cluster. Their SDK clients get the routes from this node,
//! and never contact a master.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use catena_client::{ByteStream, Client, Connector, Options, Transport};
use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::Security;
use catena_transport::Delegate;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use tonic::codegen::http::HeaderMap;
use tonic::transport::{Channel, Endpoint, Error};

use super::config::node::NodeStartup;

/// The cluster as this node reaches it.
#[derive(Debug)]
pub(super) struct LocalCluster {
    pub(super) id: ClusterId,
    /// The node's own gRPC port.
    pub(super) endpoint: SocketAddr,
    pub(super) security: Security,
}

impl LocalCluster {
    pub(super) fn new(start: &NodeStartup, security: &Security) -> Self {
        Self {
            id: start.common.cluster,
            endpoint: dialable(start.common.listen),
            security: security.clone(),
        }
    }

    /// Returns a function that connects a client for `caller`, or for anonymous callers.
    pub(super) fn connector(
        &self,
        caller: Option<&Identity>,
    ) -> impl Fn(Options) -> BoxFuture<'static, Result<Client, catena_client::Error>> + use<> {
        let transport = NodeTransport(Delegate::new(&self.security, caller));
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

struct NodeTransport(Delegate);

impl Transport for NodeTransport {
    fn lazy_channel(&self, endpoint: &Endpoint) -> Channel {
        self.0.lazy_channel(endpoint)
    }

    fn connect(&self, endpoint: &Endpoint) -> BoxFuture<'static, Result<Channel, Error>> {
        self.0.connect(endpoint)
    }

    fn connect_pipe(
        &self,
        addr: &str,
        timeout: Duration,
    ) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        Box::pin(
            self.0
                .connect_pipe(addr, timeout)
                .map_ok(|stream| Box::new(stream) as _),
        )
    }

    fn authenticate(&self, headers: &mut HeaderMap) {
        self.0.name_caller(headers);
    }
}
