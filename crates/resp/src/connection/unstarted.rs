//! The job that a worker of RQ or Celery has popped, and has not yet recorded as running.
//!
//! RQ sends several commands in between, and exits if one of them fails. Celery sends its record on another
//! connection, which may still lead to the silent node that the worker has just left. So the connection of
//! the pop remembers how to put the job back, and does so if it ends first.

use std::sync::Weak;

use bytes::Bytes;

use super::abandoned::warn_of_loss;
use crate::commands::Call;
use crate::memory::Charge;
use crate::reply::{ErrorKind, Reply};
use crate::sentinel::Sentinel;
use crate::store::{Executor, HeldJob};
use crate::transaction::{Unit, is_rq_queue, popped_celery_tag};

/// Celery does not tell why it closes a connection, and a silent node may fail several workers in turn.
const CELERY_PUT_BACKS_MAX: u8 = 10;

#[derive(Default)]
pub(super) struct Unstarted {
    /// True once the connection has sent the heartbeat of RQ's worker. Other clients keep what they pop.
    is_rq_worker: bool,
    /// True once `BRPOP` has returned an element.
    has_popped: bool,
    popped: Option<Box<Popped>>,
}

struct Popped {
    /// The put-back. The start of the job replaces it, on any connection.
    job: HeldJob,
    row: Bytes,
    id: Vec<u8>,
    /// Set if the worker may have failed to load the job, which must not stop all others too.
    put_backs_max: Option<u8>,
}

impl Unstarted {
    pub(super) const fn has_job(&self) -> bool {
        self.popped.is_some()
    }

    pub(super) fn forget(&mut self) {
        self.popped = None;
    }

    /// Returns the put-back, unless the job has started, or has been put back too often.
    pub(super) fn take(&mut self, executor: &Executor) -> Option<(Unit, HeldJob)> {
        let popped = self.popped.take()?;
        let push = popped.job.take_put_back()?;
        let is_new = |no| executor.remember(Some(&popped.row), &[&popped.id[..], &[no]].concat());
        if (popped.put_backs_max).is_some_and(|max| !(0..max).any(is_new)) {
            warn_of_loss(b"too many workers have ended before they started it");
            return None;
        }
        Some((Unit::Call(push), popped.job))
    }

    /// Returns the memory of the put-back. The start of the job frees it.
    pub(super) fn charge(&self) -> Option<Weak<Charge>> {
        self.popped.as_ref()?.job.put_back_charge()
    }

    /// Returns true if `call` may take the first job of Celery on this connection. A worker that pops
    /// again has recorded that job, so its other connections work.
    pub(super) fn is_first_pop(&self, call: &Call) -> bool {
        !self.has_popped && call.spec().name == "brpop"
    }

    /// Takes a blocking command and its reply.
    pub(super) fn on_blocking(
        &mut self,
        executor: &Executor,
        sentinel: &Sentinel,
        call: &Call,
        reply: &Reply,
    ) {
        if self.is_first_pop(call) {
            self.has_popped = matches!(reply, Reply::Array(_));
            // A consumer that records nothing looks the same, and must keep its job while all nodes serve.
            if sentinel.has_lost_peer()
                && let Some(tag) = popped_celery_tag(reply)
                && let Some(push) = call.put_back(reply)
            {
                return self.hold(executor, &push, tag, Some(CELERY_PUT_BACKS_MAX));
            }
        }
        self.on_pop(executor, || call.put_back(reply));
    }

    /// Takes the command that would undo a pop.
    pub(super) fn on_pop(&mut self, executor: &Executor, put_back: impl FnOnce() -> Option<Call>) {
        if let Some(push) = self.is_rq_worker.then(put_back).flatten()
            && let [_, row, id] = push.args()
            && is_rq_queue(row)
        {
            self.hold(executor, &push, id, None);
        }
    }

    fn hold(&mut self, executor: &Executor, push: &Call, id: &[u8], put_backs_max: Option<u8>) {
        self.popped = push.rows().next().map(|row| {
            Box::new(Popped {
                row: row.clone(),
                job: executor.hold_put_back(row, push.clone(), id),
                id: id.to_vec(),
                put_backs_max,
            })
        });
    }

    /// Takes the reply to a follow-up. Returns true if the connection must end after it, because its
    /// worker drops the job.
    pub(super) fn on_follow_up(&mut self, executor: &Executor, unit: &Unit, reply: &Reply) -> bool {
        if let Reply::Error(_, kind) = reply {
            return self.has_job() && *kind != ErrorKind::Rejected;
        }
        if let Some((row, id)) = unit.started_rq_job() {
            executor.drop_put_back(row, id);
            self.forget();
        } else if unit.fetches_job() {
            self.forget();
        // RQ's worker signs off.
        } else if unit.changes_rq_job()
            && let Some(popped) = &mut self.popped
        {
            popped.put_backs_max = Some(1);
        }
        self.is_rq_worker |= unit.is_rq_workers_write();
        false
    }
}
