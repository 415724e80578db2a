//! The cost of a command under the rate limits of its user.

use catena_proto::batch::{Batch, ChangeOp};
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::turn::GrantRequest;

/// The largest row of a lock, with room to spare. A larger value is never exempt.
const LOCK_ROW_BYTES_MAX: usize = 8 << 10;

/// Returns the bytes of a command's keys and values.
pub(super) fn bytes_of(command: &Command) -> usize {
    match command {
        Command::Write { key, op } => match op {
            WriteOp::Put { value } | WriteOp::Cas { value, .. } => key.len() + value.len(),
            WriteOp::Append { suffix } => key.len() + suffix.len(),
            WriteOp::Delete | WriteOp::Incr { .. } => key.len(),
        },
        Command::Batch(batch) => batch.bytes(),
        Command::Transaction(whole) => whole.bytes(),
        Command::LoadRows(rows) => rows.iter().map(|row| row.bytes()).sum(),
        Command::MirrorRows(mirror) => mirror.rows.iter().map(|row| row.bytes()).sum(),
        Command::Turn(GrantRequest::Stamp { key, .. }) => key.len(),
        Command::Turn(_)
        | Command::RaiseVersions(_)
        | Command::OpenSession
        | Command::CloseSession(_) => 0,
    }
}

/// Returns true if the holder of a lock may depend on a command.
pub(super) fn serves_lock(command: &Command) -> bool {
    match command {
        Command::Batch(batch) => keeps_lock(batch),
        Command::Transaction(whole) => whole.ranges.is_empty() && keeps_lock(&whole.batch),
        // A renewal may need a new session.
        Command::OpenSession | Command::CloseSession(_) => true,
        _ => false,
    }
}

/// Returns true if a batch only renews or releases a lock: it compares one small row, and deletes it
/// or puts it again with a TTL.
fn keeps_lock(batch: &Batch) -> bool {
    let ([condition], [change], []) = (
        &batch.conditions[..],
        &batch.changes[..],
        &batch.otherwise[..],
    ) else {
        return false;
    };
    let Expect::Value(row) = &condition.expect else {
        return false;
    };
    let keeps_row = match &change.op {
        ChangeOp::Put { value, ttl } => value == row && ttl.is_some(),
        op => *op == ChangeOp::Delete,
    };
    keeps_row
        && row.len() <= LOCK_ROW_BYTES_MAX
        && batch.reads.len() <= 1
        && batch.keys().all(|key| *key == change.key)
}
