//! Connections to the Redis ports of other nodes, with this node's certificate.

use std::io;
use std::time::Duration;

use catena_resp::Socket;
use catena_resp::internal::Dialer;
use catena_security::Security;
use catena_transport::Delegate;
use futures::TryFutureExt;
use futures::future::BoxFuture;

/// Time for a connection attempt. No command waits for it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct NodeDialer(Delegate);

impl NodeDialer {
    pub(super) fn new(security: &Security) -> Self {
        Self(Delegate::new(security, None))
    }
}

impl Dialer for NodeDialer {
    fn dial(&self, addr: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        // The port ignores ALPN, so this is a plain stream to a peer that has proved to be a node.
        let connecting = self.0.connect_pipe(addr, CONNECT_TIMEOUT);
        Box::pin(connecting.map_ok(|stream| Box::new(stream) as _))
    }
}
