//! Follow-ups: the commands with which a worker may be recording a job that it has popped.
//!
//! An error would lose that job, so they are retried for as long as a pop. A client may give up
//! meanwhile and send its command again. So only repeatable commands and those that move a job
//! qualify, and they stop when their connection closes, unless they hold the only copy of a job.

use std::io;
use std::sync::Arc;

use tokio::time::{Instant, timeout};

use super::Connection;
use super::abandoned::{can_repeat, warn_of_loss};
use super::blocking::{RETRY_DELAY, ROOM_POLL_INTERVAL};
use super::rates::pay_or_delay;
use super::wire::Grace;
use crate::Denied;
use crate::limits::POP_TIMEOUT;
use crate::reply::{ErrorKind, Reply};
use crate::store::{Executor, HeldJob};
use crate::transaction::Unit;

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
        if let Err(why) = self.execute_pending().await {
            self.pending.push_back(unit);
            return Err(why);
        }
        let reply = self.follow_up(unit).await;
        self.end_long_command(reply.map(|(reply, _)| reply));
        Ok(())
    }

    /// Runs `unit`, while no other one is pending. Returns its reply and its entry, or `None` if it is
    /// given up.
    pub(super) async fn follow_up(&mut self, unit: Unit) -> Option<(Reply, Option<HeldJob>)> {
        self.has_sent_record |= unit.is_record();
        let (mut unit, began) = (unit.cancelable(&Arc::default()), Instant::now());
        let executor = self.executor.clone().ok();
        let mut job = executor
            .as_ref()
            .and_then(|executor| executor.hold_job(&mut unit, self.active_at));
        let grace = Grace {
            began,
            carries_job: unit.carries_job(),
            is_part: self.parser.is_within_command(),
            held_bytes: unit.bytes() + self.parser.held_bytes(),
        };
        let reply = self.repeat(&unit, grace).await;
        let is_closed = self.wire.is_closed;
        // A read may have a null reply too.
        let mut is_given_up =
            reply == Reply::Null && unit.cancellation().is_some_and(|state| state.is_canceled());
        if let Some(executor) = executor.as_ref().filter(|_| !is_given_up) {
            self.is_closing |= self.unstarted.on_follow_up(executor, &unit, &reply);
        }
        match (&reply, executor) {
            (Reply::Bulk(element), Some(executor)) if unit.fetches_job() => {
                if let Some(push) = unit.put_back(element).filter(|_| is_closed) {
                    self.put_back(push).await;
                    is_given_up = true;
                } else {
                    executor.note_fetched(&unit, element);
                    self.unstarted.on_pop(&executor, || unit.put_back(element));
                }
            }
            (_, Some(executor)) if is_given_up => {
                self.abandon(job.take().map(|job| (unit, job)), executor);
            }
            (Reply::Error(why, kind), Some(executor)) if job.is_some() && is_closed => {
                is_given_up = can_repeat(&unit, *kind);
                if is_given_up {
                    self.abandon(job.take().map(|job| (unit, job)), executor);
                } else {
                    warn_of_loss(why);
                }
            }
            _ => {}
        }
        (!is_given_up).then_some((reply, job))
    }

    /// Returns the final reply to `unit`, or null if the input has ended before it was executed.
    async fn repeat(&mut self, unit: &Unit, grace: Grace) -> Reply {
        let holds_job = unit.holds_job();
        // These may hold the only copy of a job, so they wait for as long as their client does.
        let may_hold_job = holds_job || matches!(unit, Unit::Exec(_)) && unit.registers();
        loop {
            let delay = if let Some(delay) = pay_or_delay(&mut self.unpaid, &*self.access) {
                delay
            } else if delays_fetch(&self.executor, unit).await {
                ROOM_POLL_INTERVAL
            } else {
                let reply = self.attempt(unit, None, None, Some(grace)).await;
                let has_time = may_hold_job || grace.began.elapsed() < POP_TIMEOUT;
                match reply {
                    Reply::Error(_, ErrorKind::OverQuota) if holds_job => ROOM_POLL_INTERVAL,
                    _ if reply.is_retryable() && has_time => RETRY_DELAY,
                    _ => return reply,
                }
            };
            let ended = self.wire.read_ahead(&self.mailbox, grace);
            if timeout(delay, ended).await.is_ok() {
                unit.cancellation()
                    .inspect(|state| state.cancel(self.wire.is_closed));
                return Reply::Null;
            }
            self.authorize();
        }
    }
}

async fn delays_fetch(executor: &Result<Executor, Denied>, unit: &Unit) -> bool {
    match executor {
        Ok(executor) => executor.delays_fetch(unit).await,
        Err(_) => false,
    }
}
