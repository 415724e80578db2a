//! The commands of RQ's workers at whose failure RQ drops a job, fails it without running it, or exits.

use bytes::Bytes;

use super::Unit;
use super::bookkeeping::contains;

/// Parts of the keys that no enqueue writes: those of workers, of running jobs, and of maintenance.
const WORKER_NAMES: [&[u8]; 5] = [
    b"rq:worker",
    b"rq:wip:",
    b"rq:clean_",
    b"rq:scheduler-lock:",
    b":first_seen:",
];

pub(crate) fn is_rq_queue(row: &[u8]) -> bool {
    contains(row, b"rq:queue:")
}

impl Unit {
    /// Returns true for a write of a worker, which no enqueue resembles.
    pub(crate) fn is_rq_workers_write(&self) -> bool {
        let mut is_workers = false;
        self.visit_rows(&mut |row, _| {
            is_workers |=
                contains(row, b"rq:") && WORKER_NAMES.iter().any(|name| contains(row, name));
        });
        is_workers && !self.is_read()
    }

    /// Returns true for a block that may change the state of a job. RQ logs its error, and then
    /// forgets the job.
    pub(crate) fn changes_rq_job(&self) -> bool {
        matches!(self, Self::Exec(_)) && self.is_rq_workers_write()
    }

    /// Returns true for a single command with which a worker may load a job or set a status.
    pub(super) fn prepares_rq_job(&self) -> bool {
        let is_own = |row: &[u8]| contains(row, b"rq:job:") || contains(row, b"rq:worker:");
        matches!(self, Self::Call(_))
            && self.is_repeatable()
            && self.first_row().is_some_and(|row| is_own(row))
    }

    /// Returns true for the pop of a worker in burst mode, which does not block.
    pub(super) fn pops_rq_job(&self) -> bool {
        let Self::Call(call) = self else {
            return false;
        };
        match (call.spec().name, call.args()) {
            ("lpop", [_, row]) | ("lmove", [_, row, ..]) => is_rq_queue(row),
            _ => false,
        }
    }

    /// Returns the row of the running jobs and the ID of a job, if the unit adds it to those.
    pub(crate) fn started_rq_job(&self) -> Option<(&Bytes, &[u8])> {
        match self {
            Self::Exec(exec) => exec.units.iter().find_map(Self::started_rq_job),
            Self::Call(call) => match (call.spec().name, call.args()) {
                // The ID of the execution follows a colon.
                ("zadd", [_, row, .., member]) if contains(row, b"rq:wip:") => {
                    Some((row, member.split(|byte| *byte == b':').next()?))
                }
                _ => None,
            },
            Self::Eval(_) | Self::Ready(_) => None,
        }
    }
}
