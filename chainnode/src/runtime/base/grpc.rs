//! Options of outgoing gRPC connections to peers and masters.

use std::time::Duration;

use catena_proto::call::FORWARDED_HEADER;
use catena_proto::ids::NodeId;
use catena_security::{Peer, Security};
use catena_transport::root_cause;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint};

/// Connect timeout. It can be short, because the peer's kernel accepts a connection however busy
/// its process is.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeouts of gRPC connections to peers and masters. The leader sends a heartbeat every second, so
/// a healthy subscription carries no pings.
const KEEPALIVE: catena_transport::Keepalive = catena_transport::Keepalive {
    connect_timeout: CONNECT_TIMEOUT,
    interval: Duration::from_secs(2),
    timeout: Duration::from_secs(2),
};

/// The HTTP/2 window size. A link sends frames of a mebibyte and more.
pub(crate) const WINDOW_BYTES: u32 = 16 << 20;

/// Opens a gRPC connection to `peer`. The error is the root cause of the failure.
pub(crate) async fn connect(
    addr: &str,
    security: &Security,
    peer: Peer,
) -> Result<Channel, String> {
    let endpoint = endpoint(addr).map_err(|why| root_cause(&why))?;
    let connected = catena_transport::connect(&endpoint, security, peer).await;
    connected.map_err(|why| root_cause(&why))
}

/// Returns a gRPC channel to `node` that connects when it is used.
pub(crate) fn lazy_channel(endpoint: &Endpoint, security: &Security, node: NodeId) -> Channel {
    catena_transport::lazy_channel(endpoint, security, Peer::Node(node))
}

/// Returns the gRPC endpoint for `addr`, with keepalive and window sizes.
pub(crate) fn endpoint(addr: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(catena_transport::endpoint(addr, KEEPALIVE)?
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES))
}

/// Marks a call as forwarded, so that its receiver does not count it.
pub(crate) fn mark_forwarded(metadata: &mut MetadataMap) {
    metadata.insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
}

/// Returns true if another node has forwarded the call.
pub(crate) fn is_forwarded(metadata: &MetadataMap) -> bool {
    metadata.contains_key(FORWARDED_HEADER)
}
