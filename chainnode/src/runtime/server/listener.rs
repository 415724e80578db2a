//! A node's listeners, and the shares of its file descriptors that they get.
//!
//! Clients hold at most half of the descriptors; the log, the engine and outgoing links need the
//! rest. Further connections enter an overflow pool, so clients cannot lock out peers or operators.

use catena_proto::limits::CONNECTIONS_PER_NODE_MAX;
use catena_security::{Port, Security};
use catena_transport::{Connection, LINK_FIRST_BYTE, Listener, Pool, open_files_max};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::net::TcpListener;

use crate::runtime::base::limits::{HTTP_CONNECTIONS_MAX, OVERFLOW_CONNECTIONS_MAX};
use crate::runtime::peer::tcp::GREETING;

const _: () = assert!(GREETING[0] == LINK_FIRST_BYTE);

/// Returns the incoming gRPC connections. Links and pipes without HTTP/2 go to `others` instead.
pub(crate) fn grpc(
    listener: TcpListener,
    security: &Security,
    others: impl Fn(Connection) + Send + 'static,
) -> BoxStream<'static, Connection> {
    let files = open_files_max();
    let clients = (files / 2).min(CONNECTIONS_PER_NODE_MAX);
    tracing::info!(files, clients, "connection limits");
    let overflow = Pool::new((files / 8).min(OVERFLOW_CONNECTIONS_MAX));
    Listener::new(listener, Port::Grpc, Pool::new(clients), security)
        .with_overflow(overflow)
        .incoming()
        .filter_map(move |connection| {
            std::future::ready(if connection.is_link() || connection.is_pipe() {
                others(connection);
                None
            } else {
                Some(connection)
            })
        })
        .boxed()
}

/// Returns the connection limit of the HTTP endpoints.
pub(crate) fn http_pool() -> Pool {
    Pool::new((open_files_max() / 16).min(HTTP_CONNECTIONS_MAX))
}
