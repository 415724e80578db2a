//! The writes that hold the only copy of a job, whatever their library is.

use bytes::Bytes;

use super::Unit;
use crate::commands::{Call, find};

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
        self.holds_celery_job()
            || self.sidekiq_record().is_some()
            || self.changes_rq_job()
            || self.endangers_sidekiq_jobs()
    }

    /// Returns true for a record that only overwrites an earlier copy of itself.
    pub(crate) fn is_repeatable_record(&self) -> bool {
        let can_run_twice = |unit: &Self| {
            matches!(unit, Self::Call(call) if call.spec().name.starts_with("zremrangeby"))
                || unit.is_repeatable()
        };
        self.is_record()
            && match self {
                Self::Exec(exec) => exec.units.iter().all(can_run_twice),
                _ => self.is_repeatable(),
            }
    }

    /// Returns true for a *fetch*: a worker's pop that does not block.
    pub(crate) fn fetches_job(&self) -> bool {
        self.pops_rq_job() || self.pops_sidekiq_job()
    }

    /// Returns true for a fetch or a blocking command.
    pub(crate) fn takes_job(&self) -> bool {
        self.fetches_job() || matches!(self, Self::Call(call) if call.may_block())
    }

    /// Returns true if the unit or its reply may be the only copy of a job, which the listener must
    /// store if the connection closes.
    pub(crate) fn carries_job(&self) -> bool {
        self.job_identity().is_some() || self.fetches_job()
    }

    /// Returns the command that puts back the `job` that this unit has fetched, unless it has only
    /// moved it.
    pub(crate) fn put_back(&self, job: &Bytes) -> Option<Call> {
        let (name, score) = match self {
            Self::Eval(_) => ("zadd", Some("0".into())),
            Self::Call(call) if call.spec().name == "lpop" => ("lpush", None),
            _ => return None,
        };
        let start = [name.into(), self.first_row()?.clone()];
        let args = start.into_iter().chain(score).chain([job.clone()]);
        Some(Call::of_args(find(name.as_bytes())?, args.collect()))
    }

    /// Returns true for a command of a worker that must outlast an outage, whenever it is sent.
    pub(crate) fn moves_job(&self) -> bool {
        self.holds_job() || self.fetches_job() || self.declares_queue() || self.prepares_rq_job()
    }

    /// Marks a push that is known by its job's ID to be a worker's. `was_popped` gets the queue's row
    /// and that ID.
    pub(crate) fn mark_retry(&mut self, was_popped: impl Fn(&Bytes, &[u8]) -> bool) {
        self.mark_celery_retry(&was_popped);
        self.mark_due_sidekiq_job(was_popped);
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
            || self.is_rq_workers_write()
            || self.starts_celery_worker()
            || self.endangers_sidekiq_jobs()
            || self.first_call().is_some_and(|call| call.is_overdue)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Exec;
    use super::super::driver::unit;
    use super::*;

    #[test]
    fn a_record_is_repeatable_only_if_its_whole_block_is() {
        for (second, expected) in [("ZREMRANGEBYRANK dead 0 -9", true), ("INCR n", false)] {
            let units = [r#"ZADD dead 1 {"jid":"a","created_at":1}"#, second].map(unit);
            let block = Unit::Exec(Exec::new(units.into(), Vec::new()));
            assert!(block.is_record());
            assert_eq!(block.is_repeatable_record(), expected, "{second}");
        }
    }

    #[test]
    fn records_and_fetches_carry_a_job() {
        for (line, expected) in [
            (r#"RPUSH queue:a {"jid":"a","created_at":1}"#, true),
            ("LPOP rq:queue:a", true),
            ("HSET rq:job:a status started", false),
        ] {
            assert_eq!(unit(line).carries_job(), expected, "{line}");
        }
    }

    #[test]
    fn a_fetch_is_put_back_unless_it_is_a_move() {
        let put_back = |line| unit(line).put_back(&"id".into());
        let push = put_back("LPOP rq:queue:a").expect("a push");
        assert_eq!(push.args(), ["lpush", "resp/0/rq:queue:a", "id"]);
        assert!(put_back("LMOVE rq:queue:a b LEFT LEFT").is_none());
    }
}
