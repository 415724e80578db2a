//! The shapes of the commands with which a worker records a job that it has popped.
//!
//! Libraries send them on other connections than the pop, and even from other processes, so only
//! their shape sets them apart from an enqueue or an entry of a cache.

use catena_proto::range::KeyRange;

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

pub(super) fn contains(row: &[u8], name: &[u8]) -> bool {
    row.windows(name.len()).any(|part| part == name)
}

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
            // RQ's scheduler checks in a script that its lock is free.
            let is_lock = has("nx") || call.rows().any(|row| contains(row, b"rq:scheduler-lock:"));
            bytes <= LOCK_BYTES_MAX && is_lock && (has("ex") || has("px"))
        }
        _ => false,
    }
}

pub(super) fn sets_ttl(call: &Call) -> bool {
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

    /// Returns true if the unit's first key is one in which a starting worker registers.
    pub(crate) fn registers(&self) -> bool {
        self.first_row()
            .is_some_and(|row| REGISTRATION_NAMES.iter().any(|name| contains(row, name)))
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
            ("SET rq:scheduler-lock:q v EX 60", true, false),
            ("SET k v EX 60", false, false),
            ("SET k v NX", false, false),
            ("SET k v;EXPIRE k 60", false, false),
        ] {
            let mut units = Vec::from_iter(lines.split(';').map(unit));
            let whole = match units.len() {
                1 => units.remove(0),
                _ => Unit::Exec(Exec::new(units, Vec::new())),
            };
            let run = Driver::default().plan(Rows::default(), std::slice::from_ref(&whole));
            let shape = run.expect(lines).space[0].shape;
            assert_eq!(shape.is_bookkeeping(&whole), is_bookkeeping, "{lines}");
            assert_eq!(whole.is_repeatable(), is_repeatable, "{lines}");
        }
    }
}
