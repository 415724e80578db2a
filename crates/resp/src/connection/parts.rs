//! A worker's push that is too long for one commit, and runs in parts as it arrives.
//!
//! A worker that times out sends all parts again, including those that are stored. It would repeat
//! their jobs at each attempt, and they would take the room of the others. But another worker may have
//! popped the same jobs, and be returning them. So such parts are set aside, and are skipped only if a
//! later part is abandoned and not stored yet. No other worker can have its jobs.

use std::collections::VecDeque;
use std::io;
use std::mem::take;

use bytes::Bytes;
use tokio::time::Instant;

use super::Connection;
use super::rates::Cost;
use crate::commands::Call;
use crate::reply::Reply;
use crate::request::ARGUMENT_OVERHEAD_BYTES;
use crate::store::{HeldJob, Progress};
use crate::transaction::Unit;

/// The number of stored parts that are remembered. They hold more than the memory budget could set aside.
const STORED_MAX: usize = 256;

/// The parts of the current command.
#[derive(Default)]
pub(super) struct Parts {
    pub(super) unexecuted: VecDeque<Unit>,
    pub(super) stored: Vec<HeldJob>,
    /// The first error, or else the latest reply. The parts after an error still run, because each
    /// holds the only copy of its jobs.
    reply: Option<Reply>,
}

/// Returns the memory of a write, which may have many jobs.
pub(super) fn size_of_write(unit: &Unit) -> usize {
    unit.bytes() + unit.earlier_jobs().len() * ARGUMENT_OVERHEAD_BYTES
}

impl Parts {
    pub(super) fn bytes(&self) -> usize {
        self.unexecuted.iter().map(size_of_write).sum()
    }

    fn on_reply(&mut self, reply: Reply) {
        if !matches!(self.reply, Some(Reply::Error(..))) {
            self.reply = Some(reply);
        }
    }

    fn on_stored(&mut self, job: Option<HeldJob>) {
        if let Some(job) = job.filter(|_| self.stored.len() < STORED_MAX) {
            job.set_progress(Progress::Stored);
            self.stored.push(job);
        }
    }
}

impl Connection {
    pub(super) async fn run_part(
        &mut self,
        args: &mut Vec<Bytes>,
        arrived: Instant,
    ) -> io::Result<()> {
        if self.unconfirmed > 0 {
            self.send_confirmations().await?;
        }
        self.execute_pending().await?;
        let (mut parts, admitted) = (self.parts.take().unwrap_or_default(), self.admit(args));
        let database = self.session.database;
        match (admitted.clone()).and_then(|spec| Call::new(spec, take(args), database)) {
            Ok(call) => self.add_part(&mut parts, Unit::Call(call)).await,
            Err(error) => parts.on_reply(error),
        }
        // Later commands may have arrived during a wait.
        self.recent_script = None;
        self.authorize();
        if self.is_closing || self.parser.is_within_command() {
            self.parts = Some(parts);
        } else if let Some(reply) = parts.reply {
            self.resources.counters.commands.increment();
            if let Ok(spec) = admitted {
                self.tally.on_admitted(spec, arrived);
            }
            self.push(Unit::Ready(reply));
        }
        Ok(())
    }

    /// Executes `part` and those before it, unless it is set aside.
    async fn add_part(&mut self, parts: &mut Parts, part: Unit) {
        self.has_sent_record = true;
        // The parts that are stored come first.
        if let (None, Ok(executor)) = (&parts.reply, &self.executor) {
            match executor.progress_of(&part) {
                Some(Progress::Stored) if self.parser.is_within_command() => {
                    parts.unexecuted.push_back(part);
                    return;
                }
                Some(Progress::Abandoned) => {
                    while let Some(mut skipped) = parts.unexecuted.pop_front() {
                        parts.on_stored(executor.hold_job(&mut skipped, self.active_at));
                        tokio::task::yield_now().await;
                    }
                }
                Some(Progress::Awaited | Progress::Stored) | None => {}
            }
        }
        parts.unexecuted.push_back(part);
        while let Some(part) = parts.unexecuted.pop_front() {
            self.unpaid = Some(Cost::of(&part));
            let Some((reply, job)) = self.follow_up(part).await else {
                self.is_closing = true;
                break;
            };
            parts.on_stored(job.filter(|_| !matches!(reply, Reply::Error(..))));
            parts.on_reply(reply);
        }
    }
}
