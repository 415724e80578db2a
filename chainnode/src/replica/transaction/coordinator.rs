//! The home's attempts to commit a transaction (rules T1, T2, T4 to T6).
//!
//! An attempt exists only in this head's memory. Removing it from [`Attempts`] without a decision is
//! the abort: the messages that follow only spare the participants a query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::{Origin, ShardId};
use catena_proto::internal::batch_overhead_bytes;
use catena_proto::internal::transaction::{
    AttemptId, PreparePart, Transaction, TransactionBody, Verdict, Vote,
};
use catena_proto::level::Level;
use catena_proto::limits;
use catena_proto::op::{Command, RequestId};
use catena_proto::range::printable;
use catena_proto::time::Mono;

use super::io::TransactionOutput;
use super::participant::PREPARE_WAIT;
use super::parts::{Divide, DivideError, Part};
use super::{OPERATION_BYTES, give_up_at};
use crate::replica::write::head::Batch;
use crate::replica::{Mutant, Outputs, Refusal, Replica, Reply, Request, Submission};

/// Maximum transactions that one head coordinates at a time.
const ATTEMPTS_MAX: usize = 8192;
/// Time for the votes of a first attempt. It doubles with each timeout, for slow disks and networks.
const VOTE_TIMEOUT_MIN: Duration = Duration::from_millis(500);
pub(super) const VOTE_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// Additional time for the votes, for each byte of a transaction: about 2 s for the largest.
const VOTE_TIME_PER_BYTE: Duration = Duration::from_nanos(250);
/// Delay of a vote or a timer, from which a refusal names that as its cause.
const LATE_AFTER: Duration = Duration::from_millis(200);
/// The longest part of a key that a refusal shows, in bytes.
const KEY_SHOWN_BYTES_MAX: usize = 64;

/// The transactions that this head coordinates, each with its current attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    by_no: BTreeMap<u64, Attempt>,
    by_request: BTreeMap<RequestId, u64>,
    bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) id: AttemptId,
    /// The client's request. Its command has moved to `transaction`.
    pub(super) submission: Submission,
    pub(super) transaction: Arc<Transaction>,
    /// The parts in key order; empty until the transaction is divided.
    pub(super) parts: Vec<(Part, Progress)>,
    /// The arrival of the request.
    since: Mono,
    give_up_at: Mono,
    /// The time at which the attempt fails without a further vote. It is over once this has passed.
    timeout_at: Mono,
    vote_timeout: Duration,
    /// True after a conflict: the parts then wait for their locks, one after the other.
    is_ordered: bool,
    /// The start of the part that the last attempt could not reach; `None` after a conflict. This
    /// attempt locks nothing else until that part has voted.
    unreachable: Option<Bytes>,
    /// The start of the part with the last conflict, and the refusal that describes that.
    conflict: Option<(Bytes, Refusal)>,
    /// The time at which the latest prepare was sent.
    sent_at: Mono,
    /// The memory of the transaction, and of the rows that its parts have read, in bytes.
    bytes: usize,
    found_bytes: usize,
}

/// The state of one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Unsent,
    Sent,
    Voted(Vote),
}

impl Attempts {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_no.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.by_no.len()
    }

    pub(super) fn is_active(&self, id: AttemptId) -> bool {
        self.by_no
            .get(&id.no)
            .is_some_and(|attempt| attempt.id == id)
    }

    fn insert(&mut self, attempt: Attempt) {
        if let Some(request) = attempt.submission.request.id {
            self.by_request.insert(request, attempt.id.no);
        }
        self.bytes += attempt.bytes + attempt.found_bytes;
        self.by_no.insert(attempt.id.no, attempt);
    }

    fn remove(&mut self, no: u64) -> Option<Attempt> {
        let attempt = self.by_no.remove(&no)?;
        if let Some(request) = attempt.submission.request.id {
            self.by_request.remove(&request);
        }
        self.bytes -= attempt.bytes + attempt.found_bytes;
        Some(attempt)
    }

    /// Aborts all attempts, and returns their requests.
    pub(super) fn withdraw(self, out: &mut Outputs) -> Vec<Submission> {
        let abort = |mut attempt: Attempt| {
            attempt.release(out);
            let transaction = Arc::unwrap_or_clone(attempt.transaction);
            attempt.submission.request.command = Command::Transaction(transaction);
            attempt.submission
        };
        self.by_no.into_values().map(abort).collect()
    }
}

impl Attempt {
    /// Asks the parts that may hold or await locks to release them.
    pub(super) fn release(&mut self, out: &mut Outputs) {
        self.found_bytes = 0;
        for (part, progress) in self.parts.drain(..) {
            // A head that lost its epoch votes so for a prepare that it has logged.
            if let Progress::Sent | Progress::Voted(Vote::Prepared(_) | Vote::Unavailable) =
                progress
            {
                let (attempt, verdict) = (self.id, Verdict::Aborted);
                out.transactions.push(TransactionOutput::Send {
                    key: part.span.start,
                    body: TransactionBody::Resolve { attempt, verdict },
                });
            }
        }
    }

    pub(super) fn refuse(mut self, refusal: Refusal, out: &mut Outputs) {
        self.release(out);
        out.replies
            .push(Reply::refused(self.submission.request.reply_to, refusal));
    }

    /// T4, T5: sends `count` prepares, from the part `first` on. None is ever sent again.
    fn send_prepares(&mut self, now: Mono, first: usize, count: usize, out: &mut Outputs) {
        let whole = &self.transaction.batch;
        let unsent = (0..)
            .zip(&mut self.parts)
            .skip(first)
            .filter(|(_, (_, progress))| *progress == Progress::Unsent);
        for (part_no, (part, progress)) in unsent.take(count) {
            *progress = Progress::Sent;
            let prepare = PreparePart {
                attempt: self.id,
                home: self.transaction.home_key(),
                part_no,
                part: std::mem::take(&mut part.transaction),
                age: self.is_ordered.then(|| now.since(self.since)),
                stops_at_failure: whole.otherwise.is_empty() && whole.reads.is_empty(),
            };
            out.transactions.push(TransactionOutput::Send {
                key: part.span.start.clone(),
                body: TransactionBody::Prepare(prepare),
            });
        }
        let wait = if self.is_ordered {
            PREPARE_WAIT
        } else {
            Duration::ZERO
        };
        self.timeout_at = now.plus(wait + self.vote_timeout);
        self.sent_at = now;
    }

    /// Returns true if a vote is outstanding.
    fn awaits_vote(&self) -> bool {
        (self.parts.iter()).any(|(_, progress)| *progress == Progress::Sent)
    }

    /// Returns the start of a part whose vote is outstanding. The home's own comes first, because
    /// all parts seem silent to a head that is cut off.
    fn silent_part(&self) -> Option<&Bytes> {
        let home = self.transaction.home_key();
        let silent = (self.parts.iter()).filter(|(_, progress)| *progress == Progress::Sent);
        let first = silent.min_by_key(|(part, _)| !part.span.contains(&home));
        first.map(|(part, _)| &part.span.start)
    }

    /// Returns the reason why the request has not been decided in time.
    fn failure(&self, now: Mono) -> Refusal {
        let home = self.transaction.home_key();
        // This head has missed its timer, and so may have missed the votes.
        if now.since(self.due_at()) >= LATE_AFTER {
            return unavailable(&home);
        }
        let is_late = now.since(self.sent_at) >= LATE_AFTER;
        let late = self.silent_part().filter(|_| is_late);
        match (&self.unreachable, &self.conflict) {
            (Some(key), _) => unavailable(key),
            (None, Some((key, locked))) if late.is_none_or(|late| late == key) => locked.clone(),
            (None, _) => unavailable(late.unwrap_or(&home)),
        }
    }

    /// Returns the time at which the attempt or its request ends without a further vote.
    fn due_at(&self) -> Mono {
        self.timeout_at.min(self.give_up_at)
    }
}

fn unavailable(key: &[u8]) -> Refusal {
    let key = printable(&key[..key.len().min(KEY_SHOWN_BYTES_MAX)]).into();
    Refusal::ShardUnavailable { key }
}

impl Replica {
    /// Returns true if a command needs the two-phase commit.
    #[inline]
    pub(crate) fn spans_shards(&self, command: &Command) -> bool {
        let Command::Transaction(transaction) = command else {
            return false;
        };
        !transaction.ranges.is_empty() || transaction.batch.keys().any(|key| !self.accepts_key(key))
    }

    /// T1, T2: starts the first attempt of a transaction, unless it has an active one.
    pub(super) fn coordinate(
        &mut self,
        now: Mono,
        mut submission: Submission,
        out: &mut Outputs,
    ) -> Result<(), Refusal> {
        let shard = self.id.shard;
        let request = &mut submission.request;
        let (Command::Transaction(transaction), _) = (&mut request.command, request.prior.take())
        else {
            return Err(Refusal::CrossShard { shard });
        };
        let transaction = std::mem::take(transaction);
        if !self.accepts_key(&transaction.home_key()) && !self.has_mutant(Mutant::AnyShardIsHome) {
            return Err(Refusal::OutOfRange { shard });
        }
        if self.level() < Level::RELEASE_0_4 {
            return Err(Refusal::TransactionsNeedLevel);
        }
        let give_up_at = give_up_at(now, submission.request.deadline);
        if self.join_attempt(&submission.request, give_up_at, out) {
            return Ok(());
        }
        let attempts = &self.transactions.head.attempts;
        if attempts.len() >= ATTEMPTS_MAX || attempts.bytes > self.memory.pending {
            return Err(Refusal::Overloaded { shard });
        }
        let bytes = transaction.bytes() + transaction.count() * OPERATION_BYTES;
        let attempt = Attempt {
            id: self.new_attempt_id(),
            submission,
            bytes,
            found_bytes: 0,
            transaction: Arc::new(transaction),
            parts: Vec::new(),
            since: now,
            give_up_at,
            timeout_at: now,
            vote_timeout: VOTE_TIMEOUT_MIN + VOTE_TIME_PER_BYTE * bytes as u32,
            is_ordered: false,
            unreachable: None,
            conflict: None,
            sent_at: now,
        };
        self.begin_attempt(now, attempt, out);
        Ok(())
    }

    /// T2: makes a retry wait for the active attempt of its request, in place of the earlier call.
    fn join_attempt(&mut self, retry: &Request, give_up_at: Mono, out: &mut Outputs) -> bool {
        if self.has_mutant(Mutant::RetryRunsAgain) {
            return false;
        }
        let attempts = &mut self.transactions.head.attempts;
        let no = retry.id.and_then(|id| attempts.by_request.get(&id));
        let Some(attempt) = no.and_then(|no| attempts.by_no.get_mut(no)) else {
            return false;
        };
        let request = &mut attempt.submission.request;
        out.replies
            .push(Reply::refused(request.reply_to, Refusal::Interrupted));
        (request.reply_to, request.deadline) = (retry.reply_to, retry.deadline);
        attempt.give_up_at = give_up_at;
        true
    }

    fn new_attempt_id(&mut self) -> AttemptId {
        AttemptId {
            no: self.transactions.next_no(),
            shard: self.id.shard,
            origin: self.origin(),
        }
    }

    /// Returns the origin of the records that this head creates now.
    pub(in crate::replica) fn origin(&self) -> Origin {
        Origin {
            epoch: self.epoch(),
            incarnation: self.id.incarnation,
        }
    }

    fn begin_attempt(&mut self, now: Mono, mut attempt: Attempt, out: &mut Outputs) {
        attempt.timeout_at = now.plus(attempt.vote_timeout);
        out.transactions.push(TransactionOutput::Divide(Divide {
            attempt_no: attempt.id.no,
            transaction: Arc::clone(&attempt.transaction),
        }));
        self.transactions.head.attempts.insert(attempt);
    }

    /// Aborts an attempt that has left the active ones, and gives its request the next ID.
    fn abort(&mut self, attempt: &mut Attempt, unreachable: Option<Bytes>, out: &mut Outputs) {
        attempt.release(out);
        let locate = unreachable.clone().map(TransactionOutput::Locate);
        out.transactions.extend(locate);
        (attempt.id, attempt.is_ordered) = (self.new_attempt_id(), unreachable.is_none());
        attempt.unreachable = unreachable;
        self.transactions.counts.aborted_attempts += 1;
    }

    /// Aborts an attempt that could not reach the shard of `key`. The next tick starts another.
    fn postpone(&mut self, now: Mono, mut attempt: Attempt, key: Bytes, out: &mut Outputs) {
        self.abort(&mut attempt, Some(key), out);
        attempt.timeout_at = now;
        self.transactions.head.attempts.insert(attempt);
    }

    pub(super) fn on_divided(
        &mut self,
        now: Mono,
        attempt_no: u64,
        parts: Result<Vec<Part>, DivideError>,
        out: &mut Outputs,
    ) {
        let Some(mut attempt) = self.transactions.head.attempts.remove(attempt_no) else {
            return;
        };
        let parts = match parts {
            Ok(parts) => parts,
            Err(DivideError::NoRoute(key)) => return self.postpone(now, attempt, key, out),
            Err(DivideError::TooManyShards) => return attempt.refuse(Refusal::TooManyShards, out),
        };
        attempt.parts = Vec::from_iter(parts.into_iter().map(|part| (part, Progress::Unsent)));
        let is_serial = attempt.is_ordered && !self.has_mutant(Mutant::UnorderedWaits);
        let (first, count) = match &attempt.unreachable {
            Some(key) => {
                let up_to_key = (attempt.parts).partition_point(|(part, _)| part.span.start <= key);
                (up_to_key.saturating_sub(1), 1)
            }
            None if is_serial => (0, 1),
            None => (0, usize::MAX),
        };
        let sent = out.transactions.len();
        attempt.send_prepares(now, first, count, out);
        if self.has_mutant(Mutant::PrepareResent) {
            out.transactions.extend_from_within(sent..);
        }
        self.transactions.head.attempts.insert(attempt);
    }

    pub(super) fn on_vote(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        (id, part_no): (AttemptId, u16),
        (shard, vote): (ShardId, Vote),
        out: &mut Outputs,
    ) {
        let attempts = &mut self.transactions.head.attempts;
        let active = attempts
            .by_no
            .get(&id.no)
            .filter(|attempt| attempt.id == id);
        let part = active.and_then(|attempt| attempt.parts.get(usize::from(part_no)));
        if !part.is_some_and(|(_, progress)| *progress == Progress::Sent) {
            return;
        }
        let Some(mut attempt) = attempts.remove(id.no) else {
            return;
        };
        let mut refusal = match &vote {
            Vote::Prepared(prepared) => {
                let values = prepared.found.iter().flatten().map(|row| row.value.len());
                attempt.found_bytes += values.sum::<usize>();
                let overhead = batch_overhead_bytes(attempt.transaction.batch.reads.len());
                let is_too_large = attempt.found_bytes + overhead > limits::BATCH_BYTES_MAX;
                is_too_large.then_some(Refusal::ReadsTooLarge)
            }
            Vote::Failed(_) | Vote::Conflict(_) | Vote::Unavailable => None,
            Vote::Overloaded => Some(Refusal::Overloaded { shard }),
            Vote::ReadsTooLarge => Some(Refusal::ReadsTooLarge),
            Vote::TooLarge => Some(Refusal::PartTooLarge { shard }),
            Vote::DiskFull(node) => Some(Refusal::ReadOnly { node: *node }),
            Vote::LogFull(node) => Some(Refusal::LogFull { node: *node }),
        };
        if attempt.found_bytes > 0 && attempts.bytes > 2 * self.memory.pending {
            refusal.get_or_insert(Refusal::Overloaded {
                shard: self.id.shard,
            });
        }
        let (part, progress) = &mut attempt.parts[usize::from(part_no)];
        let unreachable = (vote == Vote::Unavailable).then(|| part.span.start.clone());
        let (is_conflict, is_prepared) = (
            matches!(vote, Vote::Conflict(_)),
            matches!(vote, Vote::Prepared(_)),
        );
        if let Vote::Conflict(awaited) = vote {
            let locked = Refusal::Locked { shard, awaited };
            attempt.conflict = Some((part.span.start.clone(), locked));
        }
        *progress = Progress::Voted(vote);
        if let Some(refusal) = refusal {
            return attempt.refuse(refusal, out);
        }
        if let Some(key) = unreachable {
            return self.postpone(now, attempt, key, out);
        }
        if is_conflict {
            self.abort(&mut attempt, None, out);
            return self.begin_attempt(now, attempt, out);
        }
        if is_prepared {
            let count = if attempt.is_ordered { 1 } else { usize::MAX };
            attempt.send_prepares(now, 0, count, out);
        }
        if attempt.awaits_vote() {
            self.transactions.head.attempts.insert(attempt);
        } else {
            self.decide(now, batch, attempt, out);
        }
    }

    /// Refuses the requests whose time is up, and replaces the attempts that are over.
    pub(super) fn poll_attempts(&mut self, now: Mono, out: &mut Outputs) {
        let attempts = self.transactions.head.attempts.by_no.values();
        let due = attempts.filter(|attempt| attempt.due_at() <= now);
        for no in Vec::from_iter(due.map(|attempt| attempt.id.no)) {
            let Some(mut attempt) = self.transactions.head.attempts.remove(no) else {
                continue;
            };
            if let Some(key) = attempt.silent_part().cloned()
                && (attempt.timeout_at <= now || !attempt.is_ordered)
            {
                attempt.vote_timeout = (attempt.vote_timeout * 2).min(VOTE_TIMEOUT_MAX);
                self.abort(&mut attempt, Some(key), out);
            }
            if attempt.give_up_at <= now {
                let failure = attempt.failure(now);
                attempt.refuse(failure, out);
            } else {
                // A division that is still to come must not meet the new attempt.
                attempt.id = self.new_attempt_id();
                self.begin_attempt(now, attempt, out);
            }
        }
    }
}
