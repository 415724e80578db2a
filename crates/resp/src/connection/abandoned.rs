//! A write that holds the only copy of a job, and whose connection has ended while it waited.
//!
//! Its worker has timed out, has died, or was disconnected by a node that stops or is cut off. It may
//! never send the write again, so the listener completes it. The write that undoes the pop of a
//! closed connection is completed in the same way.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Connection;
use super::blocking::ROOM_POLL_INTERVAL;
use super::rates::{Cost, pay_or_delay};
use super::wire::Wire;
use crate::Access;
use crate::commands::{Call, Cancellation, Handler, resolve};
use crate::keyspace::Database;
use crate::limits::{INPUT_WAIT_TIMEOUT, MEMORY_EXEMPT_BYTES, RETRY_TIMEOUT};
use crate::memory::Charge;
use crate::node::Phase;
use crate::reply::{ErrorKind, Reply};
use crate::request::{ARGUMENT_OVERHEAD_BYTES, Limits, Parser};
use crate::store::{Executor, HeldJob, Pipeline};
use crate::transaction::{Unit, is_requeue};

/// Time for which the worker may send a push again. Celery does so within a second.
const RESEND_WINDOW: Duration = Duration::from_secs(3);
/// The memory that is charged beyond the size of a connection's writes, for their task. This also
/// bounds the number of such tasks.
const OVERHEAD_BYTES: usize = MEMORY_EXEMPT_BYTES + (64 << 10);
/// The number of pipelined commands among which records are kept, and whose handles that overhead covers.
/// Sidekiq sends at most one for each of its threads.
const COMMANDS_MAX: usize = 256;

/// The writes that a connection has left, in order.
pub(super) struct Abandoned {
    writes: VecDeque<Write>,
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

impl Write {
    fn bytes(&self) -> usize {
        self.unit.bytes() + self.unit.earlier_jobs().len() * ARGUMENT_OVERHEAD_BYTES
    }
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
                self.abandon(Some((push, executor.hold(&row))), executor);
            }
            Reply::Error(why, _) => warn_of_loss(&why),
            _ => {}
        }
    }

    /// Keeps the `held` write, which has not been executed, and the records in the rest of the input,
    /// for after the end of the connection.
    pub(super) fn abandon(&mut self, held: Option<(Unit, HeldJob)>, executor: Executor) {
        let abandoned = self.abandoned.get_or_insert_with(|| {
            Box::new(Abandoned {
                writes: VecDeque::new(),
                entry: None,
                charge: Charge::for_input(&self.resources.budget, executor.party),
                executor,
            })
        });
        let unpaid = self.unpaid.take();
        if let Some((unit, job)) = held {
            abandoned.add(Write { unit, unpaid, job });
        }
    }
}

impl Abandoned {
    fn add(&mut self, mut write: Write) {
        write.unit.mark_overdue();
        if !write.unit.is_possible_output() {
            if let (None, Some(row)) = (&self.entry, write.unit.first_row()) {
                self.entry.insert(self.executor.hold(row)).abandon();
            }
        } else if !(write.job).abandon_possible(OVERHEAD_BYTES + write.bytes()) {
            return warn_of_loss(b"too many pushes of Celery's protocol 1 wait for room");
        }
        self.writes.push_back(write);
    }

    fn bytes(&self) -> usize {
        self.writes.iter().map(Write::bytes).sum()
    }

    /// Adds the records that the client has sent or is still sending, and takes over their memory.
    pub(super) async fn collect(
        &mut self,
        wire: &mut Wire,
        mut parser: Parser,
        database: Database,
    ) {
        let is_complete = self.read_records(wire, &mut parser, database).await;
        drop(parser);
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
            self.writes.clear();
            warn_of_loss(b"this node has no memory for it");
        }
    }

    /// Returns true if it has reached the end of the input.
    async fn read_records(&mut self, wire: &mut Wire, parser: &mut Parser, of: Database) -> bool {
        let mut commands = 0;
        loop {
            let args = match parser.next_part(&mut wire.input, &Limits::AUTHENTICATED, is_requeue) {
                Ok(Some(args)) if commands < COMMANDS_MAX => args,
                Ok(Some(_)) | Err(_) => return false,
                Ok(None) => {
                    let bytes = self.bytes() + parser.held_bytes() + wire.unparsed_bytes();
                    // The earlier copy of a record that is sent again is freed within this time.
                    let deadline = Instant::now() + RETRY_TIMEOUT;
                    let has_room = wire.is_ahead()
                        || wire.input_charge.try_grow(bytes)
                        || wire.input_charge.set_before(bytes, deadline).await;
                    let is_sending = !self.writes.is_empty() || parser.is_within_command();
                    if has_room && wire.receive_rest(is_sending).await {
                        continue;
                    }
                    return !parser.is_within_command() && wire.input.is_empty();
                }
            };
            commands += usize::from(!parser.is_within_command());
            // Another kind of command could change the meaning of later ones.
            let Some(mut unit) = data_command(args, of) else {
                return false;
            };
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
    }

    /// Repeats each write until it is executed or replaced. A node that stops waits for that, within
    /// its time limit.
    pub(super) async fn complete(mut self, access: Box<dyn Access>, phase: watch::Receiver<Phase>) {
        let may_be_resent =
            |write: &Write| write.job.is_replaceable() && !write.unit.is_repeatable_record();
        let has_window = self.writes.iter().any(may_be_resent);
        let mut writer = Writer {
            access,
            executor: self.executor.clone(),
            phase,
            starts_at: Instant::now() + RESEND_WINDOW * u32::from(has_window),
        };
        while let Some(write) = self.writes.pop_front() {
            let state = Arc::<Cancellation>::default();
            let mut storing = pin!(writer.store(&write, &state));
            while timeout(ROOM_POLL_INTERVAL, &mut storing).await.is_err() {
                if write.job.is_replaced() {
                    state.cancel(true);
                }
                // A worker that keeps sending its jobs again must not fill the budget with copies.
                self.writes.retain(|later| !later.job.is_replaced());
                self.charge
                    .set(OVERHEAD_BYTES + self.bytes() + write.bytes());
            }
        }
    }
}

fn data_command(args: Vec<Bytes>, database: Database) -> Option<Unit> {
    let spec = resolve(&args).ok();
    let spec = spec.filter(|spec| matches!(spec.handler, Handler::Data(..)))?;
    Call::new(spec, args, database).ok().map(Unit::Call)
}

/// Executes abandoned writes as the user who has sent them.
struct Writer {
    access: Box<dyn Access>,
    executor: Executor,
    phase: watch::Receiver<Phase>,
    /// The end of the [`RESEND_WINDOW`].
    starts_at: Instant,
}

impl Writer {
    async fn store(&mut self, write: &Write, state: &Arc<Cancellation>) {
        let stopping = self.phase.wait_for(|phase| phase.is_stopping);
        drop(timeout_at(self.starts_at, stopping).await);
        let mut unpaid = write.unpaid;
        while !write.job.is_replaced() {
            let phase = *self.phase.borrow();
            // A write during a restore would replace the backup's queue.
            if phase.is_held {
                if phase.is_stopping {
                    return warn_of_loss(b"this node stops before it can serve again");
                }
                sleep(ROOM_POLL_INTERVAL).await;
                continue;
            }
            // Closing a connection must not be a way around the user's limits.
            if let Some(delay) = pay_or_delay(&mut unpaid, &*self.access)
                && !phase.is_stopping
            {
                sleep(delay).await;
                continue;
            }
            match self.attempt(write.unit.cancelable(state)).await {
                Reply::Error(_, kind) if can_repeat(&write.unit, kind) => {
                    sleep(ROOM_POLL_INTERVAL).await;
                }
                Reply::Error(why, _) => return warn_of_loss(&why),
                _ => return,
            }
        }
    }

    async fn attempt(&mut self, unit: Unit) -> Reply {
        self.executor.store = match self.access.store() {
            Ok(store) => store,
            Err(denied) => return denied.into(),
        };
        let (units, pipeline) = (&mut VecDeque::from([unit]), &mut Pipeline::default());
        self.executor.run(units, pipeline).await.remove(0)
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
