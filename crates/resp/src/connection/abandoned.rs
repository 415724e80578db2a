//! A write that holds the only copy of a job, and whose connection has ended while it waited.
//!
//! Its worker has timed out, has died, or was disconnected by a node that stops or is cut off. It may
//! never send the write again, so the listener completes it. The write that undoes the pop of a
//! closed connection is completed in the same way.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Connection;
use super::blocking::ROOM_POLL_INTERVAL;
use super::parts::{Parts, size_of_write};
use super::rates::{Cost, pay_or_delay};
use super::rest::{Rest, Unreadable};
use super::wire::Wire;
use crate::Access;
use crate::commands::{Call, Cancellation};
use crate::limits::{INPUT_WAIT_TIMEOUT, MEMORY_EXEMPT_BYTES, RETRY_TIMEOUT};
use crate::memory::Charge;
use crate::node::Phase;
use crate::reply::{ErrorKind, Reply};
use crate::store::{Executor, HeldJob, Pipeline, Progress};
use crate::transaction::Unit;

/// Time for which the worker may send a push again. Celery does so within a second.
const RESEND_WINDOW: Duration = Duration::from_secs(3);
/// Interval at which waiting writes check whether they were replaced, or may run.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The memory that is charged beyond the size of a connection's writes, for their task and their
/// handles. This also bounds the number of such tasks.
const OVERHEAD_BYTES: usize = MEMORY_EXEMPT_BYTES + (64 << 10);

/// The writes that a connection has left, in order.
pub(super) struct Abandoned {
    writes: VecDeque<Write>,
    /// The entries of the writes that are stored, by which a resent push skips them.
    stored: Vec<HeldJob>,
    /// True if the rest of the input may have more records.
    reads_on: bool,
    /// True if one of the writes undoes a pop.
    has_put_back: bool,
    /// The entry of the last write that was replaced.
    resent: Option<HeldJob>,
    /// The end of the [`RESEND_WINDOW`].
    starts_at: Instant,
    /// Counts the connection among those that make pops wait.
    entry: Option<HeldJob>,
    executor: Executor,
    charge: Charge,
}

struct Write {
    unit: Unit,
    /// The cost, unless the write has counted toward the rate limits already.
    unpaid: Option<Cost>,
    job: HeldJob,
}

impl Connection {
    /// Executes the push that undoes the pop of a closed connection, or keeps it for later.
    pub(super) async fn put_back(&mut self, push: Call) {
        let (Ok(executor), Some(row)) = (self.executor.clone(), push.rows().next().cloned()) else {
            return;
        };
        let push = Unit::Call(push);
        if !self.wire.is_node_held() {
            let mut units = VecDeque::from([push.cancelable(&Arc::default())]);
            match executor.run(&mut units, &mut self.pipeline).await.remove(0) {
                Reply::Error(_, kind) if can_repeat(&push, kind) => {}
                Reply::Error(why, _) => return warn_of_loss(&why),
                _ => return,
            }
        }
        self.keep_put_back((push, executor.hold(&row)), executor);
    }

    /// Keeps the push that undoes a pop for after the end of the connection.
    pub(super) fn keep_put_back(&mut self, held: (Unit, HeldJob), executor: Executor) {
        self.keep(Some(held), executor).has_put_back = true;
    }

    /// Closes the connection without a reply, so that a client that is still there sends its command to
    /// another node. The records in the rest of the input are kept.
    pub(super) fn drop_command(&mut self) {
        self.is_closing = true;
        // The data commands of a subscriber may be invalid.
        if let (true, Ok(executor)) = (self.session.subscriptions.is_empty(), self.executor.clone())
        {
            self.abandon(None, executor);
        }
    }

    /// Keeps the `held` write, which has not been executed, and the records in the rest of the input,
    /// for after the end of the connection.
    pub(super) fn abandon(&mut self, held: Option<(Unit, HeldJob)>, executor: Executor) {
        self.keep(held, executor).reads_on = true;
    }

    /// Keeps only the `held` write.
    fn keep(&mut self, held: Option<(Unit, HeldJob)>, executor: Executor) -> &mut Abandoned {
        let abandoned = self
            .abandoned
            .get_or_insert_with(|| Box::new(Abandoned::new(executor)));
        let unpaid = self.unpaid.take();
        if let Some((unit, job)) = held {
            abandoned.add(Write { unit, unpaid, job });
        }
        abandoned
    }
}

impl Abandoned {
    fn new(executor: Executor) -> Self {
        Self {
            writes: VecDeque::new(),
            stored: Vec::new(),
            reads_on: false,
            has_put_back: false,
            resent: None,
            starts_at: Instant::now(),
            entry: None,
            charge: Charge::for_input(&executor.resources.budget, executor.party),
            executor,
        }
    }

    fn add(&mut self, mut write: Write) {
        write.unit.mark_overdue();
        write.job.set_progress(Progress::Abandoned);
        if !write.unit.is_possible_output() {
            if let (None, Some(row)) = (&self.entry, write.unit.first_row()) {
                self.entry.insert(self.executor.hold(row)).abandon();
            }
        } else if !(write.job).abandon_possible(OVERHEAD_BYTES + size_of_write(&write.unit)) {
            return warn_of_loss(b"too many pushes of Celery's protocol 1 wait for room");
        }
        self.writes.push_back(write);
    }

    /// Adds a write that has not begun to run, if it is a record.
    async fn add_record(&mut self, mut unit: Unit) {
        self.executor.mark_retry(&mut unit);
        let earlier = self.writes.iter().map(|write| &write.unit);
        if unit.is_record()
            && let Some(job) = (self.executor).hold_behind(earlier, &mut unit, Instant::now())
        {
            let unpaid = Some(Cost::of(&unit));
            self.add(Write { unit, unpaid, job });
        }
        tokio::task::yield_now().await;
    }

    /// Adds the records among the connection's `pending` units, and the `parts` behind them.
    pub(super) async fn add_unexecuted(&mut self, pending: VecDeque<Unit>, parts: Parts) {
        self.stored = parts.stored;
        for unit in pending.into_iter().chain(parts.unexecuted) {
            self.add_record(unit).await;
        }
    }

    fn bytes(&self) -> usize {
        self.writes
            .iter()
            .map(|write| size_of_write(&write.unit))
            .sum()
    }

    /// Adds the records that the client has sent or is still sending, and takes over their memory.
    pub(super) async fn collect(&mut self, wire: &mut Wire, rest: Rest) {
        // A put-back may overdraw the budget. That is bounded, because abandoned writes make pops wait.
        if self.has_put_back {
            (wire.input_charge).set(OVERHEAD_BYTES + self.bytes() + wire.unparsed_bytes());
        }
        let is_complete = !self.reads_on || self.read_records(wire, rest).await;
        if self.writes.is_empty() {
            return;
        }
        if !is_complete {
            warn_of_loss(b"only a part of its pipeline is kept");
        }
        // A second charge might wait for the first to end.
        wire.discard_input();
        std::mem::swap(&mut self.charge, &mut wire.input_charge);
        let (bytes, deadline) = (
            OVERHEAD_BYTES + self.bytes(),
            Instant::now() + INPUT_WAIT_TIMEOUT,
        );
        if !self.charge.keep_before(bytes, deadline).await {
            let count = self.writes.len();
            // A write that has replaced another takes over its memory, or both would be lost.
            self.writes.retain(|write| write.job.is_replacement);
            if self.writes.len() < count {
                warn_of_loss(b"this node has no memory for it");
            }
        }
    }

    /// Returns true if it has reached the end of the input.
    async fn read_records(&mut self, wire: &mut Wire, mut rest: Rest) -> bool {
        loop {
            match rest.next(&mut wire.input) {
                Ok(Some(unit)) => self.add_record(unit).await,
                Err(Unreadable) => return false,
                Ok(None) => {
                    let bytes = self.bytes() + rest.held_bytes() + wire.unparsed_bytes();
                    // The earlier copy of a record that is sent again is freed within this time.
                    let deadline = Instant::now() + RETRY_TIMEOUT;
                    let has_room = wire.is_ahead()
                        || wire.input_charge.try_grow(bytes)
                        || wire.input_charge.set_before(bytes, deadline).await;
                    let is_sending = !self.writes.is_empty() || rest.is_incomplete();
                    if !(has_room && wire.receive_rest(is_sending).await) {
                        return !rest.is_incomplete() && wire.input.is_empty();
                    }
                }
            }
        }
    }

    /// Repeats each write until it is executed or replaced. A node that stops waits for that, within
    /// its time limit.
    pub(super) async fn complete(
        mut self,
        mut access: Box<dyn Access>,
        phases: watch::Receiver<Phase>,
    ) {
        let may_be_resent =
            |write: &Write| write.job.is_replaceable() && !write.unit.is_repeatable_record();
        if self.writes.iter().any(may_be_resent) {
            self.starts_at = Instant::now() + RESEND_WINDOW;
        }
        loop {
            self.discard_replaced(0);
            let Some(mut write) = self.writes.pop_front() else {
                return;
            };
            let phase = *phases.borrow();
            if phase.is_held && phase.is_stopping {
                return warn_of_loss(b"this node stops before it can serve again");
            }
            // A write during a restore would replace the backup's queue.
            let delay = if phase.is_held || !phase.is_stopping && Instant::now() < self.starts_at {
                POLL_INTERVAL
            // Closing a connection must not be a way around the user's limits.
            } else if let Some(delay) = pay_or_delay(&mut write.unpaid, &*access)
                && !phase.is_stopping
            {
                delay
            } else {
                match self.attempt(&write, &mut *access).await {
                    Reply::Error(_, kind) if can_repeat(&write.unit, kind) => ROOM_POLL_INTERVAL,
                    Reply::Error(why, _) => {
                        warn_of_loss(&why);
                        continue;
                    }
                    _ if write.job.is_replaced() => Duration::ZERO,
                    _ => {
                        write.job.set_progress(Progress::Stored);
                        self.stored.push(write.job);
                        continue;
                    }
                }
            };
            self.writes.push_front(write);
            sleep(delay).await;
        }
    }

    /// Frees the writes that were sent again, except for one of `running_bytes`. While the worker waits
    /// for one of those, the later ones are still to come.
    fn discard_replaced(&mut self, running_bytes: usize) {
        let mut is_resending = false;
        for write in std::mem::take(&mut self.writes) {
            if write.job.is_replaced() {
                (self.resent, is_resending) = (Some(write.job), true);
            } else {
                self.writes.push_back(write);
            }
        }
        if is_resending || self.resent.as_ref().is_some_and(HeldJob::is_awaited) {
            self.starts_at = Instant::now() + RESEND_WINDOW;
        }
        (self.charge).set(OVERHEAD_BYTES + self.bytes() + running_bytes);
    }

    async fn attempt(&mut self, write: &Write, access: &mut dyn Access) -> Reply {
        let mut executor = self.executor.clone();
        executor.store = match access.store() {
            Ok(store) => store,
            Err(denied) => return denied.into(),
        };
        let (state, mut pipeline) = (Arc::<Cancellation>::default(), Pipeline::default());
        let mut units = VecDeque::from([write.unit.cancelable(&state)]);
        let mut running = pin!(executor.run(&mut units, &mut pipeline));
        loop {
            if let Ok(mut replies) = timeout(POLL_INTERVAL, &mut running).await {
                return replies.remove(0);
            }
            if write.job.is_replaced() {
                state.cancel(true);
            }
            self.discard_replaced(size_of_write(&write.unit));
        }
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
    use crate::Store;
    use crate::limits::MEMORY_BYTES_MAX;
    use crate::store::Resources;
    use crate::transaction::Exec;
    use crate::transaction::driver::unit;

    #[tokio::test(start_paused = true)]
    async fn without_memory_only_the_writes_that_have_replaced_others_are_kept() {
        let store = Store::new(Box::new(|| Box::pin(std::future::pending())));
        let resources = Arc::new(Resources::new(store.clone(), |bytes| bytes));
        let (budget, party) = (Arc::clone(&resources.budget), store.party(1));
        let executor = Executor {
            store,
            resources,
            party,
            meter: Arc::default(),
        };
        let push = |id| unit(&format!(r#"RPUSH queue:a {{"jid":"{id}","created_at":1}}"#));
        let earlier = executor.hold_job(&mut push("resent"), Instant::now());
        let mut others = Charge::for_input(&budget, party);
        others.set(MEMORY_BYTES_MAX);

        let mut abandoned = Abandoned::new(executor);
        for id in ["resent", "new"] {
            abandoned.add_record(push(id)).await;
        }
        let phase = watch::Sender::default();
        let mut wire = Wire::new(Box::new(tokio::io::empty()), &budget, phase.subscribe());
        abandoned.collect(&mut wire, Rest::default()).await;
        assert!(earlier.is_some_and(|job| job.is_replaced()));
        let kept = abandoned
            .writes
            .iter()
            .map(|write| write.unit.job_identity());
        assert!(kept.eq([push("resent").job_identity()]));
    }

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
