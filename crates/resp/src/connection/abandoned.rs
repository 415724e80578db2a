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
use tokio::time::{Instant, sleep, timeout};

use super::Connection;
use super::blocking::ROOM_POLL_INTERVAL;
use super::rates::{Cost, pay_or_delay};
use crate::Access;
use crate::commands::{Call, Handler, resolve};
use crate::limits::{INPUT_WAIT_TIMEOUT, MEMORY_EXEMPT_BYTES};
use crate::memory::Charge;
use crate::reply::{ErrorKind, Reply};
use crate::request::Limits;
use crate::store::{Executor, HeldJob, Pipeline};
use crate::transaction::Unit;

/// Time for which the worker may send a push again. Celery does so within a second.
const RESEND_WINDOW: Duration = Duration::from_secs(3);
/// The memory that is charged beyond the write's size, for its task and its input buffer. This also
/// bounds the number of such writes.
const OVERHEAD_BYTES: usize = 64 << 10;
/// The number of pipelined commands among which records are kept, and whose handles that overhead covers.
/// Sidekiq sends at most one for each of its threads.
const COMMANDS_MAX: usize = 256;

pub(super) struct Abandoned {
    /// The write, and the records that were pipelined behind it. They are sent again together.
    units: Vec<Unit>,
    /// The cost of each unit, unless it has counted toward the rate limits already.
    costs: Vec<Option<Cost>>,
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
                self.keep(vec![push], vec![None], executor.hold(&row), executor)
                    .await;
            }
            Reply::Error(why, _) => warn_of_loss(&why),
            _ => {}
        }
    }

    /// Keeps the `held` write, which has not been executed, and the records in the rest of the input,
    /// for after the end of the connection.
    pub(super) async fn abandon(&mut self, held: Option<(Unit, HeldJob)>, executor: Executor) {
        let (first, job) = held.unzip();
        let first_cost = self.unpaid.take();
        let rest = std::iter::from_fn(|| self.next_call(&executor)).take(COMMANDS_MAX);
        let rest = rest
            .filter(Unit::is_record)
            .map(|unit| (Some(Cost::of(&unit)), unit));
        let first = first.map(|unit| (first_cost, unit));
        let (costs, mut units): (Vec<_>, Vec<_>) = first.into_iter().chain(rest).unzip();
        let has_more = !self.wire.input.is_empty() || self.parser.held_bytes() > 0;
        if has_more && !units.is_empty() {
            warn_of_loss(b"only a part of its pipeline is kept");
        }
        let job = job.or_else(|| executor.hold_job(units.first_mut()?, self.active_at));
        if let Some(job) = job {
            self.keep(units, costs, job, executor).await;
        }
    }

    /// Returns the next command of the input, unless it could change the meaning of later ones.
    fn next_call(&mut self, executor: &Executor) -> Option<Unit> {
        let parsed = self
            .parser
            .next(&mut self.wire.input, &Limits::AUTHENTICATED);
        let args = parsed.ok()??;
        let spec = resolve(&args)
            .ok()
            .filter(|spec| matches!(spec.handler, Handler::Data(..)))?;
        let mut unit = Unit::Call(Call::new(spec, args, self.session.database).ok()?);
        executor.mark_retry(&mut unit);
        Some(unit)
    }

    async fn keep(
        &mut self,
        mut units: Vec<Unit>,
        costs: Vec<Option<Cost>>,
        mut job: HeldJob,
        executor: Executor,
    ) {
        let bytes =
            MEMORY_EXEMPT_BYTES + OVERHEAD_BYTES + units.iter().map(Unit::bytes).sum::<usize>();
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
        if !charge.keep_before(bytes, deadline).await {
            return warn_of_loss(b"this node has no memory for it");
        }
        self.abandoned = Some(Box::new(Abandoned {
            units,
            costs,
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
        let units = std::mem::take(&mut self.units);
        for (unit, mut unpaid) in units.into_iter().zip(std::mem::take(&mut self.costs)) {
            while !self.job.is_replaced() {
                // Closing a connection must not be a way around the user's limits.
                if let Some(delay) = pay_or_delay(&mut unpaid, &*access)
                    && !*is_draining.borrow()
                {
                    sleep(delay).await;
                    continue;
                }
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
