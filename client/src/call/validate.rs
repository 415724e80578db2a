//! Checks of a request against the limits, before it is sent.

use bytes::Bytes;
use catena_proto::batch::{Batch, BatchError};
use catena_proto::config::KeyRange;
use catena_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::transaction::{RANGES_MAX, Transaction};

use crate::limits::REQUEST_OVERHEAD_BYTES_MAX;
use crate::{Cause, Error};

/// Validates a command. Returns its routing key and an upper bound on its encoded size.
pub(super) fn check_command(command: &Command) -> Result<(&Bytes, usize), Error> {
    let invalid = |why: BatchError| Error::Failed(Cause::Invalid(why.to_string()));
    match command {
        Command::Write { key, op } => {
            check_key(key)?;
            Ok((
                key,
                key.len() + check_write(op)? + REQUEST_OVERHEAD_BYTES_MAX,
            ))
        }
        Command::Batch(batch) => {
            batch.check().map_err(invalid)?;
            check_keys_and_values(batch)?;
            // The node checks that all keys are in one shard, because only it knows the range for
            // certain.
            let first = batch
                .first_key()
                .ok_or_else(|| invalid(BatchError::Empty))?;
            Ok((
                first,
                batch.bytes() + (1 + batch.count()) * REQUEST_OVERHEAD_BYTES_MAX,
            ))
        }
        Command::Transaction(transaction) => {
            let Transaction { batch, ranges, .. } = transaction;
            transaction.check().map_err(invalid)?;
            check_keys_and_values(batch)?;
            check_ranges(ranges)?;
            // This borrows the home key, because a copy would enlarge the future of every write.
            let start = ranges.first().map(|range| &range.start);
            let home = batch
                .first_key()
                .or(start)
                .ok_or_else(|| invalid(BatchError::Empty))?;
            debug_assert_eq!(*home, transaction.home_key(), "rule T1");
            let overhead = (1 + transaction.count()) * REQUEST_OVERHEAD_BYTES_MAX;
            Ok((
                home,
                transaction.bytes() + transaction.turn_bytes() + overhead,
            ))
        }
        Command::OpenSession | Command::CloseSession(_) => Err(Error::Failed(Cause::Internal(
            "a session command has no routing key".into(),
        ))),
        Command::RaiseVersions(_) | Command::LoadRows(_) | Command::MirrorRows(_) => Err(
            Error::Failed(Cause::Internal("a restore command is not a write".into())),
        ),
        Command::Turn(_) => Err(Error::Failed(Cause::Internal(
            "a turn is not a write".into(),
        ))),
    }
}

fn check_keys_and_values(batch: &Batch) -> Result<(), Error> {
    batch.keys().try_for_each(check_key)?;
    for value in batch.values() {
        check_value_len(value.len())?;
    }
    Ok(())
}

fn check_ranges(ranges: &[KeyRange]) -> Result<(), Error> {
    let why = if ranges.len() > RANGES_MAX {
        let count = ranges.len();
        format!("the batch has {count} conditions on ranges; at most {RANGES_MAX} are allowed")
    } else if let Some(index) = ranges.iter().position(KeyRange::is_empty) {
        format!("range {index} of the batch is empty; its end must be greater than its start")
    } else {
        return Ok(());
    };
    Err(Error::Failed(Cause::Invalid(why)))
}

pub(super) fn check_key(key: &Bytes) -> Result<(), Error> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Error::Failed(Cause::Invalid(format!(
            "the key has {} bytes; 1 to {KEY_BYTES_MAX} are allowed",
            key.len()
        ))));
    }
    Ok(())
}

/// Validates a write and returns its size in bytes, without the key.
fn check_write(write: &WriteOp) -> Result<usize, Error> {
    let parts = match write {
        WriteOp::Put { value } => [value.len(), 0],
        WriteOp::Delete | WriteOp::Incr { .. } => [0, 0],
        WriteOp::Cas { expect, value } => match expect {
            Expect::Value(old) => [value.len(), old.len()],
            Expect::Version(_) | Expect::Absent | Expect::Present => [value.len(), 0],
        },
        WriteOp::Append { suffix } => [suffix.len(), 0],
    };
    for bytes in parts {
        check_value_len(bytes)?;
    }
    Ok(parts.iter().sum())
}

fn check_value_len(bytes: usize) -> Result<(), Error> {
    if bytes > VALUE_BYTES_MAX {
        return Err(Error::Failed(Cause::Invalid(format!(
            "the value has {bytes} bytes; at most {VALUE_BYTES_MAX} are allowed"
        ))));
    }
    Ok(())
}
