//! The connection of a Redis client, which notices a revocation even while it is idle.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use catena_security::{AuthMode, Security};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::accept::connection::Connection;
use crate::server::revocation::changes;

/// An admitted connection of a Redis client. A writer must flush.
pub struct RespConnection {
    connection: Connection,
    /// Wakes the connection after a change of the table; `None` unless authorization is enforced.
    /// Nothing else would, because the protocol has no pings.
    changes: Option<BoxStream<'static, ()>>,
}

impl RespConnection {
    pub(super) fn new(connection: Connection, security: &Security) -> Self {
        Self {
            connection,
            changes: (security.auth() == AuthMode::Enforce).then(|| changes(security)),
        }
    }

    /// Returns true if the input starts with `prefix`; see [`Connection::poll_starts_with`].
    pub(super) async fn starts_with(&mut self, prefix: &[u8]) -> io::Result<bool> {
        poll_fn(|context| {
            self.poll(context, |mut stream, context| {
                stream.poll_starts_with(context, prefix)
            })
        })
        .await
    }

    /// Polls the connection. While it waits, each change of the table checks its credentials.
    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        mut poll: impl FnMut(Pin<&mut Connection>, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        loop {
            let polled = poll(Pin::new(&mut self.connection), context);
            let changes = self.changes.as_mut().filter(|_| polled.is_pending());
            if changes
                .is_none_or(|changes| changes.poll_next_unpin(context) != Poll::Ready(Some(())))
            {
                return polled;
            }
            self.connection.check_revocation();
        }
    }
}

impl fmt::Debug for RespConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connection.fmt(f)
    }
}

// Without `inline(never)`, the binary's unoptimized crate could compile its own copy of these.
impl AsyncRead for RespConnection {
    #[inline(never)]
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(context, |stream, context| stream.poll_read(context, into))
    }
}

impl AsyncWrite for RespConnection {
    #[inline(never)]
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(context, |stream, context| stream.poll_write(context, bytes))
    }

    #[inline(never)]
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, |stream, context| stream.poll_shutdown(context))
    }
}
