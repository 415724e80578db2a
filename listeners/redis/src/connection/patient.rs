//! Repeatable writes, which are retried for as long as a blocking pop.
//!
//! A client may give up meanwhile and send its command again, which is why other writes have a
//! shorter limit. No further attempt begins once the connection has closed, or another command waits
//! behind the write.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::{sleep, timeout};

use super::Connection;
use super::blocking::RETRY_DELAY;
use super::wire::Received;
use crate::commands::Cancellation;
use crate::limits::LONG_RETRY_TIMEOUT;
use crate::reply::{ErrorKind, Reply};
use crate::transaction::Unit;

impl Connection {
    /// Runs `unit`, while no other one is pending, and returns its reply.
    pub(super) async fn run_patiently(&mut self, unit: Unit) -> Reply {
        let executor = match &self.executor {
            Ok(executor) => executor,
            Err(why) => return why.clone().into(),
        };
        let cancellation = Arc::<Cancellation>::default();
        let running = async {
            loop {
                let mut units = VecDeque::from([unit.cancelable(&cancellation)]);
                let reply = executor.run(&mut units, &mut self.pipeline).await.remove(0);
                // Only these errors prove that the attempt has had no effect, and may pass soon.
                let Reply::Error(_, ErrorKind::Unavailable | ErrorKind::NodeBusy) = reply else {
                    return reply;
                };
                sleep(RETRY_DELAY).await;
                if cancellation.is_abandoned() {
                    return reply;
                }
            }
        };
        let input_or_end = async {
            while let Ok(Received::Nothing) = self.wire.receive(&self.mailbox, usize::MAX).await {}
        };
        let giving_up = async {
            let _ = timeout(LONG_RETRY_TIMEOUT, input_or_end).await;
            cancellation.abandon();
            std::future::pending().await
        };
        let reply = tokio::select! {
            biased;
            reply = running => reply,
            never = giving_up => never,
        };
        self.on_read_ahead();
        reply
    }
}
