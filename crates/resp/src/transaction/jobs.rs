//! The writes that hold the only copy of a job, whatever their library is.

use super::Unit;

impl Unit {
    /// Returns true for a *record*: a write that stores a job which its worker has popped.
    pub(crate) fn is_record(&self) -> bool {
        self.recorded_job().is_some()
    }

    fn recorded_job(&self) -> Option<&[u8]> {
        self.celery_record().or_else(|| self.sidekiq_record())
    }

    /// Returns true if an error could drop a job, so that the unit waits for room instead.
    pub(crate) fn holds_job(&self) -> bool {
        self.holds_celery_job() || self.sidekiq_record().is_some()
    }

    /// Returns the part of a record or a push that sets its job apart from others, and that stays the
    /// same if the worker sends it again. A result has none, because a late one could replace a newer.
    pub(crate) fn job_identity(&self) -> Option<&[u8]> {
        self.recorded_job().or_else(|| self.celery_push())
    }

    /// Records that the worker has given up on this write, or on an earlier one of the same job. A
    /// write that may be a producer's is never overdue.
    pub(crate) fn mark_overdue(&mut self) {
        if !self.is_possible_output()
            && let Some(call) = self.first_call_mut()
        {
            call.is_overdue = true;
        }
    }

    /// Returns true if the unit may use both margins without credit, because its job or its worker
    /// depends on it.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_record()
            || self.starts_celery_worker()
            || self.first_call().is_some_and(|call| call.is_overdue)
    }
}
