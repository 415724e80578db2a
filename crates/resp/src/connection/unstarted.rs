//! The job that an RQ worker has popped, and has not yet recorded as running.
//!
//! RQ sends several commands in between, and exits if one of them fails. None of them holds the job, so
//! the connection remembers how to put it back, and does so if it ends first.

use crate::commands::Call;
use crate::reply::{ErrorKind, Reply};
use crate::store::{Executor, HeldJob};
use crate::transaction::{Unit, is_rq_queue};

#[derive(Default)]
pub(super) struct Unstarted {
    /// True once the connection has sent a worker's heartbeat. Other clients keep what they pop.
    is_worker: bool,
    /// The put-back. The start of the job replaces it, on any connection.
    held: Option<Box<(Unit, HeldJob)>>,
}

impl Unstarted {
    pub(super) fn forget(&mut self) {
        self.held = None;
    }

    pub(super) fn take(&mut self) -> Option<(Unit, HeldJob)> {
        self.held.take().map(|held| *held)
    }

    /// Takes the command that would undo a pop.
    pub(super) fn on_pop(&mut self, executor: &Executor, put_back: impl FnOnce() -> Option<Call>) {
        if let Some(push) = self.is_worker.then(put_back).flatten()
            && let [_, row, id] = push.args()
            && is_rq_queue(row)
        {
            let job = executor.hold_id(row, id);
            self.held = Some(Box::new((Unit::Call(push), job)));
        }
    }

    /// Takes the reply to a follow-up. Returns true if the connection must end after it, because its
    /// worker drops the job.
    pub(super) fn on_follow_up(&mut self, executor: &Executor, unit: &Unit, reply: &Reply) -> bool {
        if let Reply::Error(_, kind) = reply {
            return self.held.is_some() && *kind != ErrorKind::Rejected;
        }
        if let Some((row, id)) = unit.started_rq_job() {
            drop(executor.hold_id(row, id));
            self.forget();
        } else if unit.fetches_job() {
            self.forget();
        // The worker signs off. It may be unable to load the job, which must not stop all others too.
        } else if unit.changes_rq_job()
            && let Some((Unit::Call(push), _)) = self.held.as_deref()
            && let [_, row, id] = push.args()
            && !executor.remember(Some(row), id)
        {
            self.forget();
        }
        self.is_worker |= unit.is_rq_workers_write();
        false
    }
}
