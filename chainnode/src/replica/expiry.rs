//! TTL expiry: the head finds expired keys in the engine's index, and removes them with a record.
//!
//! Until that record is committed the key exists for every reader, so reads need no clock and
//! members never disagree. Deadlines are in log time, which stops while the chain cannot commit.
//!
//! This module decides when and where to search. `write::maintenance` logs the records.

mod schedule;
mod search;

use std::collections::VecDeque;

use catena_proto::ids::{Epoch, LogTime, Seq};
use catena_proto::record::Effect;

pub(crate) use self::schedule::Schedule;
pub use self::search::{
    ExpiryPosition, ExpiryRequest, ExpiryResponse, ExpirySearch, ExpirySearchResult,
};

/// Bytes of uncommitted expiry records at which the head pauses work on a backlog of expired keys.
/// This is about three full records, so client writes queue behind little.
const UNCOMMITTED_BYTES_MAX: usize = 256 << 10;
/// Bytes of unapplied expiry records at which the head pauses work on a backlog: one batch of the
/// apply thread.
const UNAPPLIED_BYTES_MAX: usize = 4 << 20;
/// Bytes counted for an expired key beyond its length, for its memory in the log and the overlay.
const KEY_OVERHEAD_BYTES: usize = 64;
/// Minimum size counted for an expiry record, in bytes, so that the byte limits also bound the
/// number of records.
const RECORD_BYTES_MIN: usize = 16 << 10;

/// A head's expiry state.
#[derive(Clone, Debug, Default)]
pub(super) struct Expiry {
    /// The head's epoch. A new epoch starts with a new state.
    epoch: Epoch,
    schedule: Schedule,
    /// Expiry records that may not be applied yet, with their weights in bytes.
    records: VecDeque<(Seq, usize)>,
    /// True if the last search failed or its result was unusable. The next one then waits for the
    /// round timer.
    is_paused: bool,
}

impl Expiry {
    /// Notes that record `seq`, made at `now`, writes a row with a deadline.
    pub(super) fn note(&mut self, seq: Seq, now: LogTime, expires: LogTime) {
        self.schedule.note(seq, now, expires);
    }

    /// Starts a new schedule for a log that ends at `last`, if the epoch has changed.
    pub(super) fn renew(&mut self, epoch: Epoch, last: Seq, now: LogTime) {
        if self.epoch != epoch {
            *self = Self {
                epoch,
                schedule: Schedule::new(last, now),
                ..Self::default()
            };
        }
    }

    pub(super) const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Allows the next search after one has failed.
    pub(super) const fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Returns true if any key is known to have a pending deadline.
    pub(super) const fn has_waiting_keys(&self) -> bool {
        self.schedule.has_waiting_keys()
    }

    /// Returns true if a backlog exists, and the chain keeps up with its records.
    #[inline]
    pub(super) fn can_continue(&self, commit: Seq, applied: Seq, pending_bytes_max: usize) -> bool {
        // Backpressure: client writes share the log and the engine with these records, and are
        // refused once too many bytes are pending.
        self.schedule.can_continue()
            && !self.is_paused
            && self.bytes_after(commit) < UNCOMMITTED_BYTES_MAX
            && self.bytes_after(applied) < UNAPPLIED_BYTES_MAX.min(pending_bytes_max / 4)
    }

    /// Returns the next search, if one is needed and none is in flight.
    pub(super) fn next_search(&mut self, now: LogTime, applied: Seq) -> Option<ExpiryRequest> {
        while self
            .records
            .pop_front_if(|(seq, _)| *seq <= applied)
            .is_some()
        {}
        let search = self.schedule.start(now, applied)?;
        Some(ExpiryRequest {
            epoch: self.epoch,
            until: now,
            span: search.span,
            newest_first: search.newest_first,
            keys_max: search.keys_max,
        })
    }

    /// Ends the search in flight. Returns false if its keys cannot be used, and will be searched
    /// again.
    pub(super) fn finish_search(&mut self, found: &mut ExpiryResponse, can_remove: bool) -> bool {
        if found.failed || !(can_remove || found.keys.is_empty()) {
            // The same search would most likely fail again, so it waits for the round timer.
            self.is_paused = true;
            self.schedule.abandon();
            return false;
        }
        let rest = found.rest.take().map(|rest| *rest);
        self.schedule.finish(rest, found.next);
        true
    }

    /// Counts the expiry record at `seq` toward the backpressure.
    pub(super) fn on_record(&mut self, seq: Seq, effects: &[Effect]) {
        let sizes = effects
            .iter()
            .map(|effect| effect.key.len() + KEY_OVERHEAD_BYTES);
        self.records
            .push_back((seq, sizes.sum::<usize>().max(RECORD_BYTES_MIN)));
    }

    fn bytes_after(&self, seq: Seq) -> usize {
        let records = self.records.iter().rev().take_while(|(at, _)| *at > seq);
        records.map(|(_, bytes)| bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use crate::sim::{World, execute};

    const KEYS: usize = 200;

    fn play(world: &mut World, line: &str) {
        execute(world, line).expect("a valid command");
    }

    /// Returns the number of records that node 1 has logged, and of keys in its state.
    fn logged_and_stored(world: &World) -> (u64, usize) {
        let node = &world.nodes[&1];
        let replica = node.replica.as_ref().expect("the node runs");
        (replica.last().get(), node.disk.state.rows.len())
    }

    #[test]
    fn a_backlog_is_worked_off_between_rounds_as_fast_as_the_chain_commits() {
        let mut world = World::default();
        play(&mut world, "nodes 1,2");
        play(&mut world, "chain 1,2");
        let puts: Vec<String> = (0..KEYS).map(|no| format!("live k{no} v 50")).collect();
        play(&mut world, &format!("at 1 batch {}", puts.join(" + ")));
        play(&mut world, "stabilize");
        assert_eq!(logged_and_stored(&world), (1, KEYS));

        // One round, and no commit: the head stops at its bound.
        play(&mut world, "tick 200");
        let bound = super::UNCOMMITTED_BYTES_MAX / super::RECORD_BYTES_MIN;
        assert_eq!(logged_and_stored(&world), (1 + bound as u64, KEYS));
        // No time passes, so no further round helps.
        play(&mut world, "stabilize");
        assert_eq!(logged_and_stored(&world).1, 0);
        assert_eq!(world.oracle.violation(), None);
    }
}
