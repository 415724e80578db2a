//! The facts that only the process around a listener knows.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::future::BoxFuture;

use crate::Socket;

/// The way to the listeners of other nodes.
pub trait Dialer: Debug + Send + Sync {
    /// Connects to `addr` (`host:port`) within a time limit, with this node's credentials.
    fn dial(&self, addr: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>>;
}

/// The node that runs a listener, as `SENTINEL`, `INFO` and other listeners see it.
#[derive(Clone, Debug)]
pub struct Node {
    /// The address of the listening socket.
    pub local: SocketAddr,
    /// The host name or IP address that clients dial, without brackets.
    pub host: String,
    /// The port that clients dial.
    pub port: u16,
    /// The address that other nodes dial, as `host:port`.
    pub peer_addr: String,
    /// `None` if this listener cannot connect to others.
    pub dialer: Option<Arc<dyn Dialer>>,
    /// The limit on connections, if there is one.
    pub clients_max: Option<usize>,
    /// The number of connections that exceeded that limit.
    pub rejected: Arc<AtomicU64>,
    /// Returns the resident memory of the process.
    pub resident_bytes: fn() -> Option<u64>,
}

impl Node {
    /// Returns a node of which only the address is known.
    pub(crate) fn at(local: SocketAddr) -> Self {
        Self {
            local,
            host: local.ip().to_string(),
            port: local.port(),
            peer_addr: local.to_string(),
            dialer: None,
            clients_max: None,
            rejected: Arc::default(),
            resident_bytes: || None,
        }
    }
}
