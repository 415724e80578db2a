//! The commands of Sidekiq's workers at whose failure Sidekiq drops a job.
//!
//! A running job exists only in its worker. That stores it in a sorted set if it fails, and pushes it
//! back at a shutdown. The scheduler moves a due job with two commands, between which it exists only there.

use bytes::Bytes;
use memchr::{memchr, memmem};

use super::Unit;
use super::bookkeeping::contains;
use crate::reply::Reply;

const ID_FIELD: &[u8] = br#""jid":"#;

/// Returns the ID of a job.
pub(crate) fn sidekiq_id(job: &[u8]) -> Option<&[u8]> {
    memmem::find(job, br#""created_at":"#)?;
    let value = &job[memmem::rfind(job, ID_FIELD)? + ID_FIELD.len()..];
    // A producer in another language may add spaces.
    let id = value.trim_ascii_start().strip_prefix(b"\"")?;
    Some(&id[..memchr(b'"', id)?])
}

/// Returns true if the reply of a blocking pop has a job.
pub(crate) fn has_sidekiq_job(reply: &Reply) -> bool {
    matches!(reply, Reply::Array(items)
        if matches!(&items[..], [_, Reply::Bulk(job)] if sidekiq_id(job).is_some()))
}

/// Returns true if `key` is `name`, which may have a namespace, or be a row.
fn is_key(key: &[u8], name: &[u8]) -> bool {
    matches!(key.strip_suffix(name), Some([] | [.., b':' | b'/']))
}

/// Returns true if these are the first arguments of the push with which Sidekiq returns its running
/// jobs at a shutdown.
pub(crate) fn is_requeue(args: &[Bytes]) -> bool {
    matches!(args, [name, _, .., job]
        if name.eq_ignore_ascii_case(b"rpush") && may_store_jobs(args) && sidekiq_id(job).is_some())
}

/// Returns true if a command has the name and the key of a write that stores running jobs.
pub(crate) fn may_store_jobs(args: &[Bytes]) -> bool {
    match args {
        [name, key, ..] if name.eq_ignore_ascii_case(b"rpush") => contains(key, b"queue:"),
        [name, key, ..] if name.eq_ignore_ascii_case(b"zadd") => {
            key.ends_with(b"retry") || key.ends_with(b"dead")
        }
        _ => false,
    }
}

/// Returns true for a command that has no job, but whose failure makes Sidekiq drop some. It counts its
/// dead jobs before it stores one. And if a new scheduler cannot take its lock, it ends, and its process
/// exits at the shutdown before it returns any job.
pub(crate) fn endangers_jobs(args: &[Bytes]) -> bool {
    match args {
        [name, key] if name.eq_ignore_ascii_case(b"zcard") => is_key(key, b"dead"),
        [name, key, value, _, _, _] if name.eq_ignore_ascii_case(b"set") => {
            is_key(key, b"process_cleanup") && value == "1"
        }
        _ => false,
    }
}

impl Unit {
    /// Returns the last job of a write with which Sidekiq stores popped jobs.
    pub(super) fn sidekiq_record(&self) -> Option<&[u8]> {
        let call = self.first_call()?;
        let job = match (call.spec().name, call.args()) {
            ("zadd", args @ [_, _, _, job]) | ("rpush", args @ [_, _, .., job])
                if may_store_jobs(args) =>
            {
                job
            }
            ("lpush", [_, _, job]) if call.is_retry => job,
            _ => return None,
        };
        sidekiq_id(job).map(|_| &job[..])
    }

    pub(super) fn endangers_sidekiq_jobs(&self) -> bool {
        matches!(self, Self::Call(call) if endangers_jobs(call.args()))
    }

    /// Returns the jobs of a push that precede its last one.
    pub(crate) fn earlier_jobs(&self) -> &[Bytes] {
        match self
            .first_call()
            .map(|call| (call.spec().name, call.args()))
        {
            Some(("rpush", [_, _, jobs @ .., _])) => jobs,
            _ => &[],
        }
    }

    /// Returns true for the block that a process sends every few seconds, even while it takes no jobs.
    pub(crate) fn is_sidekiq_heartbeat(&self) -> bool {
        matches!(self, Self::Exec(exec)
            if matches!(&exec.units[..], [Self::Call(add), Self::Call(check), ..]
                if (add.spec().name, check.spec().name) == ("sadd", "exists")
                    && add.rows().all(|row| is_key(row, b"processes"))))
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
    fn only_the_count_of_the_dead_set_and_the_lock_of_the_scheduler_endanger_jobs() {
        for (line, expected) in [
            ("ZCARD dead", true),
            ("ZCARD app:dead", true),
            ("ZCARD undead", false),
            ("SCARD dead", false),
            ("SET process_cleanup 1 NX EX 60", true),
            ("SET process_cleanup large NX EX 60", false),
            ("SET lock 1 NX EX 60", false),
        ] {
            assert_eq!(unit(line).holds_job(), expected, "{line}");
        }
    }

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
