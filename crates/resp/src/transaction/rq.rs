//! The commands of RQ's workers at whose failure RQ drops a job, or fails it without running it.

use bytes::Bytes;

use super::Unit;
use crate::keyspace::database_of;

fn key_starts_with(row: &Bytes, start: &[u8]) -> bool {
    database_of(row).is_some_and(|database| row[database.prefix().len()..].starts_with(start))
}

impl Unit {
    /// Returns true for a block that changes the state of a job and names a worker or the running
    /// jobs, which no enqueue does. RQ logs its error, and then forgets the job.
    pub(super) fn changes_rq_job(&self) -> bool {
        let mut is_workers = false;
        if matches!(self, Self::Exec(_)) && !self.is_read() {
            self.visit_rows(&mut |row, _| {
                is_workers |=
                    key_starts_with(row, b"rq:worker:") || key_starts_with(row, b"rq:wip:");
            });
        }
        is_workers
    }

    /// Returns true for a single command with which a worker may load a job or set its status.
    pub(super) fn prepares_rq_job(&self) -> bool {
        matches!(self, Self::Call(_))
            && self.is_repeatable()
            && self
                .first_row()
                .is_some_and(|row| key_starts_with(row, b"rq:"))
    }

    /// Returns true for the pop of a worker in burst mode, which does not block.
    pub(super) fn pops_rq_job(&self) -> bool {
        let Self::Call(call) = self else {
            return false;
        };
        match (call.spec().name, call.args()) {
            ("lpop", [_, row]) | ("lmove", [_, row, ..]) => key_starts_with(row, b"rq:queue:"),
            _ => false,
        }
    }
}
