//! TTL expiry: the head finds expired keys in the engine's index, and removes them with a record.
//!
//! Until that record is committed the key exists for every reader, so reads need no clock and
//! members never disagree. Deadlines are in log time, which stops while the chain cannot commit.

mod schedule;
mod search;

use std::collections::VecDeque;

use bytes::Bytes;
use catena_proto::ids::{Epoch, LogTime, Seq};
use catena_proto::limits;
use catena_proto::op::Outcome;
use catena_proto::record::{Effect, Effects, NewValue, Record, SessionChange};
use catena_proto::time::Mono;

pub(crate) use self::schedule::Schedule;
pub use self::search::{
    ExpiryPosition, ExpiryRequest, ExpiryResponse, ExpirySearch, ExpirySearchResult,
};
use super::write::head::Batch;
use super::{Mutant, Outputs, Refusal, Replica};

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

    fn bytes_after(&self, seq: Seq) -> usize {
        let records = self.records.iter().rev().take_while(|(at, _)| *at > seq);
        records.map(|(_, bytes)| bytes).sum()
    }
}

impl Replica {
    /// Runs at the head once per lease round. Searches for expired keys regardless of backpressure,
    /// and keeps log time advancing while keys have a TTL.
    pub(super) fn poll_expiry(&mut self, now: Mono, out: &mut Outputs) {
        self.renew_expiry(now);
        self.expiry.is_paused = false;
        let has_waiting_keys = self.expiry.schedule.has_waiting_keys();
        self.search_expiry_index(now, out);
        let idle_ms = self.clock.at(now).since(self.clock.newest()).as_millis();
        if has_waiting_keys && idle_ms >= u128::from(limits::LOG_TIME_TICK_MS) {
            self.log_expirations(now, Effects::new(), out);
        }
    }

    /// Resets the expiry state if the epoch has changed.
    pub(super) fn renew_expiry(&mut self, now: Mono) {
        if self.expiry.epoch != self.epoch() {
            self.expiry = Expiry {
                epoch: self.epoch(),
                schedule: Schedule::new(self.log.last(), self.clock.at(now)),
                ..Expiry::default()
            };
        }
    }

    /// Runs after every step, and works off a backlog as fast as the chain commits and applies.
    pub(super) fn continue_expiry(&mut self, now: Mono, out: &mut Outputs) {
        let expiry = &self.expiry;
        if expiry.schedule.can_continue()
            && !expiry.is_paused
            && expiry.epoch == self.epoch()
            && expiry.bytes_after(self.commit()) < UNCOMMITTED_BYTES_MAX
            && expiry.bytes_after(self.state.applied())
                < UNAPPLIED_BYTES_MAX.min(self.memory.pending / 4)
            && self.write_refusal().is_none()
        {
            self.search_expiry_index(now, out);
        }
    }

    fn search_expiry_index(&mut self, now: Mono, out: &mut Outputs) {
        if self.ancestry.is_forking() {
            // The index is still the parent's.
            return;
        }
        let (expiry, applied) = (&mut self.expiry, self.state.applied());
        while expiry
            .records
            .pop_front_if(|(seq, _)| *seq <= applied)
            .is_some()
        {}
        let until = self.clock.at(now);
        if let Some(search) = expiry.schedule.start(until, applied) {
            out.due_reads.push(ExpiryRequest {
                epoch: expiry.epoch,
                until,
                span: search.span,
                newest_first: search.newest_first,
                keys_max: search.keys_max,
            });
        }
    }

    /// Handles the result of an expiry search: logs one record that removes the keys found, except
    /// those whose deadline has changed since.
    pub(super) fn on_due(&mut self, now: Mono, due: ExpiryResponse, out: &mut Outputs) {
        if due.epoch != self.expiry.epoch || due.epoch != self.epoch() {
            return;
        }
        // The overlay must have every record that the search did not see.
        let can_remove = self.overlay_covers(due.as_of) && self.write_refusal().is_none();
        if due.failed || !(can_remove || due.keys.is_empty()) {
            self.expiry.is_paused = true;
            return self.expiry.schedule.abandon();
        }
        self.expiry
            .schedule
            .finish(due.rest.map(|rest| *rest), due.next);
        let mut effects = Effects::new();
        for (key, _, expires) in due.keys {
            if self.is_due(&key, expires)
                && !self.queue_expiry(now, (&key, expires), due.as_of, out)
            {
                effects.push(expiration(key, expires));
            }
        }
        if !effects.is_empty() {
            let bytes: usize = effects
                .iter()
                .map(|e| e.key.len() + KEY_OVERHEAD_BYTES)
                .sum();
            self.log_expirations(now, effects, out);
            let record = (self.log.last(), bytes.max(RECORD_BYTES_MIN));
            self.expiry.records.push_back(record);
        }
    }

    /// Returns true if a key that a search has found still has that deadline. An increment or
    /// append since the search keeps it.
    fn is_due(&self, key: &Bytes, expires: LogTime) -> bool {
        let any_deadline = self.has_mutant(Mutant::ExpireIgnoresVersion);
        let written = self.overlay.newest(key);
        written.is_none_or(|e| !e.value.is_gone() && (e.expires == Some(expires) || any_deadline))
            && self.accepts_key(key)
    }

    /// Removes a key that a search at `as_of` has found, and that has been locked since.
    pub(super) fn expire_unlocked(
        &mut self,
        batch: &mut Batch,
        key: &Bytes,
        expires: LogTime,
        as_of: Seq,
    ) -> Result<(), Refusal> {
        if !self.overlay_covers(as_of) {
            return Err(Refusal::ReadAgain);
        }
        if self.is_due(key, expires) {
            self.add_expirations(batch, Effects::from_buf([expiration(key.clone(), expires)]));
        }
        Ok(())
    }

    /// Makes the next search start at a deadline whose key could not be removed.
    pub(super) fn search_expiry_again(&mut self, expires: LogTime) {
        self.expiry.note(self.log.last(), expires, expires);
    }

    /// Logs one record with all expirations. A record without any only advances log time.
    fn log_expirations(&mut self, now: Mono, effects: Effects, out: &mut Outputs) {
        let at = self.clock.tick(now);
        let mut batch = self.batch(at);
        self.add_expirations(&mut batch, effects);
        self.finish(batch, out);
    }

    fn add_expirations(&mut self, batch: &mut Batch, effects: Effects) {
        let outcome = Outcome::Deleted {
            version: batch.next,
            existed: !effects.is_empty(),
        };
        let record = Record {
            at: batch.at,
            request: None,
            outcome,
            effects,
            session: SessionChange::None,
        };
        self.add(batch, record);
    }
}

const fn expiration(key: Bytes, expires: LogTime) -> Effect {
    Effect {
        key,
        value: NewValue::Gone,
        expires: Some(expires),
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
