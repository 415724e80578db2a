//! The end of a connection.

use std::io;
use std::net::SocketAddr;

use super::Connection;
use super::abandoned::Abandoned;
use super::rest::Rest;
use crate::Access;

impl Connection {
    /// Closes the socket after the connection `ran`. Returns the writes that outlive it, with their
    /// credentials.
    pub(super) async fn close(
        mut self,
        ran: io::Result<()>,
        from: SocketAddr,
    ) -> Option<(Box<Abandoned>, Box<dyn Access>)> {
        if ran.is_err() {
            self.invalidate_redirected();
            self.wire.discard_output();
            // Nothing may run behind a command that has ended the connection, such as `QUIT`.
            if !self.is_closing {
                self.authorize();
                self.drop_command();
            }
        }
        // Closing the socket may take long, and the subscriptions must not count meanwhile.
        self.mailbox.close("the connection has ended");
        if self.unstarted.has_job() {
            self.authorize();
            if let Ok(executor) = self.executor.clone()
                && let Some(held) = self.unstarted.take(&executor)
            {
                self.keep_put_back(held, executor);
            }
        }
        let (database, mut wire) = (self.session.database, self.wire);
        drop(self.session);
        let mut ended = match ran {
            Ok(()) => wire.end_output().await,
            failed => failed,
        };
        if let Some(writes) = &mut self.abandoned {
            let parts = *self.parts.unwrap_or_default();
            writes.add_unexecuted(self.pending, parts).await;
            let rest = Rest::new(self.interrupted, self.parser, self.multi, database);
            writes.collect(&mut wire, rest).await;
        }
        if ended.is_ok() {
            ended = wire.close().await;
        }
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
        self.abandoned.map(|writes| (writes, self.access))
    }
}
