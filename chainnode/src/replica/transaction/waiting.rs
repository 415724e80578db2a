//! The head's handling of requests that meet a lock or need rows: writes, prepares, expirations and
//! pauses (rules T5, T12). None overtakes an older one that it conflicts with.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::internal::transaction::{LockSet, TransactionBody, Vote, batch_of};
use catena_proto::op::Command;
use catena_proto::time::Mono;

use super::claims::{exclusive_locks, locks_of};
use super::coordinator::VOTE_TIMEOUT_MAX;
use super::give_up_at;
use super::io::{RowRead, Rows, Sender, TransactionOutput};
use super::queue::{Blocker, Queue, Rank, Waiter, Work};
use crate::replica::write::head::{Batch, Turn};
use crate::replica::{Mutant, Outputs, Refusal, Replica, Reply, Submission};

/// Maximum waiters of a shard. Those that wait for a lock get half of each limit, so that a blocked
/// key does not stop the transactions of others.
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
        may_conflict && self.blocker(Rank::LAST, &locks_of(command)).is_some()
    }

    /// Returns true if a prepare holds a lock on `key`, or a waiter asks for one.
    fn is_claimed(&self, key: &[u8]) -> bool {
        let (table, queue) = (&self.transactions.table, &self.transactions.head.queue);
        table.claims.covers(key) || queue.claims.covers(key)
    }

    /// Returns what a request of this rank must wait for. The nearest older waiter comes first, so
    /// that a release wakes one request, not all.
    ///
    /// A prepare stops blocking once its resolve is in the log, since later records follow it.
    fn blocker(&self, rank: Rank, locks: &LockSet) -> Option<Blocker> {
        let (table, queue) = (&self.transactions.table, &self.transactions.head.queue);
        let older = queue.claims.conflicts(locks).filter(|other| *other < rank);
        let held = || {
            table
                .claims
                .conflicts(locks)
                .find(|seq| table.is_open(*seq))
        };
        (older.max().map(Blocker::Waiter)).or_else(|| held().map(Blocker::Prepare))
    }

    pub(super) const fn new_rank(&mut self, since: Mono) -> Rank {
        let no = self.transactions.next_no();
        Rank { since, no }
    }

    /// Queues a write for which [`Self::meets_lock`] holds.
    pub(super) fn queue_write(&mut self, now: Mono, submission: Submission, out: &mut Outputs) {
        let locks = locks_of(&submission.request.command);
        let (until, bytes) = (
            give_up_at(now, submission.request.deadline),
            submission.bytes(),
        );
        let waiter = Waiter::new(Work::Write(submission), locks, until, bytes);
        let rank = self.new_rank(now);
        let blocker = self.blocker(Rank::LAST, &waiter.locks);
        self.enqueue(rank, waiter, blocker, out);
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
        let locks = exclusive_locks([key]);
        let Some(blocker) = self.blocker(Rank::LAST, &locks) else {
            return false;
        };
        let work = Work::Expiry {
            key: key.clone(),
            expires,
            as_of,
        };
        let (rank, until) = (self.new_rank(now), now.plus(EXPIRY_WAIT));
        let waiter = Waiter::new(work, locks, until, key.len());
        self.enqueue(rank, waiter, Some(blocker), out);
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
        if self.has_stalled_lock(now, &range) {
            return;
        }
        let locks = LockSet {
            keys: Vec::new(),
            ranges: vec![range],
        };
        let waiter = Waiter::new(Work::Pause(from, id), locks, now.plus(PAUSE_WAIT), 0);
        let rank = self.new_rank(now);
        self.admit(now, batch, rank, waiter, out);
    }

    pub(super) fn on_resume(&mut self, from: Sender, id: u64) {
        let is_pause =
            |work: &Work| matches!(work, Work::Pause(by, no) if (*by, *no) == (from, id));
        self.cancel_waiters(is_pause);
    }

    pub(super) fn cancel_waiters(&mut self, is_wanted: impl Fn(&Work) -> bool) {
        let queue = &mut self.transactions.head.queue;
        for rank in queue.find(|waiter| is_wanted(&waiter.work)) {
            queue.cancel(rank);
        }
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
        match self.blocker(rank, &waiter.locks) {
            None => self.run(now, batch, rank, waiter, out),
            blocker => self.enqueue(rank, waiter, blocker, out),
        }
    }

    /// Queues a request behind `blocker`, or until its rows arrive. Refuses it if it must not wait.
    fn enqueue(&mut self, rank: Rank, waiter: Waiter, blocker: Option<Blocker>, out: &mut Outputs) {
        let shard = self.id.shard;
        if blocker.is_some() && !may_wait(&waiter.work) {
            return self.refuse_locked(waiter, out);
        }
        let queue = &mut self.transactions.head.queue;
        let share = if blocker.is_some() { 2 } else { 1 };
        let ranges = waiter.locks.ranges.len();
        if queue.len() >= WAITERS_MAX / share
            || queue.bytes() > self.memory.pending / share
            || (ranges > 0 && queue.claims.range_count() + ranges > RANGE_LOCKS_MAX / share)
        {
            return self.refuse_waiter(waiter.work, Refusal::Overloaded { shard }, out);
        }
        queue.insert(rank, waiter);
        if let Some(blocker) = blocker {
            queue.block(rank, blocker);
            self.transactions.counts.lock_waits += 1;
        }
    }

    /// Runs the waiters that nothing blocks any more, the oldest first.
    pub(super) fn run_waiters(&mut self, now: Mono, batch: &mut Batch, out: &mut Outputs) {
        while let Some(rank) = self.transactions.head.queue.next_woken() {
            let Some(waiter) = self.transactions.head.queue.get(rank) else {
                continue;
            };
            let (blocker, may_wait) = (self.blocker(rank, &waiter.locks), may_wait(&waiter.work));
            let queue = &mut self.transactions.head.queue;
            if let Some(blocker) = blocker.filter(|_| may_wait) {
                queue.block(rank, blocker);
                continue;
            }
            let Some(waiter) = queue.remove(rank) else {
                continue;
            };
            match blocker {
                None => self.run(now, batch, rank, waiter, out),
                Some(_) => self.enqueue(rank, waiter, blocker, out),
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
                let since = Mono::ZERO;
                waiter.until = now.plus(PAUSE_MAX);
                self.enqueue(Rank { since, ..rank }, waiter, None, out);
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
                    self.enqueue(rank, waiter, None, out);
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
                if let Some(decision) = self.execute(now, batch, submission, Turn::Granted, out)? {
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
            Work::Pause(..) => Ok(()),
        }
    }

    fn row_read(&self, rank: Rank, waiter: &Waiter) -> Option<RowRead> {
        let (command, ranges) = match &waiter.work {
            Work::Write(submission) => (submission.request.command.clone(), Vec::new()),
            Work::Prepare(_, prepare) => {
                let command = Command::Batch(prepare.part.batch.clone());
                (command, self.ranges_to_read(&prepare.part))
            }
            Work::Expiry { .. } | Work::Pause(..) => return None,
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

    /// Refuses the waiters whose time is up.
    pub(super) fn expire_waiters(&mut self, now: Mono, out: &mut Outputs) {
        for rank in self
            .transactions
            .head
            .queue
            .find(|waiter| waiter.until <= now)
        {
            if let Some(waiter) = self.transactions.head.queue.cancel(rank) {
                self.refuse_locked(waiter, out);
            }
        }
    }

    /// Refuses a request that cannot have its locks, and names the shard that the oldest awaits.
    fn refuse_locked(&mut self, waiter: Waiter, out: &mut Outputs) {
        let table = &self.transactions.table;
        let holders = table.claims.conflicts(&waiter.locks);
        let awaited = self.awaited_shard(holders.filter(|seq| table.is_open(*seq)).min());
        let shard = self.id.shard;
        self.refuse_waiter(waiter.work, Refusal::Locked { shard, awaited }, out);
    }

    fn refuse_waiter(&mut self, work: Work, refusal: Refusal, out: &mut Outputs) {
        match work {
            Work::Write(Submission { request, .. }) => {
                out.replies.push(Reply::refused(request.reply_to, refusal));
            }
            Work::Prepare(from, prepare) => {
                out.transactions
                    .push(from.vote(&prepare, Vote::from(&refusal)));
            }
            Work::Expiry { expires, .. } => self.search_expiry_again(expires),
            Work::Pause(..) => {}
        }
    }
}

/// T5: returns false for a prepare whose attempt is not in key order.
const fn may_wait(work: &Work) -> bool {
    !matches!(work, Work::Prepare(_, prepare) if prepare.age.is_none())
}

/// Refuses the prepares of a queue whose epoch has ended, and returns its writes. The next epoch
/// searches for all expired keys again.
pub(super) fn withdraw(queue: Queue, out: &mut Outputs) -> Vec<Submission> {
    let mut writes = Vec::new();
    for waiter in queue.into_waiters() {
        match waiter.work {
            Work::Write(submission) => writes.push(submission),
            Work::Prepare(from, prepare) => {
                out.transactions
                    .push(from.vote(&prepare, Vote::Unavailable));
            }
            Work::Expiry { .. } | Work::Pause(..) => {}
        }
    }
    writes
}
