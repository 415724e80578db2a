//! Writes of a pipe that wait for a disk read.
//!
//! A later write of the same key waits behind them, so a cache miss does not reorder one
//! connection's writes of a key. Writes of other keys pass.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::ShardId;
use catena_proto::limits;
use catena_proto::op::Command;
use catena_shares::load::Stage;

use super::misses::Preread;
use super::{Connection, RETRY_AFTER};
use crate::replica::{PrereadRows, Submission};
use crate::runtime::read::preread::preread_from_memory;
use crate::runtime::server::load::keys_of;

/// Maximum memory of one connection's held writes, including the rows that were read for them, in
/// bytes.
const HELD_BYTES_MAX: usize = 2 * limits::BATCH_BYTES_MAX;

struct HeldWrite {
    shard: ShardId,
    write: Submission,
    is_reading: bool,
}

/// Held writes in order of arrival.
#[derive(Default)]
pub(super) struct HeldWrites {
    writes: BTreeMap<u64, HeldWrite>,
    arrivals: u64,
    /// The keys of `writes`.
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

impl HeldWrites {
    /// Returns true if `command` shares a key with a held write.
    pub(super) fn blocks(&self, command: &Command) -> bool {
        !self.keys.is_empty() && keys_of(command).any(|key| self.keys.contains(key))
    }

    fn insert(&mut self, number: u64, held: HeldWrite) {
        self.keys
            .extend(keys_of(&held.write.request.command).cloned());
        self.bytes += held.write.bytes();
        self.writes.insert(number, held);
    }

    /// Removes and returns the writes that are no longer blocked, in order.
    fn take_ready(&mut self) -> Vec<(ShardId, Submission)> {
        self.keys.clear();
        self.bytes = 0;
        let mut ready = Vec::new();
        for (number, held) in std::mem::take(&mut self.writes) {
            if held.is_reading || self.blocks(&held.write.request.command) {
                self.insert(number, held);
            } else {
                ready.push((held.shard, held.write));
            }
        }
        ready
    }
}

impl Connection {
    /// Holds a write until the earlier writes of its keys are submitted and, if `is_reading`, until
    /// its rows have been read from disk.
    pub(super) fn hold(&mut self, shard: ShardId, write: Submission, is_reading: bool) {
        if self.held.bytes >= HELD_BYTES_MAX {
            return self.refuse_write(&write, self.held_limit_exceeded());
        }
        self.enter(Stage::Disk, &write);
        self.held.arrivals += 1;
        let number = self.held.arrivals;
        if is_reading {
            self.misses.prereads.push_back(Preread {
                number,
                shard,
                command: write.request.command.clone(),
                deadline: write.request.deadline,
            });
        }
        self.held.insert(
            number,
            HeldWrite {
                shard,
                write,
                is_reading,
            },
        );
    }

    /// Takes the result of a held write's read. [`Self::release_writes`] must follow.
    pub(super) fn on_preread(&mut self, number: u64, prior: Result<Option<PrereadRows>, Refusal>) {
        let Some(mut held) = self.held.writes.remove(&number) else {
            return;
        };
        let bytes = prior
            .iter()
            .flatten()
            .map(PrereadRows::bytes)
            .sum::<usize>();
        let fits = bytes == 0 || self.held.bytes < HELD_BYTES_MAX;
        match prior {
            Ok(prior) if fits => {
                (held.write.request.prior, held.is_reading) = (prior, false);
                self.held.bytes += bytes;
                self.held.writes.insert(number, held);
            }
            Ok(_) => self.refuse_write(&held.write, self.held_limit_exceeded()),
            Err(refusal) => self.refuse_write(&held.write, refusal),
        }
    }

    /// Submits the held writes that are no longer blocked to the driver.
    pub(super) fn release_writes(&mut self) {
        let mut ready = self.held.take_ready();
        for (shard, write) in &mut ready {
            self.enter(Stage::Commit, write);
            // Refresh the rows. The head would send back a write with outdated ones, and later
            // writes of the key would overtake it.
            if let Ok(prior) =
                preread_from_memory(&self.ctx.reads, *shard, &write.request.command, true)
            {
                write.request.prior = prior;
            }
        }
        self.submit(ready);
    }

    fn enter(&mut self, stage: Stage, write: &Submission) {
        let call = self.pending.call(write.request.reply_to.request);
        self.traces.enter(stage, call.into_iter());
    }

    fn held_limit_exceeded(&self) -> Refusal {
        self.ctx.metrics.record_refusal(Reason::Overloaded.as_str());
        let why = "too many writes of this connection are waiting for the disk; retry later";
        Refusal::new(Reason::Overloaded, why).retry_after(RETRY_AFTER)
    }
}
