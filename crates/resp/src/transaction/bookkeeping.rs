//! The shapes of the commands with which a worker records a job that it has popped.
//!
//! Libraries send them on other connections than the pop, and even from other processes, so only
//! their shape sets them apart from an enqueue or an entry of a cache.

use bytes::Bytes;
use catena_proto::range::KeyRange;
use memchr::memmem;

use super::Unit;
use crate::commands::Call;

/// Maximum size of a `SET` that counts as taking a lock.
const LOCK_BYTES_MAX: usize = 256;

/// Parts of the keys and channels of Celery and RQ, whose workers exit unless they can register
/// before their first pop. Nothing else sets such a write apart from an application's data.
const REGISTRATION_NAMES: [&[u8]; 4] = [b"_kombu.", b"celery", b"unacked", b"rq:"];
/// Those that begin a key, after the application's own prefix, with the start of the keys in which
/// the same library records its jobs.
const RECORD_NAMES: [(&[u8], &[u8]); 3] = [
    (b"_kombu.", b"unacked"),
    (b"unacked", b"unacked"),
    (b"rq:", b"rq:"),
];

/// The start of a Celery message, and its header that counts the earlier runs of the task. The
/// task's own data is encoded or quoted, and the application's headers come later.
const CELERY_MESSAGE_START: &[u8] = br#"{"body": "#;
const CELERY_RETRIES_HEADER: &[u8] = br#", "retries": "#;

fn has_option(call: &Call, from: usize, option: &str) -> bool {
    let mut options = call.args().iter().skip(from);
    options.any(|word| word.eq_ignore_ascii_case(option.as_bytes()))
}

fn records(call: &Call) -> bool {
    match call.spec().name {
        "hset" | "hmset" | "hsetnx" | "hincrby" | "hincrbyfloat" | "sadd" | "zadd" | "publish" => {
            true
        }
        "set" => {
            let bytes: usize = call.args().iter().map(|arg| arg.len()).sum();
            let has = |option| has_option(call, 3, option);
            bytes <= LOCK_BYTES_MAX && has("nx") && (has("ex") || has("px"))
        }
        _ => false,
    }
}

fn pushes_retry(call: &Call) -> bool {
    let [_, _, message] = call.args() else {
        return false;
    };
    message.starts_with(CELERY_MESSAGE_START)
        && call.spec().name == "lpush"
        && memmem::find(message, CELERY_RETRIES_HEADER).is_some_and(|at| {
            let count = &message[at + CELERY_RETRIES_HEADER.len()..];
            matches!(count, [b'1'..=b'9', ..])
        })
}

fn sets_ttl(call: &Call) -> bool {
    matches!(call.spec().name, "expire" | "pexpire" | "persist")
}

/// The kinds of the commands that a unit has run, also in scripts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Shape {
    records: bool,
    enqueues: bool,
}

impl Shape {
    pub(super) fn add(&mut self, call: &Call) {
        self.records |= records(call);
        self.enqueues |= matches!(
            call.spec().name,
            "lpush" | "rpush" | "lpushx" | "rpushx" | "linsert" | "xadd"
        );
    }

    /// Returns true if `unit`, which had this shape, records state in a hash, a set, a sorted set,
    /// a lock or a message, and adds nothing to a list or a stream.
    pub(crate) fn is_bookkeeping(self, unit: &Unit) -> bool {
        self.records && !self.enqueues || matches!(unit, Unit::Call(call) if sets_ttl(call))
    }
}

impl Unit {
    /// Returns true for a blocking pop whose element then exists only in its reply.
    pub(crate) fn is_plain_pop(&self) -> bool {
        matches!(self, Self::Call(call) if call.is_plain_pop())
    }

    /// Returns true for the push with which Celery returns a failed task to its queue. Celery drops
    /// the task if that fails.
    pub(crate) fn is_retry(&self) -> bool {
        match self {
            Self::Call(call) => pushes_retry(call),
            // A queue that expires is renewed with each push.
            Self::Exec(exec) => exec.units.split_first().is_some_and(|(push, rest)| {
                let renews = |unit: &Self| matches!(unit, Self::Call(call) if sets_ttl(call));
                push.is_retry() && rest.iter().all(renews)
            }),
            Self::Eval(_) | Self::Ready(_) => false,
        }
    }

    /// Returns true for Celery's record of a job, or its retry. No producer sends them.
    pub(crate) fn holds_job(&self) -> bool {
        let is_record = matches!(self, Self::Exec(_))
            && self
                .first_row()
                .is_some_and(|row| row.ends_with(b"unacked_index"));
        is_record && self.is_repeatable() || self.is_retry()
    }

    /// Returns true for the commands with which Celery declares a queue. They precede the first
    /// retry of each process, and can safely run twice.
    pub(crate) fn declares_queue(&self) -> bool {
        let is_binding = |row: &Bytes| memmem::find(row, b"_kombu.binding.").is_some();
        match self {
            Self::Call(call) => {
                matches!(call.spec().name, "sadd" | "smembers") && call.rows().all(is_binding)
            }
            Self::Exec(exec) if exec.units.is_empty() => false,
            Self::Exec(exec) => exec.units.iter().all(|unit| {
                matches!(unit, Self::Call(call) if call.spec().name == "llen")
                    || unit.declares_queue()
            }),
            Self::Eval(_) | Self::Ready(_) => false,
        }
    }

    /// Returns true if the unit's first key is one in which a starting worker registers.
    pub(crate) fn registers(&self) -> bool {
        self.first_row().is_some_and(|row| {
            let has = |name: &&[u8]| row.windows(name.len()).any(|part| part == *name);
            REGISTRATION_NAMES.iter().any(has)
        })
    }

    /// Returns the rows in which the worker that registers with this unit will record its jobs.
    pub(crate) fn record_rows(&self) -> Option<KeyRange> {
        let row = self.first_row()?;
        RECORD_NAMES.iter().find_map(|(name, records)| {
            let at = row.windows(name.len()).position(|part| part == *name)?;
            Some(KeyRange::prefix([&row[..at], records].concat().into()))
        })
    }

    /// Returns true for a block that removes an element by its name. A producer that trims does
    /// not. A script does not count, because it may also take the next job, and nothing stops that.
    pub(crate) fn acknowledges(&self) -> bool {
        match self {
            Self::Call(call) => matches!(call.spec().name, "hdel" | "srem" | "zrem" | "lrem"),
            Self::Exec(exec) => exec.units.iter().any(Self::acknowledges),
            Self::Eval(_) | Self::Ready(_) => false,
        }
    }

    /// Returns true for bookkeeping that leaves the same data if its client sends it twice, and for
    /// the read of a job's hash.
    pub(crate) fn is_repeatable(&self) -> bool {
        match self {
            Self::Call(call) => match call.spec().name {
                "hset" | "hmset" | "hdel" | "sadd" | "srem" | "zrem" => true,
                "hget" | "hmget" | "hgetall" => true,
                "zadd" => !has_option(call, 2, "incr"),
                _ => sets_ttl(call),
            },
            Self::Exec(exec) => exec.units.iter().all(Self::is_repeatable),
            Self::Eval(_) | Self::Ready(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::driver::{Driver, unit};
    use super::super::{Exec, Rows};
    use super::*;

    fn block(mut units: Vec<Unit>) -> Unit {
        match units.len() {
            1 => units.remove(0),
            _ => Unit::Exec(Exec::new(units, Vec::new())),
        }
    }

    #[test]
    fn celery_is_recognized_by_its_own_header_and_keys() {
        let push = |retries: u8, custom: u8| {
            let message = format!(
                r#"{{"body": "", "id": 1, "retries": {retries}, "own": {{"a": 1, "retries": {custom}}}}}"#
            );
            let args = vec!["lpush".into(), "q".into(), message.into()];
            let spec = crate::commands::resolve(&args).expect("a command");
            Unit::Call(Call::of_args(spec, args))
        };
        assert!(push(1, 0).holds_job() && !push(0, 1).holds_job());
        assert!(block(vec![push(1, 0), unit("PEXPIRE q 9")]).holds_job());
        assert!(!block(vec![push(1, 0), unit("SET k v")]).holds_job());
        for (lines, holds_job, declares_queue) in [
            (
                "ZADD app:unacked_index 1 a;HSET app:unacked a job",
                true,
                false,
            ),
            ("ZADD unacked_index 1 a;INCR n", false, false),
            ("ZADD rq:scheduled 1 a;HSET rq:job:a b c", false, false),
            ("LLEN q;LLEN q3", false, true),
            ("SMEMBERS _kombu.binding.q", false, true),
            ("SADD _kombu.binding.q a;LPUSH q job", false, false),
            ("SADD set a", false, false),
        ] {
            let whole = block(lines.split(';').map(unit).collect());
            assert_eq!(whole.holds_job(), holds_job, "{lines}");
            assert_eq!(whole.declares_queue(), declares_queue, "{lines}");
        }
    }

    #[test]
    fn enqueues_and_cache_entries_are_no_bookkeeping_and_increments_are_not_repeatable() {
        for (lines, is_bookkeeping, is_repeatable) in [
            ("ZADD index 1 tag;HSET unacked tag job", true, true),
            ("EXPIRE worker 60", true, true),
            ("SET mutex token NX PX 100", true, false),
            ("SETEX result 60 v;PUBLISH result v", true, false),
            ("HINCRBY worker jobs 1;ZREM started job", true, false),
            ("ZADD scores INCR 1 a", true, false),
            ("HGETALL job", false, true),
            ("SADD queues q;LPUSH q job", false, false),
            ("HSET job a 1;XADD q * job 1", false, false),
            ("SET k v EX 60", false, false),
            ("SET k v NX", false, false),
            ("SET k v;EXPIRE k 60", false, false),
        ] {
            let whole = block(lines.split(';').map(unit).collect());
            let run = Driver::default().plan(Rows::default(), std::slice::from_ref(&whole));
            let shape = run.expect(lines).space[0].shape;
            assert_eq!(shape.is_bookkeeping(&whole), is_bookkeeping, "{lines}");
            assert_eq!(whole.is_repeatable(), is_repeatable, "{lines}");
        }
    }
}
