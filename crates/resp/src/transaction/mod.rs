//! Optimistic transactions, as a pure function from units and rows to replies and a commit.
//!
//! The units of a group run one after the other against one buffer. Their replies are valid if the
//! commit's conditions hold; the group then takes effect in that order, at the commit's position.

mod buffer;
mod commit;
mod rows;
mod script;
#[cfg(test)]
mod tests;
mod unit;

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::internal::turn::is_stamp;

pub(crate) use self::buffer::{Buffer, Needs, Ttl};
pub(crate) use self::commit::Commit;
pub(crate) use self::rows::{Expiry, Pattern, ReadTime, Row, Rows};
pub(crate) use self::script::{RowSource, ScriptClock, Scripting};
pub(crate) use self::unit::{Eval, Exec, Unit};
use crate::limits::{GROUP_BYTES_MAX, REPLY_BYTES_MAX};
use crate::lua::Aborted;
use crate::reply::Reply;

/// A run that may be committed.
#[derive(Debug, PartialEq)]
pub(crate) struct Run {
    /// The replies of the first units, at least one. The other units have not run.
    pub(crate) replies: Vec<Reply>,
    /// For each reply, what its unit wrote.
    pub(crate) wrote: Vec<Wrote>,
    pub(crate) commit: Commit,
    /// The memory that the replies and the computed values hold.
    pub(crate) bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wrote {
    Nothing,
    /// Changes that a full disk or quota may accept, such as deletes and renewals.
    Changes,
    /// New data in this row, and perhaps in others.
    Data(Bytes),
}

/// The reason why a run must be discarded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Void {
    Needs(Needs),
    /// The run exceeds the limits of a batch or a reply.
    TooLarge,
    /// A script exceeded a limit.
    Aborted {
        /// The position of its unit.
        index: usize,
        why: Aborted,
        /// The rows that were read, if they may have shown it a state that never existed.
        torn: Vec<Bytes>,
    },
}

/// Runs units at the Unix time `now_us`. `scripting` is required if they have scripts.
pub(crate) fn run(
    units: &[Unit],
    rows: &Rows,
    now_us: i64,
    mut scripting: Option<Scripting<'_>>,
) -> Result<Run, Void> {
    let mut buffer = Buffer::new(rows, now_us);
    let (mut replies, mut wrote, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (index, unit) in units.iter().enumerate() {
        let writes = buffer.writes;
        let reply = match run_unit(unit, &mut buffer, &mut scripting) {
            Ok(reply) => reply,
            // A script that was given a guess may run for ever, and is not at fault.
            Err(_) if !buffer.needs.is_empty() && !buffer.is_too_large() => break,
            Err(Stop::Script(why)) if !buffer.is_too_large() => {
                let torn = buffer.torn_rows();
                return Err(Void::Aborted { index, why, torn });
            }
            Err(_) => return Err(Void::TooLarge),
        };
        let weight = reply.weight();
        if weight > REPLY_BYTES_MAX {
            return Err(Void::TooLarge);
        }
        bytes += weight;
        replies.push(reply);
        wrote.push(match buffer.take_row_with_new_data() {
            Some(row) => Wrote::Data(row),
            None if buffer.writes > writes => Wrote::Changes,
            None => Wrote::Nothing,
        });
        let is_slow = scripting
            .as_mut()
            .is_some_and(|scripting| scripting.clock.is_slice_over());
        // The units so far commit now, so that their clients do not wait for all the rest.
        if is_slow || bytes + buffer.work_bytes > GROUP_BYTES_MAX {
            break;
        }
    }
    let commit = buffer.into_commit()?;
    // The arguments have been charged already, and most written values are among them.
    let argument_bytes = units[..replies.len()].iter().map(Unit::bytes).sum();
    Ok(Run {
        bytes: bytes + commit.bytes().saturating_sub(argument_bytes),
        replies,
        wrote,
        commit,
    })
}

/// Runs a point read, whose row is `row` if it names one. Returns `None` if it needs a transaction,
/// for a TTL or an expired row.
pub(crate) fn read(unit: &Unit, row: Option<&Row>, now_us: i64) -> Option<Reply> {
    // A buffer would cost a `GET` as much as the read itself.
    if matches!(unit, Unit::Call(call) if call.spec().name == "get") {
        let is_alive = row.is_none_or(|row| !matches!(row.expiry, Expiry::Soon | Expiry::Passed));
        return is_alive.then(|| row.map(|row| row.value.clone()).into());
    }
    let mut rows = Rows::default();
    if let Some(key) = unit.first_row() {
        rows.insert(key.clone(), row.cloned(), ReadTime::Start);
    }
    let mut buffer = Buffer::new(&rows, now_us);
    let reply = run_unit(unit, &mut buffer, &mut None).ok()?;
    let has_expired = unit.first_row().is_some_and(|row| rows.has_expired(row));
    (buffer.needs.is_empty() && !has_expired).then_some(reply)
}

enum Stop {
    TooLarge,
    Script(Aborted),
}

fn run_unit(
    unit: &Unit,
    buffer: &mut Buffer<'_>,
    scripting: &mut Option<Scripting<'_>>,
) -> Result<Reply, Stop> {
    let reply = match unit {
        Unit::Ready(reply) => reply.clone(),
        Unit::Call(call) => call.run(buffer),
        Unit::Eval(eval) => {
            let scripting = scripting.as_mut().ok_or(Stop::Script(Aborted::ByHost))?;
            scripting.run(eval, buffer).map_err(Stop::Script)?
        }
        Unit::Exec(exec) if !is_unchanged(&exec.watched, buffer) => Reply::NullArray,
        Unit::Exec(exec) => {
            let (mut replies, mut bytes) = (Vec::with_capacity(exec.units.len()), 0);
            for unit in &exec.units {
                let reply = run_unit(unit, buffer, scripting)?;
                bytes += reply.weight();
                if bytes > REPLY_BYTES_MAX {
                    return Err(Stop::TooLarge);
                }
                replies.push(reply);
            }
            Reply::Array(replies)
        }
    };
    if buffer.is_too_large() {
        Err(Stop::TooLarge)
    } else {
        Ok(reply)
    }
}

fn is_unchanged(watched: &[(Bytes, Option<Seq>)], buffer: &mut Buffer<'_>) -> bool {
    let mut watched = watched.iter();
    watched.all(|(key, version)| match *version {
        // An earlier unit of this group has changed the key. Both share one batch, so no condition
        // would notice that.
        _ if buffer.is_written(key) => false,
        Some(stamp) if is_stamp(stamp) => buffer.expect_stamp(key, stamp),
        version => buffer.version(key) == version,
    })
}
