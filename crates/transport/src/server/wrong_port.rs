//! Errors for a Redis client on a gRPC port and for a gRPC client on the Redis port, each in the
//! client's own protocol. They need no credentials, so they name no address and reach no service.

use std::io;
use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tonic::Status;

use crate::server::http2::{Http2Settings, serve_connection};

/// The start of a command from any Redis client library: an array.
pub(crate) const REDIS_OPENING: &[u8] = b"*";
/// The start of HTTP/2's connection preface.
pub(crate) const GRPC_OPENING: &[u8] = b"PRI * HTTP/2.0";
/// The start of the paths of etcd's gRPC methods.
pub(crate) const ETCD_PATH_PREFIX: &str = "/etcdserverpb.";

pub(crate) const NOT_ETCD: &str =
    "this is a gRPC port of Catena: connect etcd clients to a node's `etcd_listen` address";
const NOT_REDIS: &[u8] = b"-ERR this is a gRPC port of Catena: connect Redis clients to a node's \
    `resp_listen` address\r\n";
const NOT_GRPC: &str = "this is the port for Redis clients: use the node's `listen` address, or `etcd_listen` \
    for etcd clients";

/// Time for which such a connection stays open. It outlasts the retries of a command with the
/// default timeout, whose last error would otherwise be the closing.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Input that is read at most from a Redis client: a first pipeline of commands.
const INPUT_BYTES_MAX: u64 = 64 << 10;
/// Maximum concurrent calls of a gRPC client.
const CALLS_MAX: u32 = 8;

/// Replies to each command with an error. One would not do: clients ignore the errors of the
/// commands with which they introduce themselves.
pub(crate) async fn refuse_redis(connection: impl AsyncRead + AsyncWrite + Unpin) {
    let refusing = async {
        let (input, mut output) = tokio::io::split(connection);
        let mut lines = BufReader::new(input.take(INPUT_BYTES_MAX)).split(b'\n');
        while let Some(line) = lines.next_segment().await? {
            if line.starts_with(REDIS_OPENING) {
                output.write_all(NOT_REDIS).await?;
                output.flush().await?;
            }
        }
        io::Result::Ok(())
    };
    let _ = tokio::time::timeout(OPEN_TIMEOUT, refusing).await;
}

/// Fails each call with `UNAVAILABLE`. A client would take `UNIMPLEMENTED` for an older release.
pub(crate) async fn refuse_grpc(connection: impl AsyncRead + AsyncWrite + Unpin) {
    let settings = Http2Settings {
        window_bytes: Some(u16::MAX.into()),
        frame_bytes: None,
        streams_max: Some(CALLS_MAX),
    };
    let call = |_| std::future::ready(Ok(Status::unavailable(NOT_GRPC).into_http())).boxed();
    let refusing = serve_connection(connection, settings, call, std::future::pending());
    let _ = tokio::time::timeout(OPEN_TIMEOUT, refusing).await;
}
