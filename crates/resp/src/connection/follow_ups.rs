//! Follow-ups: the commands with which a worker may be recording a job that it has popped.
//!
//! An error would lose that job, so they are retried for as long as a pop. A client may give up
//! meanwhile and send its command again. So only repeatable commands and those that move a job
//! qualify, and they stop when their connection closes, unless they hold the only copy of a job.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::Connection;
use super::abandoned::{can_repeat, warn_of_loss};
use super::blocking::{RETRY_DELAY, ROOM_POLL_INTERVAL};
use super::wire::Grace;
use crate::limits::{MEMORY_EXEMPT_BYTES, POP_TIMEOUT, RETRY_TIMEOUT};
use crate::reply::{ErrorKind, Reply};
use crate::transaction::Unit;

/// Time after which a write that holds a job looks for the end of its connection. It must know that
/// before its worker has reconnected, and pops or sends the write again.
const HELD_GRACE: Duration = Duration::from_millis(250);

impl Connection {
    /// Returns true if the only pending unit that must still be executed is a follow-up.
    pub(super) fn has_follow_up(&self) -> bool {
        let mut units = self.pending.iter().rev();
        let (Some(last), Ok(executor)) = (units.next(), &self.executor) else {
            return false;
        };
        self.session.tracker.is_none()
            && units.all(|unit| matches!(unit, Unit::Ready(_)))
            && executor.is_follow_up(last)
    }

    /// Returns true if the last pending unit is a record, which is a follow-up even in a pipeline.
    pub(super) fn has_record(&self) -> bool {
        self.pending.back().is_some_and(Unit::is_record) && self.session.tracker.is_none()
    }

    /// Runs the last pending unit until it is executed, and sends all pending replies.
    pub(super) async fn run_follow_up(&mut self) -> io::Result<()> {
        let Some(unit) = self.pending.pop_back() else {
            return Ok(());
        };
        self.execute_pending().await?;
        let (mut unit, began) = (unit.cancelable(&Arc::default()), Instant::now());
        let executor = self.executor.as_ref().ok();
        let held = executor.and_then(|executor| {
            Some((
                executor.hold_job(&mut unit, self.active_at)?,
                executor.clone(),
            ))
        });
        let grace = Grace {
            if_closed: began + held.as_ref().map_or(RETRY_TIMEOUT, |_| HELD_GRACE),
            if_stopping: began + RETRY_TIMEOUT,
        };
        let mut reply = self.repeat(&unit, grace).await;
        match (&reply, held) {
            (Reply::Bulk(job), _) if unit.fetches_job() => {
                if let Some(push) = unit.put_back(job).filter(|_| self.wire.is_closed) {
                    self.put_back(push).await;
                    reply = Reply::Null;
                } else if let Ok(executor) = &self.executor {
                    executor.note_fetched(&unit, job);
                }
            }
            (Reply::Null, Some((job, executor))) => {
                self.abandon(unit, job, executor.clone()).await;
                self.abandon_unparsed(&executor).await;
            }
            // The client has given up, so it does not see the error.
            (Reply::Error(why, kind), Some((job, executor))) if self.wire.is_closed => {
                if can_repeat(&unit, *kind) {
                    self.abandon(unit, job, executor).await;
                } else {
                    warn_of_loss(why);
                }
            }
            _ => {}
        }
        self.end_long_command(reply);
        Ok(())
    }

    /// Returns the final reply to `unit`, or null if the input has ended before it was executed.
    async fn repeat(&mut self, unit: &Unit, grace: Grace) -> Reply {
        let (began, holds_job) = (Instant::now(), unit.holds_job());
        // These may hold the only copy of a job, so they wait for as long as their client does.
        let may_hold_job = holds_job || matches!(unit, Unit::Exec(_)) && unit.registers();
        loop {
            let reply = self.attempt(unit, None, None, Some(grace)).await;
            // More input is not read, so it would hide the end of the connection.
            let is_patient = may_hold_job && self.wire.input.len() < MEMORY_EXEMPT_BYTES;
            let has_time = is_patient || began.elapsed() < POP_TIMEOUT;
            let delay = match reply {
                Reply::Error(_, ErrorKind::OverQuota) if holds_job && is_patient => {
                    ROOM_POLL_INTERVAL
                }
                _ if reply.is_retryable() && has_time => RETRY_DELAY,
                _ => return reply,
            };
            let ended = self
                .wire
                .wait_for_end(&self.mailbox, MEMORY_EXEMPT_BYTES, Some(grace));
            if timeout(delay, ended).await.is_ok() {
                unit.cancellation()
                    .inspect(|state| state.cancel(self.wire.is_closed));
                return Reply::Null;
            }
        }
    }
}
