//! The head's handling of requests that meet a lock or need rows: writes, prepares, expirations,
//! pauses and turns. None overtakes an older one that it conflicts with (rule Q1), unless that one
//! waits behind a stalled lock or turn (Q6). In return, a stalled turn delays no older request
//! (Q8). See `docs/internals/contention.md`.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::internal::transaction::{LockSet, TransactionBody, Vote};
use catena_proto::internal::turn::Token;
use catena_proto::level::Level;
use catena_proto::op::{Command, Outcome};
use catena_proto::time::Mono;

use super::coordinator::VOTE_TIMEOUT_MAX;
use super::io::{RowRead, Rows, Sender, TransactionOutput};
use super::lock_index::{exclusive_locks, locks_of};
use super::queue::{Blocker, Queue, Rank, Waiter, Work};
use super::turns::holder_of;
use super::{REQUEST_WAIT_MAX, give_up_at};
use crate::replica::write::head::Arrival;
use crate::replica::write::record_batch::RecordBatch;
use crate::replica::{Mutant, Outputs, PrereadRows, Refusal, Replica, Reply, Submission};

/// Maximum reads of the engine for one waiter. If its rows are outdated this often, it is refused
/// as overloaded.
const READS_MAX: usize = 16;
/// Time for which an expiration waits. The next search then finds its key again.
const EXPIRY_WAIT: Duration = Duration::from_millis(300);
/// Time for which a pause waits for the locks in its range. Writes wait behind it meanwhile.
const PAUSE_WAIT: Duration = Duration::from_millis(500);
/// Time after which a pause ends, if its reader has not ended it.
const PAUSE_MAX: Duration = Duration::from_secs(2);

impl Replica {
    /// Runs a write within this shard or a request for a turn once nothing blocks it.
    pub(super) fn admit_request(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
        submission: Submission,
        out: &mut Outputs,
    ) {
        let (request, bytes) = (&submission.request, submission.bytes());
        let (locks, until) = (
            locks_of(&request.command),
            give_up_at(now, request.deadline),
        );
        let age = self.transactions.ranks.take_age(request.id, now);
        let (age, turn_since) = match &request.command {
            Command::Turn(turn) => (turn.age.min(REQUEST_WAIT_MAX), None),
            Command::Transaction(transaction) => {
                (age, self.transactions.head.queue.end_turns(transaction))
            }
            _ => (age, None),
        };
        let (rank, since) = self
            .transactions
            .ranks
            .next_with_start(now, age, turn_since);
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
        if !self.conflicts().is_claimed(key) || self.has_mutant(Mutant::ExpiryIgnoresLock) {
            return false;
        }
        let work = Work::Expiry {
            key: key.clone(),
            expires,
            as_of,
        };
        let (locks, until) = (exclusive_locks([key]), now.plus(EXPIRY_WAIT));
        let waiter = Waiter::new(work, locks, now, until, key.len());
        let Some(blocker) = self.conflicts().blocker(Rank::LAST, &waiter) else {
            return false;
        };
        let rank = self.transactions.ranks.next(now, Duration::ZERO);
        self.enqueue(now, rank, waiter, Some(blocker), out);
        true
    }

    /// T12: holds back the writes to `range` for a reader. The pause is refused if the range has a
    /// stalled lock.
    pub(super) fn on_pause(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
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
        let rank = self.transactions.ranks.next(now, Duration::ZERO);
        self.admit(now, batch, rank, waiter, out);
    }

    /// Runs a new request, or queues it.
    pub(super) fn admit(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
        rank: Rank,
        waiter: Waiter,
        out: &mut Outputs,
    ) {
        match self.conflicts().blocker(rank, &waiter) {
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
        if blocker.is_some_and(|blocker| !self.conflicts().may_wait(&waiter.work, blocker)) {
            return self.refuse_locked(now, waiter, out);
        }
        // Q6: the longer a request is likely to wait, the less of the queue its kind may fill.
        let share = match blocker {
            Some(blocker) if self.transactions.head.queue.is_stalled(blocker) => 4,
            Some(_) => 2,
            None => 1,
        };
        let queue = &mut self.transactions.head.queue;
        if !queue.has_room_for(&waiter.locks, self.memory.pending, share) {
            return self.refuse_waiter(waiter.work, Refusal::Overloaded { shard }, out);
        }
        queue.insert(rank, waiter);
        if let Some(blocker) = blocker {
            queue.block(rank, blocker);
            self.transactions.counts.lock_waits += 1;
        }
    }

    /// Runs the waiters that nothing blocks any more, the oldest first.
    pub(in crate::replica) fn run_waiters(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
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
            let blocker = self.conflicts().blocker(rank, waiter);
            let awaited =
                blocker.filter(|blocker| self.conflicts().may_wait(&waiter.work, *blocker));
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
            // Q1: a request that is back in the queue, as for a read, still blocks those behind it.
            if queue.get(rank).is_none() {
                queue.wake(Blocker::Waiter(rank));
            }
        }
    }

    /// Runs a request that nothing blocks. One that needs rows keeps its rank until they arrive.
    fn run(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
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
                // T12: the reader takes its snapshot at a commit point, so the writes before the
                // pause must be committed first.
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
            // Q1: the request keeps its rank while the node reads, so no younger write changes its
            // rows meanwhile.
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
        batch: &mut RecordBatch,
        waiter: &Waiter,
        rows: Option<Rows>,
        out: &mut Outputs,
    ) -> Result<(), Refusal> {
        match &waiter.work {
            // The write takes the usual path, with all its checks: its deadline may have passed, or
            // a retry may have been executed, while it waited.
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

    /// Q2: grants a turn that nothing blocks, and delivers its rows. Its request began at `since`.
    fn grant_turn(
        &mut self,
        now: Mono,
        batch: &RecordBatch,
        (submission, since): (&Submission, Mono),
        preread: Option<&PrereadRows>,
        out: &mut Outputs,
    ) -> Result<(), Refusal> {
        let Command::Turn(turn) = &submission.request.command else {
            unreachable!("Q2: only a request for a turn waits for one");
        };
        let queue = &self.transactions.head.queue;
        if !queue.has_room_for_turn(&turn.locks, self.memory.pending) {
            return Err(Refusal::Overloaded {
                shard: self.id.shard,
            });
        }
        let rows = self.rows_to_deliver(turn.delivered(), batch.at, preread)?;
        let no = self.transactions.ranks.next_no();
        let queue = &mut self.transactions.head.queue;
        let token = Token {
            id: queue.begin_turn(now, no, turn, (holder_of(submission), since), self.mutant),
            term: self.term().id(),
            committed: self.commit(),
        };
        self.transactions.counts.turns += 1;
        let (to, granted) = (submission.request.reply_to, Outcome::Granted(token));
        // Q3: a holder that reads for itself sees only committed rows. And before level 5, its
        // batch may reach a head that does not know Q4.
        if rows.is_some() && !turn.has_ranges && self.level() >= Level::RELEASE_0_5 {
            out.replies.push(Reply::done(to, granted, rows));
        } else {
            self.waiters.push(to, (batch.next.prev(), granted, rows));
        }
        Ok(())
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

    /// Refuses the waiters that have timed out, and ends the pauses and turns that have.
    pub(super) fn expire_waiters(&mut self, now: Mono, out: &mut Outputs) {
        let queue = &self.transactions.head.queue;
        for rank in queue.find(|waiter| waiter.until <= now) {
            let Some(waiter) = self.transactions.head.queue.cancel(rank) else {
                continue;
            };
            match waiter.work {
                Work::Held(held) => {
                    self.transactions.counts.expired_turns += 1;
                    let queue = &mut self.transactions.head.queue;
                    queue.refuse_turns_of(held.holder, &waiter.locks, self.id.shard, out);
                }
                _ => self.refuse_locked(now, waiter, out),
            }
        }
    }

    /// Refuses a request that cannot have its locks, and names the shard that must act to release
    /// the oldest conflicting lock.
    fn refuse_locked(&mut self, now: Mono, waiter: Waiter, out: &mut Outputs) {
        // Q8: with age zero, the retry would again be younger than the turn that has blocked it.
        if let Work::Write(write) = &waiter.work {
            let ranks = &mut self.transactions.ranks;
            ranks.keep_age(write.request.id, waiter.since, now);
        }
        let table = &self.transactions.table;
        let holders = table.locks.conflicts(&waiter.locks);
        let awaited = self.awaited_shard(holders.filter(|seq| table.is_open(*seq)).min());
        if let Work::Prepare(from, prepare) = &waiter.work
            && self.level() >= Level::RELEASE_0_5
            && let Some((key, _)) = self.conflicts().stalled_blocker(&waiter)
        {
            // Q7: with the key, the home holds back only the attempts that need it.
            let key = key.clone();
            let vote = from.vote(prepare, Vote::Stalled { awaited, key });
            return out.transactions.push(vote);
        }
        let shard = self.id.shard;
        let refusal = match (&waiter.work, self.conflicts().stalled_blocker(&waiter)) {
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
            // The schedule counts this deadline as searched, and would not return to it before its
            // sweep.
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
