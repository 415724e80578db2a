//! The job that an RQ worker has popped, and has not yet recorded as running.
//!
//! RQ sends several commands in between, and exits if one of them fails. None of them holds the job, so
//! the connection remembers how to put it back, and does so if it ends first.

use crate::commands::Call;
use crate::reply::Reply;
use crate::transaction::Unit;

#[derive(Default)]
pub(super) struct Unstarted {
    /// True once the connection has sent a worker's heartbeat. Other clients keep what they pop.
    is_worker: bool,
    pub(super) put_back: Option<Box<Unit>>,
}

impl Unstarted {
    /// Takes the end of a pop, and the command that would undo it.
    pub(super) fn on_pop(&mut self, put_back: impl FnOnce() -> Option<Call>) {
        let push = self.is_worker.then(put_back).flatten().map(Unit::Call);
        self.put_back = push.filter(Unit::names_rq_queue).map(Box::new);
    }

    /// Takes the reply to a follow-up. Returns true if the connection must end after it, because its
    /// worker drops the job.
    pub(super) fn on_follow_up(&mut self, unit: &Unit, reply: &Reply) -> bool {
        self.is_worker |= unit.is_rq_workers_write();
        match reply {
            // A job that RQ cannot load would make the next worker exit too.
            Reply::Error(_, kind) => return self.put_back.is_some() && !kind.is_rejection(),
            Reply::Array(_) if unit.changes_rq_job() => self.put_back = None,
            _ => {}
        }
        false
    }
}
