//! The commands of Sidekiq's workers at whose failure Sidekiq drops a job.
//!
//! A running job exists only in its worker. That stores it in a sorted set if it fails, and pushes it
//! back at a shutdown. The scheduler moves a due job with two commands, between which it exists only there.

use bytes::Bytes;
use memchr::{memchr, memmem};

use super::Unit;
use super::bookkeeping::contains;

const ID_FIELD: &[u8] = br#""jid":"#;

/// Returns the ID of a job.
pub(crate) fn sidekiq_id(job: &[u8]) -> Option<&[u8]> {
    memmem::find(job, br#""created_at":"#)?;
    let value = &job[memmem::rfind(job, ID_FIELD)? + ID_FIELD.len()..];
    // A producer in another language may add spaces.
    let id = value.trim_ascii_start().strip_prefix(b"\"")?;
    Some(&id[..memchr(b'"', id)?])
}

impl Unit {
    /// Returns the last job of a write with which Sidekiq stores popped jobs.
    pub(super) fn sidekiq_record(&self) -> Option<&[u8]> {
        let call = self.first_call()?;
        let job = match (call.spec().name, call.args()) {
            ("zadd", [_, row, _, job]) if row.ends_with(b"retry") || row.ends_with(b"dead") => job,
            ("rpush", [_, row, .., job]) if contains(row, b"queue:") => job,
            ("lpush", [_, _, job]) if call.is_retry => job,
            _ => return None,
        };
        sidekiq_id(job).map(|_| &job[..])
    }

    /// Returns true for the script with which the scheduler pops a job that is due.
    pub(super) fn pops_sidekiq_job(&self) -> bool {
        matches!(self, Self::Eval(eval)
            if matches!(&eval.rows[..], [row] if row.ends_with(b"retry") || row.ends_with(b"schedule"))
                && contains(&eval.script.source, b"jobs[1]"))
    }

    /// Marks the push with which the scheduler enqueues a job that it has popped.
    pub(super) fn mark_due_sidekiq_job(&mut self, was_popped: impl Fn(&Bytes, &[u8]) -> bool) {
        if let Self::Call(call) = self
            && let ("lpush", [_, row, job]) = (call.spec().name, call.args())
            && contains(row, b"queue:")
            && let Some(id) = sidekiq_id(job)
        {
            call.is_retry = was_popped(row, id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::driver::unit;

    #[test]
    fn only_the_writes_of_workers_are_records() {
        let job = r#"{"jid":"a","created_at":1}"#;
        for (command, is_record) in [
            ("ZADD app:retry 1", true),
            ("ZADD dead 1", true),
            ("RPUSH queue:mail earlier", true),
            ("ZADD schedule 1", false),
            ("ZADD retry XX INCR 1", false),
            ("LPUSH queue:mail", false),
            ("RPUSH log", false),
        ] {
            let write = unit(&format!("{command} {job}"));
            assert_eq!(
                [write.is_record(), write.holds_job()],
                [is_record; 2],
                "{command}"
            );
        }
        assert_eq!(
            super::sidekiq_id(br#"{"jid": "a", "created_at": 1}"#),
            Some(&b"a"[..])
        );
        assert!(!unit(r#"RPUSH queue:mail {"jid":"a"}"#).is_record());
    }
}
