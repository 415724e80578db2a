//! Turns on contended keys (rules Q2 to Q4).
//!
//! A client that reads and then writes on a condition loses to every faster writer, and the head
//! cannot see it between the two. With a turn, the head holds its keys for that time. A turn is
//! only in this head's memory, and the batch keeps its conditions, so no result depends on it.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::internal::transaction::{LockSet, Transaction};
use catena_proto::internal::turn::{RENEWED_HOLD_MAX, ROW_BYTES_MAX, Token, TurnRequest};
use catena_proto::level::Level;
use catena_proto::op::{Command, Expect, Found, Outcome};
use catena_proto::range::KeyRange;
use catena_proto::rng::mix;
use catena_proto::time::Mono;

use super::participant::PREPARE_WAIT;
use super::queue::{Blocker, Held, Holder, Rank, Waiter, Work};
use super::{OPERATION_BYTES, TICK};
use crate::replica::write::batch::read;
use crate::replica::write::head::Batch;
use crate::replica::{Mutant, Outputs, PrereadRows, Refusal, Replica, Reply, Submission};

/// Maximum granted turns of a shard. They leave room in its queue for the requests that wait.
const TURNS_MAX: usize = 4096;
/// Age at which a turn is stalled. An older prepare must see that before its own wait ends (Q8).
const TURN_STALLED_AFTER: Duration = PREPARE_WAIT.saturating_sub(TICK);
/// A version that no row has.
const NO_VERSION: Seq = Seq::new(u64::MAX);

const fn holder_of(submission: &Submission) -> Holder {
    (submission.request.reply_to.connection, submission.caller)
}

fn memory_of_locks(locks: &LockSet) -> usize {
    let bounds = (locks.ranges.iter()).flat_map(|range| range.end.iter().chain([&range.start]));
    let keys = locks.keys.iter().map(|(key, _)| key).chain(bounds);
    keys.map(|key| key.len() + OPERATION_BYTES).sum()
}

impl Replica {
    /// Checks that all keys of a turn are in this shard.
    pub(super) fn check_span(&self, turn: &TurnRequest) -> Result<(), Refusal> {
        let shard = self.id.shard;
        match self
            .chain()
            .and_then(|chain| chain.range.overlap(&turn.span))
        {
            Some(own) if own == turn.span => Ok(()),
            _ if self.accepts_key(&turn.span.start) => Err(Refusal::TurnSpansShards { shard }),
            _ => Err(Refusal::OutOfRange { shard }),
        }
    }

    /// Q2: grants a turn that nothing blocks, and delivers its rows. Its request began at `since`.
    pub(super) fn grant_turn(
        &mut self,
        now: Mono,
        batch: &Batch,
        (submission, since): (&Submission, Mono),
        preread: Option<&PrereadRows>,
        out: &mut Outputs,
    ) -> Result<(), Refusal> {
        let Command::Turn(turn) = &submission.request.command else {
            unreachable!("Q2: only a request for a turn waits for one");
        };
        let queue = &self.transactions.head.queue;
        if queue.turn_count() >= TURNS_MAX || !self.has_room_for(&turn.locks, 2) {
            return Err(Refusal::Overloaded {
                shard: self.id.shard,
            });
        }
        let rows = self.rows_to_deliver(turn.delivered(), batch.at, preread)?;
        let no = self.transactions.next_no();
        let token = Token {
            // Another user cannot guess the time, and so cannot end the turn.
            id: mix(mix(no) ^ now.as_nanos()),
            term: self.term(),
            committed: self.commit(),
        };
        let (to, granted) = (submission.request.reply_to, Outcome::Granted(token));
        // Q3: a holder that reads for itself sees only committed rows. And before level 5, its
        // batch may reach a head that does not know Q4.
        if rows.is_some() && !turn.has_ranges && self.level() >= Level::RELEASE_0_5 {
            out.replies.push(Reply::done(to, granted, rows));
        } else {
            self.waiters.push(to, (batch.next.prev(), granted, rows));
        }
        self.transactions.counts.turns += 1;
        // Q5: the turn of a user who may only read holds nothing, and lets no batch go first.
        if turn.locks.keys.is_empty() && turn.locks.ranges.is_empty() {
            return Ok(());
        }
        let held = Work::Held(Held {
            id: token.id,
            holder: holder_of(submission),
            granted_at: now,
        });
        let until = if self.has_mutant(Mutant::TurnNeverEnds) {
            Mono::from_nanos(u64::MAX)
        } else {
            now.plus(turn.hold)
        };
        let waiter = Waiter::new(
            held,
            turn.locks.clone(),
            since,
            until,
            memory_of_locks(&turn.locks),
        );
        // From now on it blocks older requests too, until it stalls.
        self.transactions.head.queue.insert(Rank::first(no), waiter);
        Ok(())
    }

    /// Q2: prolongs a turn whose holder still runs.
    ///
    /// The request's locks are those that its user may write now. They must equal the turn's, so
    /// that a user who has lost a right cannot keep the key (Q5).
    pub(super) fn renew_turn(
        &mut self,
        now: Mono,
        token: Token,
        request: &TurnRequest,
    ) -> Result<(), Refusal> {
        let is_unbounded = self.has_mutant(Mutant::TurnRenewedForever);
        let (queue, shard) = (&mut self.transactions.head.queue, self.id.shard);
        let (held, until) =
            (queue.held_mut(token.id, &request.locks)).ok_or(Refusal::TurnHasEnded { shard })?;
        *until = now.plus(request.hold);
        if !is_unbounded {
            *until = (*until).min(held.granted_at.plus(RENEWED_HOLD_MAX));
        }
        Ok(())
    }

    /// Returns the rows of `keys` at the end of the log, or none if they are too large.
    fn rows_to_deliver(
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

    /// Returns a number for the time in which this process heads the shard in this epoch.
    fn term(&self) -> u64 {
        let shard_and_epoch = mix(self.id.shard.get()) ^ self.epoch().get();
        mix(mix(shard_and_epoch) ^ self.id.incarnation.get())
    }

    /// Q4: makes the conditions fail that may rest on a lost row.
    ///
    /// An earlier head may have delivered a row that it had logged at position 7, and that never
    /// committed. This head can have logged another value at 7, which would pass for it.
    pub(super) fn distrust_lost_rows(&self, transaction: &mut Transaction) {
        let turns = transaction
            .queueing
            .iter()
            .flat_map(|queueing| &queueing.turns);
        let is_lost = |term| term != self.term() && !self.has_mutant(Mutant::TurnTrustsLostRows);
        let lost = Vec::from_iter(turns.filter(|turn| is_lost(turn.token.term)));
        // One comparison for each condition: the lowest commit point stands for all turns.
        let own = (lost.iter()).filter(|turn| self.overlaps(&turn.span));
        let Some(committed) = own.map(|turn| turn.token.committed).min() else {
            return;
        };
        for condition in &mut transaction.batch.conditions {
            if matches!(condition.expect, Expect::Version(version) if version > committed) {
                condition.expect = Expect::Version(NO_VERSION);
            }
        }
    }

    fn overlaps(&self, span: &KeyRange) -> bool {
        (self.chain()).is_some_and(|chain| chain.range.overlap(span).is_some())
    }

    /// Ends the turns of a batch that has arrived. If it still had one, returns the time at which
    /// the request for that began.
    pub(super) fn end_turns(&mut self, transaction: &Transaction) -> Option<Mono> {
        let queue = &mut self.transactions.head.queue;
        let turns = transaction.turns().iter();
        let ended = turns.filter_map(|turn| queue.cancel(queue.turn(turn.token.id)?));
        ended.map(|turn| turn.since).min()
    }

    /// Returns true if a prepare's lock or a pause that has begun conflicts with `locks`.
    pub(super) fn is_blocked_for_holder(&self, locks: &LockSet) -> bool {
        let queue = &self.transactions.head.queue;
        let is_pause = |rank: Rank| {
            let work = queue.get(rank).map(|waiter| &waiter.work);
            rank.since == Mono::ZERO && matches!(work, Some(Work::Pause(..)))
        };
        self.held_lock(locks).is_some() || queue.claims.conflicts(locks).any(is_pause)
    }

    /// Returns the rank of a batch that has ended its turn: behind the other granted turns and
    /// pauses, and before all that wait. Those include the batches of other holders, which may have
    /// waited for this very turn, for a key outside their own.
    pub(super) const fn holders_rank(&mut self) -> Rank {
        Rank::first(u64::MAX - self.transactions.next_no())
    }

    /// Q6: lets requests pass the waiters behind a long turn. Q8: lets older ones pass the turn.
    pub(super) fn age_turns(&mut self, now: Mono) {
        let queue = &mut self.transactions.head.queue;
        let is_long = |waiter: &Waiter| match waiter.work {
            Work::Held(held) => now.since(held.granted_at) >= TURN_STALLED_AFTER,
            _ => false,
        };
        for rank in queue.find(is_long) {
            if let Some(locks) = queue.get(rank).map(|waiter| waiter.locks.clone()) {
                queue.stall(Blocker::Waiter(rank), &locks);
            }
        }
        queue.wake_parked_turns();
    }

    /// Q2: sends away the requests of a holder that has let its turn run out, for the same keys. If
    /// its process has stopped, each of them would run out too. If not, it asks again.
    pub(super) fn on_turn_expired(&mut self, holder: Holder, locks: &LockSet, out: &mut Outputs) {
        self.transactions.counts.expired_turns += 1;
        let queue = &self.transactions.head.queue;
        let is_its_own = |rank: &Rank| {
            let work = queue.get(*rank).map(|waiter| &waiter.work);
            matches!(work, Some(Work::Turn(request)) if holder_of(request) == holder)
        };
        let shard = self.id.shard;
        let waiting = queue
            .claims
            .conflicts(locks)
            .chain(queue.parked.conflicts(locks));
        for rank in Vec::from_iter(waiting.filter(is_its_own)) {
            if let Some(waiter) = self.transactions.head.queue.cancel(rank) {
                self.refuse_waiter(waiter.work, Refusal::TurnRanOut { shard }, out);
            }
        }
    }
}
