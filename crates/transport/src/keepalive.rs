//! gRPC clients that detect dead connections with keepalive pings.
//!
//! A connection whose other end lost power, or whose route drops packets, neither delivers nor
//! closes. HTTP/2 pings detect that end to end, also through a proxy. A ping is sent only after
//! `interval` without a received message, so a connection that is in use carries none.

use std::time::Duration;

use tonic::transport::{Endpoint, Error};

/// Timeouts of an outgoing connection.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// Time limit of the TCP handshake.
    pub connect_timeout: Duration,
    /// Silence after which a ping is sent, whether or not a call is in flight.
    pub interval: Duration,
    /// Time without a response to the ping after which the connection is closed. The next call
    /// opens a new one.
    pub timeout: Duration,
}

/// Returns a gRPC endpoint for `addr` (`host:port`) with the given timeouts.
///
/// # Errors
/// `addr` is not a valid address.
pub fn endpoint(addr: &str, keepalive: Keepalive) -> Result<Endpoint, Error> {
    Ok(Endpoint::from_shared(format!("http://{addr}"))?
        .tcp_nodelay(true)
        .connect_timeout(keepalive.connect_timeout)
        .http2_keep_alive_interval(keepalive.interval)
        .keep_alive_timeout(keepalive.timeout)
        .keep_alive_while_idle(true))
}
