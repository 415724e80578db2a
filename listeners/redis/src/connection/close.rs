//! The end of a connection.

use std::io;
use std::net::SocketAddr;

use super::Connection;

/// Returns the error that ends a connection whose input has ended while its commands waited. They
/// get no reply, so that a client that is still there sends them to another node.
pub(super) fn dropped() -> io::Error {
    io::ErrorKind::UnexpectedEof.into()
}

impl Connection {
    /// Closes the socket after the connection `ran`.
    pub(super) async fn close(self, ran: io::Result<()>, from: SocketAddr) {
        if ran.is_err() {
            self.invalidate_redirected();
        }
        // Closing the socket may take long, and the subscriptions must not count meanwhile.
        self.mailbox.close("the connection has ended");
        drop(self.session);
        let ended = match ran {
            Err(why) if why.kind() != dropped().kind() => Err(why),
            _ => self.wire.close().await,
        };
        match ended {
            Err(why)
                if matches!(
                    why.kind(),
                    io::ErrorKind::TimedOut | io::ErrorKind::ConnectionAborted
                ) =>
            {
                tracing::info!(%from, %why, "closed the connection of a Redis client");
            }
            Err(why) => tracing::debug!(%from, %why, "a Redis client's connection broke"),
            Ok(()) => {}
        }
    }
}
