//! One attempt of a transaction at its home, and the set of the active ones (rule T2).
//!
//! An attempt exists only in this head's memory. Removing it from [`Attempts`] without a decision
//! is the abort: the messages that follow only spare the participants a query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::Origin;
use catena_proto::op::{Command, RequestId};
use catena_proto::range::printable;
use catena_proto::time::Mono;
use catena_proto::transaction::{
    AttemptId, PreparePart, Transaction, TransactionBody, Verdict, Vote,
};

use super::obstacles::Obstacle;
use super::parts::Part;
use crate::replica::transaction::io::TransactionOutput;
use crate::replica::transaction::participant::PREPARE_WAIT;
use crate::replica::{Outputs, Refusal, Reply, Submission};

/// Delay after which a vote or a timer counts as late. A refusal then blames the late shard instead
/// of a lock.
const LATE_AFTER: Duration = Duration::from_millis(200);
/// The longest part of a key that a refusal shows, in bytes.
const KEY_SHOWN_BYTES_MAX: usize = 64;

/// The transactions that this head coordinates, each with its current attempt.
#[derive(Clone, Debug, Default)]
pub(in crate::replica::transaction) struct Attempts {
    pub(in crate::replica::transaction) by_no: BTreeMap<u64, Attempt>,
    pub(super) by_request: BTreeMap<RequestId, u64>,
    pub(super) bytes: usize,
}

#[derive(Clone, Debug)]
pub(in crate::replica::transaction) struct Attempt {
    pub(super) id: AttemptId,
    /// The client's request. Its command has moved to `transaction`.
    pub(in crate::replica::transaction) submission: Submission,
    pub(in crate::replica::transaction) transaction: Arc<Transaction>,
    /// The parts in key order; empty until the transaction is divided.
    pub(super) parts: Vec<(Part, Progress)>,
    /// The arrival of the request, or of its first try if this head has refused that (Q8).
    pub(super) since: Mono,
    pub(super) give_up_at: Mono,
    /// The time at which the attempt fails without a further vote. It is over once this has passed.
    pub(super) timeout_at: Mono,
    pub(super) vote_timeout: Duration,
    /// True after a conflict: the parts then wait for their locks, one after the other.
    pub(super) is_ordered: bool,
    /// The obstacle that the attempt probes with its only prepare, or waits for without parts (Q7).
    pub(super) obstacle: Option<Obstacle>,
    /// True if a tick has chosen this attempt to probe its obstacle. It then does so even if a new
    /// attempt has just probed.
    pub(super) may_probe: bool,
    /// The start of the part that the last attempt could not reach; `None` after a conflict.
    pub(super) unreachable: Option<Bytes>,
    /// The start of the part with the last conflict, and the refusal that describes that.
    pub(super) conflict: Option<(Bytes, Refusal)>,
    /// The time at which the latest prepare was sent.
    pub(super) sent_at: Mono,
    /// The memory of the transaction, and of the rows that its parts have read, in bytes.
    pub(super) bytes: usize,
    pub(super) found_bytes: usize,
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
    pub(in crate::replica::transaction) fn is_empty(&self) -> bool {
        self.by_no.is_empty()
    }

    pub(in crate::replica::transaction) fn len(&self) -> usize {
        self.by_no.len()
    }

    pub(super) fn is_active(&self, id: AttemptId) -> bool {
        self.by_no
            .get(&id.no)
            .is_some_and(|attempt| attempt.id == id)
    }

    pub(super) fn insert(&mut self, attempt: Attempt) {
        if let Some(request) = attempt.submission.request.id {
            self.by_request.insert(request, attempt.id.no);
        }
        self.bytes += attempt.bytes + attempt.found_bytes;
        let replaced = self.by_no.insert(attempt.id.no, attempt);
        assert!(replaced.is_none(), "T2: no ID of an attempt is used twice");
    }

    pub(super) fn remove(&mut self, no: u64) -> Option<Attempt> {
        let attempt = self.by_no.remove(&no)?;
        if let Some(request) = attempt.submission.request.id {
            self.by_request.remove(&request);
        }
        self.bytes -= attempt.bytes + attempt.found_bytes;
        Some(attempt)
    }

    /// Asserts that the index and the size fit the attempts, and that the oldest attempt has this
    /// head's `origin`. It visits no other attempt.
    pub(in crate::replica::transaction) fn check_invariants(&self, origin: Origin) {
        let oldest = self.by_no.first_key_value();
        assert!(
            oldest.is_none_or(|(_, attempt)| attempt.id.origin == origin),
            "T2: an attempt is active only in the epoch in which it began"
        );
        assert!(
            self.by_request.len() <= self.by_no.len() && (!self.is_empty() || self.bytes == 0),
            "T2: a request has at most one active attempt"
        );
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
    pub(in crate::replica::transaction) fn release(&mut self, out: &mut Outputs) {
        self.found_bytes = 0;
        for (part, progress) in self.parts.drain(..) {
            // A head whose epoch has ended votes `Unavailable` even for a prepare that it has
            // logged.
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

    pub(in crate::replica::transaction) fn refuse(mut self, refusal: Refusal, out: &mut Outputs) {
        self.release(out);
        out.replies
            .push(Reply::refused(self.submission.request.reply_to, refusal));
    }

    /// T4, T5: sends `count` prepares, from the part `first` on. None is ever sent again.
    pub(super) fn send_prepares(
        &mut self,
        now: Mono,
        first: usize,
        count: usize,
        out: &mut Outputs,
    ) {
        let batch = &self.transaction.batch;
        let unsent = (0..)
            .zip(&mut self.parts)
            .skip(first)
            .filter(|(_, (_, progress))| *progress == Progress::Unsent);
        for (part_no, (part, progress)) in unsent.take(count) {
            // T4: a second copy could arrive after the resolve and lock the keys again, with other
            // effects than those that the home has decided on.
            *progress = Progress::Sent;
            let prepare = PreparePart {
                attempt: self.id,
                home: self.transaction.home_key(),
                part_no,
                part: std::mem::take(&mut part.transaction),
                // Q1: an age, unlike a time, means the same on another node's clock. T5: without
                // one, the prepare does not wait.
                age: self.is_ordered.then(|| now.since(self.since)),
                // T3: a failed condition then decides the outcome, and no other part has a result
                // to add.
                stops_at_failure: batch.otherwise.is_empty() && batch.reads.is_empty(),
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

    /// Returns the parts in the given state.
    pub(super) fn parts_in(&self, state: Progress) -> impl Iterator<Item = &Part> {
        let parts = self.parts.iter();
        parts.filter_map(move |(part, progress)| (*progress == state).then_some(part))
    }

    /// Returns true if a vote is outstanding.
    pub(super) fn awaits_vote(&self) -> bool {
        self.parts_in(Progress::Sent).next().is_some()
    }

    /// Returns the start of a part whose vote is outstanding. The home's own comes first, because
    /// all parts seem silent to a partitioned head.
    pub(super) fn silent_part(&self) -> Option<&Bytes> {
        let home = self.transaction.home_key();
        let silent = self.parts_in(Progress::Sent);
        let first = silent.min_by_key(|part| !part.span.contains(&home));
        first.map(|part| &part.span.start)
    }

    /// Returns the reason why the request has not been decided in time.
    pub(super) fn failure(&self, now: Mono) -> Refusal {
        let home = self.transaction.home_key();
        // This head has missed its timer, and so may have missed the votes.
        if now.since(self.due_at()) >= LATE_AFTER {
            return unavailable(&home);
        }
        let is_late = now.since(self.sent_at) >= LATE_AFTER;
        let late = if is_late { self.silent_part() } else { None };
        match (&self.unreachable, &self.conflict) {
            (Some(key), _) => unavailable(key),
            (None, Some((key, locked))) if late.is_none_or(|late| late == key) => locked.clone(),
            (None, _) => unavailable(late.unwrap_or(&home)),
        }
    }

    /// Returns the time at which the attempt or its request ends without a further vote.
    pub(super) fn due_at(&self) -> Mono {
        self.timeout_at.min(self.give_up_at)
    }
}

fn unavailable(key: &[u8]) -> Refusal {
    let key = printable(&key[..key.len().min(KEY_SHOWN_BYTES_MAX)]).into();
    Refusal::ShardUnavailable { key }
}
