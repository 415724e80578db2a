//! The head's handling of requests that meet a lock or need rows: writes, prepares, expirations,
//! pauses and turns. None overtakes an older one that it conflicts with (rule Q1), unless that one
//! waits behind a stalled lock or turn (Q6). In return, a stalled turn delays no older request
//! (Q8). See `docs/internals/contention.md`.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::internal::transaction::{LockSet, TransactionBody, Vote, batch_of};
use catena_proto::level::Level;
use catena_proto::op::Command;
use catena_proto::time::Mono;

use super::claims::{exclusive_locks, locks_of};
use super::coordinator::VOTE_TIMEOUT_MAX;
use super::io::{RowRead, Rows, Sender, TransactionOutput};
use super::queue::{Blocker, Queue, Rank, Waiter, Work};
use super::{REQUEST_WAIT_MAX, give_up_at};
use crate::replica::write::head::{Arrival, Batch};
use crate::replica::{Mutant, Outputs, Refusal, Replica, Reply, Submission};

/// Maximum waiters of a shard. Those that wait for a lock get half of each limit, and those behind
/// a stalled one a quarter, so that a blocked key leaves room for the requests of others.
const WAITERS_MAX: usize = 16_384;
/// Maximum range locks that a shard holds, and that its waiters ask for.
pub(super) const RANGE_LOCKS_MAX: usize = 1024;
/// Reads of one waiter, after which its rows change too fast for the engine.
const READS_MAX: usize = 16;
/// Time for which an expiration waits. The next search then finds its key again.
const EXPIRY_WAIT: Duration = Duration::from_millis(300);
/// Time for which a pause waits for the locks in its range. Writes wait behind it meanwhile.
const PAUSE_WAIT: Duration = Duration::from_millis(500);
/// Time after which a pause ends, if its reader has not ended it.
const PAUSE_MAX: Duration = Duration::from_secs(2);

impl Replica {
    /// Returns true if a write within this shard conflicts with a lock or a waiter.
    #[inline]
    pub(super) fn meets_lock(&self, command: &Command) -> bool {
        let (table, queue) = (&self.transactions.table, &self.transactions.head.queue);
        if (table.is_empty() && queue.is_empty()) || self.has_mutant(Mutant::WriteIgnoresLock) {
            return false;
        }
        let may_conflict = match command {
            Command::Write { key, .. } => self.is_claimed(key),
            _ => batch_of(command).is_none_or(|batch| batch.keys().any(|key| self.is_claimed(key))),
        };
        may_conflict
            && self
                .nearest_blocker(Rank::LAST, &locks_of(command), |_| false)
                .is_some()
    }

    /// Returns true if a prepare holds a lock on `key`, or a waiter asks for one.
    fn is_claimed(&self, key: &[u8]) -> bool {
        let (table, queue) = (&self.transactions.table, &self.transactions.head.queue);
        table.claims.covers(key) || queue.claims.covers(key)
    }

    /// Returns what a waiter of this rank must wait for.
    fn blocker(&self, rank: Rank, waiter: &Waiter) -> Option<Blocker> {
        let (queue, locks) = (&self.transactions.head.queue, &waiter.locks);
        let stalled = self.stalled_blocker(waiter).map(|(_, blocker)| blocker);
        let nearest = || self.nearest_blocker(rank, locks, |other| self.passes_turn(waiter, other));
        stalled.or_else(|| match waiter.work {
            // A batch that only reads takes no lock, so it delays nobody whom it passes. The holder
            // of a turn can thus read, although writes wait for it.
            Work::Write(_) if waiter.only_reads() => self.held_lock(locks),
            // Q6: turns that only read a key do not conflict with each other. One that passed the
            // writer that is parked behind another would be passed by that writer, and run in vain.
            Work::Turn(_) => queue.turn_before_parked(rank, locks).or_else(nearest),
            _ => nearest(),
        })
    }

    /// Returns true if the waiter of rank `other` is a granted turn that `waiter` does not wait
    /// for.
    fn passes_turn(&self, waiter: &Waiter, other: Rank) -> bool {
        let queue = &self.transactions.head.queue;
        let Some(turn) = queue.granted(other) else {
            return false;
        };
        // Q2: a turn may last a minute. It must not delay what cannot make its holder conflict, nor
        // keep a key beyond its TTL.
        let passes_all = match waiter.work {
            Work::Turn(_) | Work::Held(_) => false,
            Work::Expiry { .. } => true,
            Work::Write(_) | Work::Prepare(..) | Work::Pause(..) => waiter.only_reads(),
        };
        // Q8: the turn may have been granted only because this request had given way (Q6).
        passes_all
            || (waiter.since < turn.since
                && queue.is_stalled(Blocker::Waiter(other))
                && !self.has_mutant(Mutant::TurnBlocksOlder))
    }

    /// Returns the nearest older waiter that is not passed, before any lock, so that a release
    /// wakes one request, not all.
    fn nearest_blocker(
        &self,
        rank: Rank,
        locks: &LockSet,
        is_passed: impl Fn(Rank) -> bool,
    ) -> Option<Blocker> {
        let queue = &self.transactions.head.queue;
        let is_ignored =
            |other| self.has_mutant(Mutant::WriteIgnoresTurn) && queue.granted(other).is_some();
        let older = queue.claims.conflicts(locks);
        let older =
            older.filter(|other| *other < rank && !is_passed(*other) && !is_ignored(*other));
        (older.max().map(Blocker::Waiter)).or_else(|| self.held_lock(locks))
    }

    /// Returns a prepare that conflicts with `locks`. It stops blocking once its resolve is in the
    /// log, since later records follow that.
    pub(super) fn held_lock(&self, locks: &LockSet) -> Option<Blocker> {
        let table = &self.transactions.table;
        let open = table
            .claims
            .conflicts(locks)
            .find(|seq| table.is_open(*seq));
        open.map(Blocker::Prepare)
    }

    /// Q6: returns a stalled lock, or else a stalled turn, that blocks `waiter`, and a key of
    /// that conflict.
    fn stalled_blocker<'a>(&'a self, waiter: &'a Waiter) -> Option<(&'a Bytes, Blocker)> {
        let (table, queue) = (&self.transactions.table, &self.transactions.head.queue);
        if !queue.has_stalled() {
            return None;
        }
        let prepares = table.claims.conflicts_by_key(&waiter.locks);
        let turns = queue.claims.conflicts_by_key(&waiter.locks);
        let turns = turns.filter(|(_, rank)| !self.passes_turn(waiter, *rank));
        (prepares.map(|(key, seq)| (key, Blocker::Prepare(seq))))
            .chain(turns.map(|(key, rank)| (key, Blocker::Waiter(rank))))
            .find(|(_, blocker)| queue.is_stalled(*blocker))
    }

    /// Returns true if `work` waits for `blocker`, instead of being refused.
    fn may_wait(&self, work: &Work, blocker: Blocker) -> bool {
        let is_stalled = self.transactions.head.queue.is_stalled(blocker);
        match work {
            // T5: an attempt that is not in key order could deadlock.
            Work::Prepare(_, prepare) if prepare.age.is_none() => false,
            // Q6: these may hold keys in other shards. A home of release 0.4 would ask again at
            // once.
            Work::Prepare(..) => !is_stalled || self.level() < Level::RELEASE_0_5,
            Work::Pause(..) => !is_stalled,
            // Its turns in other shards run out by themselves, and so does the turn that it waits
            // for.
            Work::Turn(turn) => {
                !is_stalled || (matches!(blocker, Blocker::Waiter(_)) && !turn.is_no_wait())
            }
            Work::Write(write) => !is_stalled || !write.is_no_wait(),
            Work::Expiry { .. } | Work::Held(_) => true,
        }
    }

    /// Returns the rank of a request that has had the given age at `now`.
    pub(super) fn new_rank(&mut self, now: Mono, age: Duration) -> Rank {
        Rank::aged(now, age, self.transactions.next_no())
    }

    /// Returns the rank of a request of this age, and the time at which it began. `turn_since` is
    /// that time for the turn that the request has ended, if any.
    pub(super) fn standing(
        &mut self,
        now: Mono,
        age: Duration,
        turn_since: Option<Mono>,
    ) -> (Rank, Mono) {
        if let Some(since) = turn_since {
            return (self.holders_rank(), since);
        }
        let rank = self.new_rank(now, age);
        (rank, rank.since)
    }

    /// Runs a write within this shard or a request for a turn once nothing blocks it.
    pub(super) fn admit_request(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        submission: Submission,
        out: &mut Outputs,
    ) {
        let (request, bytes) = (&submission.request, submission.bytes());
        let (locks, until) = (
            locks_of(&request.command),
            give_up_at(now, request.deadline),
        );
        let age = self.transactions.head.ages.take(request.id, now);
        let (age, turn_since) = match &request.command {
            Command::Turn(turn) => (turn.age.min(REQUEST_WAIT_MAX), None),
            Command::Transaction(transaction) => (age, self.end_turns(transaction)),
            _ => (age, None),
        };
        let (rank, since) = self.standing(now, age, turn_since);
        let work = match request.command {
            Command::Turn(_) => Work::Turn(submission),
            _ => Work::Write(submission),
        };
        let waiter = Waiter::new(work, locks, since, until, bytes);
        self.admit(now, batch, rank, waiter, out);
    }

    /// Queues the expiration of a key if that is locked. Returns false if it is not.
    pub(in crate::replica) fn queue_expiry(
        &mut self,
        now: Mono,
        (key, expires): (&Bytes, LogTime),
        as_of: Seq,
        out: &mut Outputs,
    ) -> bool {
        if !self.is_claimed(key) || self.has_mutant(Mutant::ExpiryIgnoresLock) {
            return false;
        }
        let work = Work::Expiry {
            key: key.clone(),
            expires,
            as_of,
        };
        let (locks, until) = (exclusive_locks([key]), now.plus(EXPIRY_WAIT));
        let waiter = Waiter::new(work, locks, now, until, key.len());
        let Some(blocker) = self.blocker(Rank::LAST, &waiter) else {
            return false;
        };
        let rank = self.new_rank(now, Duration::ZERO);
        self.enqueue(now, rank, waiter, Some(blocker), out);
        true
    }

    /// T12: delays the writes to `range`, unless a lock in it shows no sign of ending.
    pub(super) fn on_pause(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        from: Sender,
        id: u64,
        range: KeyRange,
        out: &mut Outputs,
    ) {
        let locks = LockSet {
            keys: Vec::new(),
            ranges: vec![range],
        };
        let waiter = Waiter::new(Work::Pause(from, id), locks, now, now.plus(PAUSE_WAIT), 0);
        let rank = self.new_rank(now, Duration::ZERO);
        self.admit(now, batch, rank, waiter, out);
    }

    pub(super) fn on_resume(&mut self, from: Sender, id: u64) {
        let is_pause =
            |work: &Work| matches!(work, Work::Pause(by, no) if (*by, *no) == (from, id));
        self.cancel_waiters(is_pause);
    }

    /// Removes some waiters, and returns their work.
    pub(super) fn cancel_waiters(&mut self, is_wanted: impl Fn(&Work) -> bool) -> Vec<Work> {
        let queue = &mut self.transactions.head.queue;
        let ranks = queue.find(|waiter| is_wanted(&waiter.work)).into_iter();
        ranks
            .filter_map(|rank| Some(queue.cancel(rank)?.work))
            .collect()
    }

    /// Runs a new request, or queues it.
    pub(super) fn admit(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        rank: Rank,
        waiter: Waiter,
        out: &mut Outputs,
    ) {
        match self.blocker(rank, &waiter) {
            None => self.run(now, batch, rank, waiter, out),
            blocker => self.enqueue(now, rank, waiter, blocker, out),
        }
    }

    /// Queues a request behind `blocker`, or until its rows arrive. Refuses it if it must not wait.
    fn enqueue(
        &mut self,
        now: Mono,
        rank: Rank,
        waiter: Waiter,
        blocker: Option<Blocker>,
        out: &mut Outputs,
    ) {
        let shard = self.id.shard;
        if blocker.is_some_and(|blocker| !self.may_wait(&waiter.work, blocker)) {
            return self.refuse_locked(now, waiter, out);
        }
        let share = match blocker {
            Some(blocker) if self.transactions.head.queue.is_stalled(blocker) => 4,
            Some(_) => 2,
            None => 1,
        };
        if !self.has_room_for(&waiter.locks, share) {
            return self.refuse_waiter(waiter.work, Refusal::Overloaded { shard }, out);
        }
        let queue = &mut self.transactions.head.queue;
        queue.insert(rank, waiter);
        if let Some(blocker) = blocker {
            queue.block(rank, blocker);
            self.transactions.counts.lock_waits += 1;
        }
    }

    /// Returns true if the queue has room for `locks` within one `share`th of each limit.
    pub(super) fn has_room_for(&self, locks: &LockSet, share: usize) -> bool {
        let (queue, ranges) = (&self.transactions.head.queue, locks.ranges.len());
        let known_ranges = queue.claims.range_count() + queue.parked.range_count();
        queue.len() < WAITERS_MAX / share
            && queue.bytes() <= self.memory.pending / share
            && (ranges == 0 || known_ranges + ranges <= RANGE_LOCKS_MAX / share)
    }

    /// Runs the waiters that nothing blocks any more, the oldest first.
    pub(in crate::replica) fn run_waiters(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        out: &mut Outputs,
    ) {
        while let Some(rank) = self.transactions.head.queue.next_woken() {
            let Some(waiter) = self.transactions.head.queue.get(rank) else {
                continue;
            };
            // These have begun, and only wait for their end.
            if rank.since == Mono::ZERO && matches!(waiter.work, Work::Held(_) | Work::Pause(..)) {
                continue;
            }
            let blocker = self.blocker(rank, waiter);
            let awaited = blocker.filter(|blocker| self.may_wait(&waiter.work, *blocker));
            let queue = &mut self.transactions.head.queue;
            if let Some(blocker) = awaited {
                queue.block(rank, blocker);
                continue;
            }
            let Some(waiter) = queue.remove(rank) else {
                continue;
            };
            match blocker {
                None => self.run(now, batch, rank, waiter, out),
                Some(_) => self.enqueue(now, rank, waiter, blocker, out),
            }
            let queue = &mut self.transactions.head.queue;
            if queue.get(rank).is_none() {
                queue.wake(Blocker::Waiter(rank));
            }
        }
    }

    /// Runs a request that nothing blocks. One that needs rows keeps its place until they arrive.
    fn run(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        rank: Rank,
        mut waiter: Waiter,
        out: &mut Outputs,
    ) {
        assert!(self.is_head(), "Q1: only a head runs requests");
        let rows = waiter.rows.take().transpose();
        let done = match self.write_refusal() {
            Some(refusal) => Err(refusal),
            None => rows.and_then(|rows| self.try_work(now, batch, &waiter, rows, out)),
        };
        let shard = self.id.shard;
        match done {
            Ok(()) if let Work::Pause(from, id) = waiter.work => {
                let paused = from.respond(TransactionBody::Paused(id));
                self.transactions
                    .head
                    .outbox
                    .push(batch.next.prev(), paused);
                // From now on it blocks older requests too.
                waiter.until = now.plus(PAUSE_MAX);
                self.enqueue(now, Rank::first(rank.no), waiter, None, out);
            }
            Ok(()) => {}
            Err(Refusal::ReadAgain) => match self.row_read(rank, &waiter) {
                Some(mut read) if waiter.reads < READS_MAX => {
                    if !read.ranges.is_empty() {
                        // A search may take far longer than the overlay keeps applied records.
                        waiter.search_from = Some(read.as_of);
                        if !std::mem::replace(&mut waiter.has_searched, true) {
                            waiter.until = now.plus(VOTE_TIMEOUT_MAX);
                        }
                        read.deadline = waiter.until;
                    }
                    waiter.reads += 1;
                    out.transactions
                        .push(TransactionOutput::Read(Box::new(read)));
                    self.enqueue(now, rank, waiter, None, out);
                }
                _ => self.refuse_waiter(waiter.work, Refusal::Overloaded { shard }, out),
            },
            Err(refusal) => self.refuse_waiter(waiter.work, refusal, out),
        }
    }

    fn try_work(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        waiter: &Waiter,
        rows: Option<Rows>,
        out: &mut Outputs,
    ) -> Result<(), Refusal> {
        match &waiter.work {
            Work::Write(submission) => {
                let mut submission = submission.clone();
                if let Some(rows) = rows {
                    submission.request.prior = rows.preread;
                }
                let to = submission.request.reply_to;
                if let Some(decision) =
                    self.execute(now, batch, submission, Arrival::FromQueue, out)?
                {
                    self.waiters.push(to, decision);
                }
                Ok(())
            }
            Work::Prepare(from, prepare) => {
                self.prepare(batch, *from, prepare, &waiter.locks, rows.as_ref())
            }
            Work::Expiry {
                key,
                expires,
                as_of,
            } => self.expire_unlocked(batch, key, *expires, *as_of),
            Work::Turn(request) => {
                let rows = rows
                    .as_ref()
                    .map_or(&request.request.prior, |rows| &rows.preread);
                self.grant_turn(now, batch, (request, waiter.since), rows.as_ref(), out)
            }
            Work::Pause(..) | Work::Held(_) => Ok(()),
        }
    }

    fn row_read(&self, rank: Rank, waiter: &Waiter) -> Option<RowRead> {
        let (command, ranges) = match &waiter.work {
            Work::Write(submission) | Work::Turn(submission) => {
                (submission.request.command.clone(), Vec::new())
            }
            Work::Prepare(_, prepare) => {
                let command = Command::Batch(prepare.part.batch.clone());
                (command, self.ranges_to_read(&prepare.part))
            }
            Work::Expiry { .. } | Work::Pause(..) | Work::Held(_) => return None,
        };
        Some(RowRead {
            waiter: rank,
            command,
            ranges,
            as_of: self.applied(),
            full_value_max: self.full_value_max(),
            deadline: waiter.until,
        })
    }

    /// Refuses the waiters whose time is up, and ends such pauses and turns.
    pub(super) fn expire_waiters(&mut self, now: Mono, out: &mut Outputs) {
        let queue = &self.transactions.head.queue;
        for rank in queue.find(|waiter| waiter.until <= now) {
            let Some(waiter) = self.transactions.head.queue.cancel(rank) else {
                continue;
            };
            match waiter.work {
                Work::Held(held) => self.on_turn_expired(held.holder, &waiter.locks, out),
                _ => self.refuse_locked(now, waiter, out),
            }
        }
    }

    /// Refuses a request that cannot have its locks, and names the shard that the oldest awaits.
    fn refuse_locked(&mut self, now: Mono, waiter: Waiter, out: &mut Outputs) {
        if let Work::Write(write) = &waiter.work {
            let ages = &mut self.transactions.head.ages;
            ages.keep(write.request.id, waiter.since, now);
        }
        let table = &self.transactions.table;
        let holders = table.claims.conflicts(&waiter.locks);
        let awaited = self.awaited_shard(holders.filter(|seq| table.is_open(*seq)).min());
        if let Work::Prepare(from, prepare) = &waiter.work
            && self.level() >= Level::RELEASE_0_5
            && let Some((key, _)) = self.stalled_blocker(&waiter)
        {
            let key = key.clone();
            let vote = from.vote(prepare, Vote::Stalled { awaited, key });
            return out.transactions.push(vote);
        }
        let shard = self.id.shard;
        let refusal = match (&waiter.work, self.stalled_blocker(&waiter)) {
            (Work::Write(_) | Work::Turn(_), Some((_, Blocker::Waiter(_)))) => {
                Refusal::TurnIsTaken { shard }
            }
            _ => Refusal::Locked { shard, awaited },
        };
        self.refuse_waiter(waiter.work, refusal, out);
    }

    pub(super) fn refuse_waiter(&mut self, work: Work, refusal: Refusal, out: &mut Outputs) {
        match work {
            Work::Write(Submission { request, .. }) | Work::Turn(Submission { request, .. }) => {
                out.replies.push(Reply::refused(request.reply_to, refusal));
            }
            Work::Prepare(from, prepare) => {
                out.transactions
                    .push(from.vote(&prepare, Vote::from(&refusal)));
            }
            Work::Expiry { expires, .. } => self.search_expiry_again(expires),
            Work::Pause(..) | Work::Held(_) => {}
        }
    }
}

/// Refuses the prepares of a queue whose epoch has ended, and returns its clients' requests. The
/// next epoch searches for all expired keys again.
pub(super) fn withdraw(queue: Queue, out: &mut Outputs) -> Vec<Submission> {
    let mut writes = Vec::new();
    for waiter in queue.into_waiters() {
        match waiter.work {
            Work::Write(submission) | Work::Turn(submission) => writes.push(submission),
            Work::Prepare(from, prepare) => {
                out.transactions
                    .push(from.vote(&prepare, Vote::Unavailable));
            }
            Work::Expiry { .. } | Work::Pause(..) | Work::Held(_) => {}
        }
    }
    writes
}
