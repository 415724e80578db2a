//! The rows that decide a write, read before the write reaches the driver.

use std::sync::Arc;

use catena_proto::errors::Refusal;
use catena_proto::ids::ShardId;
use catena_proto::op::Command;
use catena_proto::time::Mono;

use super::ReadPath;
use super::point::Source;
use crate::replica::{self, KeyState, PrereadRows};
use crate::runtime::storage::read_pool::Lane;

/// The reason why the rows of a write were not read.
pub(crate) enum Unread {
    /// A row is not in memory: [`prior_from_disk`] reads it.
    Miss,
    Refused(Refusal),
}

impl From<replica::Refusal> for Unread {
    fn from(refusal: replica::Refusal) -> Self {
        Self::Refused(refusal.into())
    }
}

/// Reads the rows that decide a command from the engine's memory.
///
/// A single key in the overlay needs no row: the head looks there first. If it has
/// left the overlay by then, the head asks again, and `surely` reads the row in any case.
pub(crate) fn prior_from_memory(
    reads: &ReadPath,
    shard: ShardId,
    command: &Command,
    surely: bool,
) -> Result<Option<PrereadRows>, Unread> {
    read(reads, shard, command, surely, Source::Memory)
}

/// Reads the rows that decide a command. Blocks.
pub(crate) fn prior_from_disk(
    reads: &ReadPath,
    shard: ShardId,
    command: &Command,
) -> Result<Option<PrereadRows>, Refusal> {
    match read(reads, shard, command, true, Source::Disk) {
        Ok(prior) => Ok(prior),
        Err(Unread::Refused(refusal)) => Err(refusal),
        // The disk has every row. Without them the head would ask for the read again.
        Err(Unread::Miss) => Ok(None),
    }
}

/// Reads the rows that decide a command from memory, or else in the read pool.
pub(crate) async fn prior(
    reads: &Arc<ReadPath>,
    shard: ShardId,
    command: &Command,
    surely: bool,
    deadline: Mono,
) -> Result<Option<PrereadRows>, Refusal> {
    match prior_from_memory(reads, shard, command, surely) {
        Ok(prior) => Ok(prior),
        Err(Unread::Refused(refusal)) => Err(refusal),
        Err(Unread::Miss) => {
            let command = command.clone();
            let read = move |reads: &ReadPath| prior_from_disk(reads, shard, &command);
            reads.in_pool(Lane::Point, deadline, read).await
        }
    }
}

fn read(
    reads: &ReadPath,
    shard: ShardId,
    command: &Command,
    surely: bool,
    source: Source,
) -> Result<Option<PrereadRows>, Unread> {
    if !command.needs_prior() {
        return Ok(None);
    }
    let Some(held) = reads.topology.shard(shard) else {
        return Ok(None);
    };
    // The position first, the rows second: they are at least as new as the position says.
    let (as_of, full_value_max) = {
        let replica = held.replica.read();
        if let Command::Write { key, .. } = command
            && !surely
            && !matches!(replica.key_state(key), KeyState::InEngine)
        {
            return Ok(None);
        }
        (replica.applied(), replica.full_value_max())
    };
    PrereadRows::read(command, as_of, full_value_max, |key| {
        let row = reads.stored(key, source).map_err(Unread::Refused)?;
        Ok(row
            .ok_or(Unread::Miss)?
            .map(|row| row.with_key(key.clone())))
    })
}
