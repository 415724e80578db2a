//! A write that holds the only copy of a job, and whose connection has ended while it waited.
//!
//! Its worker has timed out, has died, or was disconnected by a node that stops or is cut off. It may
//! never send the write again, so the listener completes it. The write that undoes the pop of a
//! closed connection is completed in the same way.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout};

use super::Connection;
use super::blocking::ROOM_POLL_INTERVAL;
use super::rates::Cost;
use crate::Access;
use crate::commands::{Call, Handler, resolve};
use crate::limits::{INPUT_WAIT_TIMEOUT, MEMORY_EXEMPT_BYTES};
use crate::memory::Charge;
use crate::reply::{ErrorKind, Reply};
use crate::request::{ARGUMENT_OVERHEAD_BYTES, Limits};
use crate::store::{Executor, HeldJob, Pipeline};
use crate::transaction::Unit;

/// Time for which the worker may send a push again. Celery does so within a second.
const RESEND_WINDOW: Duration = Duration::from_secs(3);
/// The memory that is charged beyond the write's size, for its task and its input buffer. This also
/// bounds the number of such writes.
const OVERHEAD_BYTES: usize = 64 << 10;
/// The same for each record of a pipeline.
const UNIT_OVERHEAD_BYTES: usize = size_of::<Unit>() + 3 * ARGUMENT_OVERHEAD_BYTES;

pub(super) struct Abandoned {
    /// The write, and the records that were pipelined behind it. They are sent again together.
    units: Vec<Unit>,
    /// The entry of the first unit.
    job: HeldJob,
    executor: Executor,
    _charge: Charge,
}

impl Connection {
    /// Executes the push that undoes the pop of a closed connection, or keeps it for later.
    pub(super) async fn put_back(&mut self, push: Call) {
        let (Ok(executor), Some(row)) = (self.executor.clone(), push.rows().next().cloned()) else {
            return;
        };
        let push = Unit::Call(push);
        let mut units = VecDeque::from([push.cancelable(&Arc::default())]);
        match executor.run(&mut units, &mut self.pipeline).await.remove(0) {
            Reply::Error(_, kind) if can_repeat(&push, kind) => {
                self.keep(vec![push], executor.hold(&row), executor).await;
            }
            Reply::Error(why, _) => warn_of_loss(&why),
            _ => {}
        }
    }

    /// Keeps the `held` write, which has not been executed, and the records in the rest of the input,
    /// for after the end of the connection.
    pub(super) async fn abandon(&mut self, held: Option<(Unit, HeldJob)>, executor: Executor) {
        let (first, job) = held.unzip();
        let mut units = Vec::from_iter(first);
        while let Some(record) = self.next_record(&executor) {
            units.push(record);
            consume_budget().await;
        }
        let job = job.or_else(|| executor.hold_job(units.first_mut()?, self.active_at));
        if let Some(job) = job {
            self.keep(units, job, executor).await;
        }
    }

    fn next_record(&mut self, executor: &Executor) -> Option<Unit> {
        let parsed = self
            .parser
            .next(&mut self.wire.input, &Limits::AUTHENTICATED);
        let args = parsed.ok()??;
        let spec = resolve(&args)
            .ok()
            .filter(|spec| matches!(spec.handler, Handler::Data(..)))?;
        let mut unit = Unit::Call(Call::new(spec, args, self.session.database).ok()?);
        executor.mark_retry(&mut unit);
        unit.is_record().then_some(unit)
    }

    async fn keep(&mut self, mut units: Vec<Unit>, mut job: HeldJob, executor: Executor) {
        let sizes = units.iter().map(|unit| unit.bytes() + UNIT_OVERHEAD_BYTES);
        let bytes = MEMORY_EXEMPT_BYTES + OVERHEAD_BYTES + sizes.sum::<usize>();
        units.iter_mut().for_each(Unit::mark_overdue);
        if !units.iter().all(Unit::is_possible_output) {
            job.abandon();
        } else if !job.abandon_possible(bytes) {
            return warn_of_loss(b"too many pushes of Celery's protocol 1 wait for room");
        }
        // The units take over the input's memory. A second charge might wait for the first to end.
        self.wire.input = BytesMut::new();
        let empty = Charge::for_input(&self.resources.budget, executor.party);
        let mut charge = std::mem::replace(&mut self.wire.input_charge, empty);
        let deadline = Instant::now() + INPUT_WAIT_TIMEOUT;
        if !charge.set_before(bytes, deadline).await {
            return warn_of_loss(b"this node has no memory for it");
        }
        self.abandoned = Some(Box::new(Abandoned {
            units,
            job,
            executor,
            _charge: charge,
        }));
    }
}

impl Abandoned {
    /// Repeats each write until it is executed or replaced. A node that stops waits for that, within
    /// its time limit.
    pub(super) async fn complete(
        mut self,
        mut access: Box<dyn Access>,
        mut is_draining: watch::Receiver<bool>,
    ) {
        if self.job.is_replaceable() && !self.units.iter().all(Unit::is_repeatable_record) {
            let draining = is_draining.wait_for(|is_draining| *is_draining);
            drop(timeout(RESEND_WINDOW, draining).await);
        }
        for unit in std::mem::take(&mut self.units) {
            // Closing a connection must not be a way around the user's limits.
            while let Some(delay) = access.rate_delay()
                && !*is_draining.borrow()
                && !self.job.is_replaced()
            {
                sleep(delay).await;
            }
            if !self.job.is_replaced() {
                Cost::of(&unit).charge(&*access);
            }
            while !self.job.is_replaced() {
                match self.attempt(&unit, &mut *access).await {
                    Reply::Error(_, kind) if can_repeat(&unit, kind) => {
                        sleep(ROOM_POLL_INTERVAL).await;
                    }
                    Reply::Error(why, _) => {
                        warn_of_loss(&why);
                        break;
                    }
                    _ => break,
                }
            }
        }
    }

    async fn attempt(&mut self, unit: &Unit, access: &mut dyn Access) -> Reply {
        self.executor.store = match access.store() {
            Ok(store) => store,
            Err(denied) => return denied.into(),
        };
        let mut units = VecDeque::from([unit.cancelable(&Arc::default())]);
        let pipeline = &mut Pipeline::default();
        self.executor.run(&mut units, pipeline).await.remove(0)
    }
}

/// Returns true if an abandoned `unit` may succeed after an error of this `kind`, and is not stored
/// twice then.
pub(super) fn can_repeat(unit: &Unit, kind: ErrorKind) -> bool {
    kind.is_retryable()
        || kind == ErrorKind::OverQuota
        || kind == ErrorKind::Unknown && unit.is_repeatable_record()
}

pub(super) fn warn_of_loss(why: &[u8]) {
    let why = String::from_utf8_lossy(why);
    tracing::warn!(%why, "cannot store the job of a closed Redis connection");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::Exec;
    use crate::transaction::driver::unit;

    #[test]
    fn only_a_repeatable_record_is_repeated_after_an_unknown_outcome() {
        let block = ["ZADD unacked_index 1 a", "HSET unacked a job"].map(unit);
        let (record, push) = (
            Unit::Exec(Exec::new(block.into(), Vec::new())),
            unit(r#"RPUSH queue:a {"jid":"a","created_at":1}"#),
        );
        for (kind, expected) in [
            (ErrorKind::OverQuota, [true, true]),
            (ErrorKind::Unavailable, [true, true]),
            (ErrorKind::Unknown, [true, false]),
            (ErrorKind::Rejected, [false, false]),
        ] {
            assert_eq!(
                [&record, &push].map(|unit| can_repeat(unit, kind)),
                expected,
                "{kind:?}"
            );
        }
    }
}
