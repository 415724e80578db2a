//! A node's listeners, and the shares of its file descriptors that they get.
//!
//! Clients hold at most half of the descriptors; the log, the engine and outgoing links need the
//! rest. Further connections enter an overflow pool, so clients cannot lock out peers or operators.

use std::io;

use catena_proto::limits::CONNECTIONS_PER_NODE_MAX;
use catena_transport::{Connection, GrpcListener, HttpListener, Pool, open_files_max};
use futures::{Stream, StreamExt};
use tokio::net::TcpListener;

use crate::runtime::base::limits::{HTTP_CONNECTIONS_MAX, OVERFLOW_CONNECTIONS_MAX};
use crate::runtime::peer::tcp::GREETING;

/// Returns the incoming gRPC connections. Peer links on plain TCP are passed to `links` instead.
pub(crate) fn grpc(
    listener: TcpListener,
    links: impl Fn(Connection),
) -> impl Stream<Item = io::Result<Connection>> {
    let files = open_files_max();
    let clients = (files / 2).min(CONNECTIONS_PER_NODE_MAX);
    tracing::info!(files, clients, "connection limits");
    let overflow = Pool::new((files / 8).min(OVERFLOW_CONNECTIONS_MAX));
    GrpcListener::new(listener, Pool::new(clients))
        .with_overflow(overflow)
        .incoming()
        .map(Connection::peek)
        // Bounded by the pools: each connection holds a permit.
        .buffer_unordered(usize::MAX)
        .filter_map(move |peeked| {
            std::future::ready(match peeked {
                Some((byte, connection)) if byte == GREETING[0] => {
                    links(connection);
                    None
                }
                peeked => peeked.map(|(_, connection)| Ok(connection)),
            })
        })
}

/// Returns the listener of the HTTP endpoints.
pub(crate) fn http(listener: TcpListener) -> HttpListener {
    let connections = (open_files_max() / 16).min(HTTP_CONNECTIONS_MAX);
    HttpListener::new(listener, Pool::new(connections))
}
