//! Turns on contended keys (rules Q2 to Q4).
//!
//! A client that reads and then writes on a condition loses to every faster writer, and the head
//! cannot see it between the two. With a turn, the head holds its keys for that time. A turn is
//! only in this head's memory, and the batch keeps its conditions, so no result depends on it.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq, ShardId};
use catena_proto::transaction::{LockSet, Transaction};
use catena_proto::turn::{RENEWED_HOLD_MAX, ROW_BYTES_MAX, Token, TurnRequest};

use catena_proto::op::{Expect, Found};
use catena_proto::range::KeyRange;
use catena_proto::rng::mix;
use catena_proto::time::Mono;

use super::{Blocker, Held, Holder, Queue, Rank, Waiter, Work};
use crate::replica::Writer;
use crate::replica::mutant::ActiveMutant;
use crate::replica::transaction::participant::PREPARE_WAIT;
use crate::replica::transaction::tenure::Tenure;
use crate::replica::transaction::{OPERATION_BYTES, TICK};
use crate::replica::write::batch::read;
use crate::replica::{Mutant, Outputs, PrereadRows, Refusal, Reply, Submission};

/// Maximum granted turns of a shard. They leave room in its queue for the requests that wait.
const TURNS_MAX: usize = 4096;
/// Age at which a turn is stuck. An older prepare must see that before its own wait ends (Q8).
const TURN_STUCK_AFTER: Duration = PREPARE_WAIT.saturating_sub(TICK);
/// A version that no row has.
const NO_VERSION: Seq = Seq::new(u64::MAX);

pub(in crate::replica::transaction) const fn holder_of(submission: &Submission) -> Holder {
    (submission.request.reply_to.connection, submission.caller)
}

fn memory_of_locks(locks: &LockSet) -> usize {
    let bounds = locks
        .ranges
        .iter()
        .flat_map(|range| range.end.iter().chain([&range.start]));
    let keys = locks.keys.iter().map(|(key, _)| key).chain(bounds);
    keys.map(|key| key.len() + OPERATION_BYTES).sum()
}

impl Queue {
    /// Returns true if one more turn may hold `locks`.
    pub(in crate::replica::transaction) fn has_room_for_turn(
        &self,
        locks: &LockSet,
        bytes_max: usize,
    ) -> bool {
        self.turn_count() < TURNS_MAX && self.has_room_for(locks, bytes_max, 2)
    }

    /// Q2: begins the turn with the number `no`, and returns its ID. Its request began at `since`.
    pub(super) fn begin_turn(
        &mut self,
        now: Mono,
        no: u64,
        turn: &TurnRequest,
        (holder, since): (Holder, Mono),
        mutant: ActiveMutant,
    ) -> u64 {
        // Another user cannot guess the time, and so cannot end the turn.
        let id = mix(mix(no) ^ now.as_nanos());
        // Q5: the turn of a user who may only read holds nothing, and lets no batch go first.
        if turn.locks.keys.is_empty() && turn.locks.ranges.is_empty() {
            return id;
        }
        let held = Work::Held(Held {
            id,
            holder,
            granted_at: now,
        });
        let until = if mutant.is(Mutant::TurnNeverEnds) {
            Mono::from_nanos(u64::MAX)
        } else {
            now.plus(turn.hold)
        };
        let bytes = memory_of_locks(&turn.locks);
        let waiter = Waiter::new(held, turn.locks.clone(), since, until, bytes);
        // From now on it blocks older requests too, until it is stuck.
        self.insert(Rank::first(no), waiter);
        id
    }

    /// Q2: extends a turn whose holder still runs.
    ///
    /// The request's locks are those that its user may write now. They must equal the turn's, so
    /// that a user who has lost a right cannot keep the key (Q5).
    pub(in crate::replica::transaction) fn renew_turn(
        &mut self,
        now: Mono,
        tenure: Tenure,
        token: Token,
        request: &TurnRequest,
    ) -> Result<(), Refusal> {
        let Some((held, until)) = self.held_mut(token.id, &request.locks) else {
            return Err(Refusal::TurnHasEnded {
                shard: tenure.shard,
            });
        };
        *until = now.plus(request.hold);
        if !tenure.mutant.is(Mutant::TurnRenewedForever) {
            *until = Mono::min(*until, held.granted_at.plus(RENEWED_HOLD_MAX));
        }
        Ok(())
    }

    /// Ends the turns of a batch that has arrived. If it still had one, returns the time at which
    /// the request for that began.
    pub(in crate::replica::transaction) fn end_turns(
        &mut self,
        transaction: &Transaction,
    ) -> Option<Mono> {
        let turns = transaction.turns().iter();
        let ended = turns.filter_map(|turn| self.cancel(self.turn(turn.token.id)?));
        ended.map(|turn| turn.since).min()
    }

    /// Q6: marks each turn older than [`TURN_STUCK_AFTER`] as stuck. Other requests then pass
    /// its waiters, and older ones pass the turn itself (Q8).
    pub(in crate::replica::transaction) fn mark_stuck_turns(&mut self, now: Mono) {
        let is_long = |waiter: &Waiter| match waiter.work {
            Work::Held(held) => now.since(held.granted_at) >= TURN_STUCK_AFTER,
            _ => false,
        };
        for rank in self.find(is_long) {
            if let Some(locks) = self.get(rank).map(|waiter| waiter.locks.clone()) {
                self.mark_stuck(Blocker::Waiter(rank), &locks);
            }
        }
        self.wake_parked_turns();
    }

    /// Q2: refuses a holder's other requests for turns on `locks`, after its turn has run out. If
    /// its process has stopped, each of them would run out too. If not, it asks again.
    pub(super) fn refuse_turns_of(
        &mut self,
        holder: Holder,
        locks: &LockSet,
        shard: ShardId,
        out: &mut Outputs,
    ) {
        let is_its_own = |rank: &Rank| {
            let work = self.get(*rank).map(|waiter| &waiter.work);
            matches!(work, Some(Work::Turn(request)) if holder_of(request) == holder)
        };
        let waiting = self
            .claims
            .conflicts(locks)
            .chain(self.parked.conflicts(locks));
        for rank in Vec::from_iter(waiting.filter(is_its_own)) {
            if let Some(Work::Turn(turn)) = self.cancel(rank).map(|waiter| waiter.work) {
                let refusal = Refusal::TurnRanOut { shard };
                out.replies
                    .push(Reply::refused(turn.request.reply_to, refusal));
            }
        }
    }
}

impl Writer<'_> {
    /// Checks that all keys of a turn are in this shard.
    pub(in crate::replica::transaction) fn check_span(
        &self,
        turn: &TurnRequest,
    ) -> Result<(), Refusal> {
        let shard = self.shard;
        match self
            .config
            .chain()
            .and_then(|chain| chain.range.overlap(&turn.span))
        {
            Some(own) if own == turn.span => Ok(()),
            _ if self.accepts_key(&turn.span.start) => Err(Refusal::TurnSpansShards { shard }),
            _ => Err(Refusal::OutOfRange { shard }),
        }
    }

    /// Returns the rows of `keys` at the end of the log, or none if they are too large.
    pub(in crate::replica::transaction) fn rows_to_deliver(
        &self,
        keys: &[Bytes],
        at: LogTime,
        preread: Option<&PrereadRows>,
    ) -> Result<Found, Refusal> {
        let mut bytes = 0;
        for key in keys {
            bytes += self.current(key, preread)?.map_or(0, |row| row.bytes());
        }
        if bytes > ROW_BYTES_MAX {
            return Ok(None);
        }
        read(keys, at, |key| self.current(key, preread))
    }

    /// Q4: makes the conditions fail whose version may be that of a row which a failover has lost.
    ///
    /// An earlier head may have delivered a row that it had logged at position 7, and that never
    /// committed. This head can have logged another value at 7, which would pass for it.
    pub(in crate::replica::transaction) fn fail_conditions_on_lost_rows(
        &self,
        transaction: &mut Transaction,
    ) {
        let turns = transaction
            .queueing
            .iter()
            .flat_map(|queueing| &queueing.turns);
        let is_lost =
            |tenure| tenure != self.tenure.id() && !self.mutant.is(Mutant::TurnTrustsLostRows);
        let lost = Vec::from_iter(turns.filter(|turn| is_lost(turn.token.tenure)));
        // One comparison for each condition: the lowest commit point stands for all turns.
        let own = lost.iter().filter(|turn| self.overlaps(&turn.span));
        let Some(committed) = own.map(|turn| turn.token.committed).min() else {
            return;
        };
        for condition in &mut transaction.batch.conditions {
            if matches!(condition.expect, Expect::Version(version) if version > committed) {
                // Q4: the batch fails like any other conflict, which its client already handles.
                // Versions up to the grant's commit point mean the same at every head.
                condition.expect = Expect::Version(NO_VERSION);
            }
        }
    }

    fn overlaps(&self, span: &KeyRange) -> bool {
        self.config
            .chain()
            .is_some_and(|chain| chain.range.overlap(span).is_some())
    }
}
