//! Prereads: the rows on which a write's outcome depends are read before the write reaches the
//! driver, which must not block.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use catena_proto::errors::Refusal;
use catena_proto::ids::ShardId;
use catena_proto::limits::BATCH_OPS_MAX;
use catena_proto::op::Command;
use catena_proto::time::Mono;
use catena_proto::transaction::batch_of;
use catena_shares::Party;

use super::ReadPath;
use super::point::{RowError, Source};
use crate::replica::{KeyState, PrereadRows};
use crate::runtime::storage::read_pool::Lane;

/// Reads the rows on which a command's outcome depends, from the engine's memory only.
///
/// A single key that is in the overlay needs no row, because the head checks the overlay first. If
/// the key has left the overlay by then, the head sends the write back, and the caller retries with
/// `force` to read the row regardless.
pub(crate) fn preread_from_memory(
    reads: &ReadPath,
    shard: ShardId,
    command: &Command,
    force: bool,
) -> Result<Option<PrereadRows>, RowError> {
    read(reads, shard, command, force, Source::Memory)
}

/// Reads the rows on which a command's outcome depends. May wait for the disk.
pub(crate) fn preread_from_disk(
    reads: &ReadPath,
    shard: ShardId,
    command: &Command,
) -> Result<Option<PrereadRows>, Refusal> {
    match read(reads, shard, command, true, Source::Disk) {
        Ok(preread) => Ok(preread),
        Err(RowError::Refused(refusal)) => Err(refusal),
        // A disk read never misses. If it did, the head would send the write back for another read.
        Err(RowError::Miss) => Ok(None),
    }
}

/// Reads the rows on which a command's outcome depends: from memory if possible, otherwise in the
/// read pool.
pub(crate) async fn preread(
    reads: &Arc<ReadPath>,
    party: Party,
    shard: ShardId,
    command: &Command,
    force: bool,
    deadline: Mono,
) -> Result<Option<PrereadRows>, Refusal> {
    let from_memory = match batch_of(command) {
        // Even from memory, so many rows would take too long for an async worker.
        Some(batch) if batch.count() > BATCH_OPS_MAX => Err(RowError::Miss),
        _ => preread_from_memory(reads, shard, command, force),
    };
    match from_memory {
        Ok(preread) => Ok(preread),
        Err(RowError::Refused(refusal)) => Err(refusal),
        Err(RowError::Miss) => {
            let rows = batch_of(command).map_or(1, catena_proto::batch::Batch::count);
            let command = command.clone();
            let read = move |reads: &ReadPath| preread_from_disk(reads, shard, &command);
            Box::pin(reads.in_pool(Lane::Point, (party, rows), deadline, read)).await
        }
    }
}

fn read(
    reads: &ReadPath,
    shard: ShardId,
    command: &Command,
    force: bool,
    source: Source,
) -> Result<Option<PrereadRows>, RowError> {
    let may_be_refused = reads.topology.has_low_quota.load(Ordering::Relaxed);
    if !command.needs_prior() && !may_be_refused {
        return Ok(None);
    }
    let Some(handle) = reads.topology.shard(shard) else {
        return Ok(None);
    };
    // Read the position before the rows, so that the rows are at least as new as the position.
    let (as_of, full_value_max, with_replaced) = {
        let replica = handle.replica.read();
        let may_wait = may_be_refused || batch_of(command).is_some();
        let with_replaced = may_wait && replica.needs_replaced_rows(command);
        if let Command::Write { key, .. } = command
            && !force
            && !with_replaced
            && !matches!(replica.key_state(key), KeyState::InEngine)
        {
            return Ok(None);
        }
        // Each shard of a transaction reads its own rows, once it has the locks.
        if replica.spans_shards(command) {
            return Ok(None);
        }
        (replica.applied(), replica.full_value_max(), with_replaced)
    };
    PrereadRows::read_with(command, as_of, full_value_max, with_replaced, |key| {
        let row = reads.engine_row(key, source)?;
        Ok(row.map(|row| row.with_key(key.clone())))
    })
}
