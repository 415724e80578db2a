//! Transactions across shards (rules T): two-phase commit with presumed abort, whose coordinator is
//! the head of one of the shards. See `docs/internals/transactions.md`.
//!
//! | module | purpose |
//! |---|---|
//! | `io` | what a replica asks of its node, and the responses |
//! | `table`, `lock_index` | the open prepares and decisions, and their locks (T10) |
//! | `parts` | the home's division of a transaction |
//! | `attempt`, `coordinator` | the home's attempts to commit it (T2, T4, T5) |
//! | `decisions`, `resolutions` | the home's records, and their delivery (T6 to T9) |
//! | `participant`, `evaluate` | preparing and resolving one part (T3, T7) |
//! | `lock_ages` | the queries for locks that are not resolved in time (T8) |
//! | `queue`, `waiting` | the requests that wait at the head for locks, turns or rows (Q1, Q6) |
//! | `ranks`, `conflicts` | the order of those requests, and who waits for whom (Q1, Q8) |
//! | `turns` | the turns of clients on contended keys (Q2 to Q4) |
//! | `obstacles` | the home's memory of shards and locks that have failed attempts (Q7) |
//! | `term` | the head's identity and limits |
//! | `outbox` | the messages that wait for a commit |
//! | `status` | the locks as reads and operators see them (T11, T12) |

mod attempt;
mod conflicts;
mod coordinator;
mod decisions;
mod evaluate;
pub(super) mod io;
mod lock_ages;
mod lock_index;
mod obstacles;
mod outbox;
mod participant;
pub(super) mod parts;
mod queue;
mod ranks;
mod resolutions;
pub(super) mod status;
pub(super) mod table;
mod term;
#[cfg(test)]
mod tests;
mod turns;
mod waiting;

use std::time::Duration;

use catena_proto::ids::{Epoch, NodeId, Origin, Seq};
use catena_proto::internal::transaction::{
    LogPosition, OpenRecord, Transaction, TransactionBody, TransactionMessage, TransactionPayload,
    TransactionRecord, Vote,
};
use catena_proto::internal::turn::concerns_turn;
use catena_proto::level::Level;
use catena_proto::op::{Command, Outcome};
use catena_proto::record::{Record, SessionChange};
use catena_proto::time::Mono;

use self::conflicts::Conflicts;
use self::coordinator::Coordinator;
use self::io::{Sender, TransactionInput};
use self::ranks::Ranks;
use self::resolutions::Resolutions;
use self::term::Term;

use self::lock_ages::LockAges;
use self::outbox::Outbox;
use self::queue::Queue;
use self::status::TransactionCounts;
use self::table::Table;
use super::write::record_batch::{RecordBatch, session_record};
use super::{Mutant, Outputs, Refusal, Replica, Reply, Submission, Timer};

/// Interval at which a head with transactions checks their timeouts, and repeats an attempt that
/// found a shard unavailable.
const TICK: Duration = Duration::from_millis(50);
/// The longest time that a request waits for locks or shards, whatever its deadline.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(30);

/// The memory of a condition, change, read or row beside its key and value, in bytes.
const OPERATION_BYTES: usize = 128;

/// A replica's state of transactions.
#[derive(Clone, Debug, Default)]
pub(super) struct Transactions {
    pub(super) table: Table,
    head: Head,
    /// The epoch that `head` belongs to.
    epoch: Epoch,
    coordinator: Coordinator,
    ranks: Ranks,
    counts: TransactionCounts,
}

/// The state that only a head has. It ends with the epoch (T2).
#[derive(Clone, Debug, Default)]
struct Head {
    resolutions: Resolutions,
    queue: Queue,
    outbox: Outbox,
    lock_ages: LockAges,
}

impl Transactions {
    pub(super) fn new(open: &[OpenRecord]) -> Self {
        Self {
            table: Table::new(open),
            ..Self::default()
        }
    }

    /// Returns true if a client waits for a lock or an attempt.
    pub(super) fn has_requests(&self) -> bool {
        !self.coordinator.attempts().is_empty() || !self.head.queue.is_empty()
    }

    /// Returns the position above which the search of a range still needs the overlay.
    pub(super) fn oldest_search(&self) -> Option<Seq> {
        self.head.queue.oldest_search()
    }

    #[inline]
    fn is_idle(&self) -> bool {
        self.table.is_empty() && !self.has_head_state()
    }

    /// Returns true if there are attempts, waiters, or messages that wait for a commit.
    #[inline]
    pub(super) fn has_head_state(&self) -> bool {
        self.has_requests() || !self.head.outbox.is_empty()
    }

    /// Asserts the invariants that hold between steps, in constant time. `origin` is that of a
    /// record created now, and `last` is the log's end.
    #[inline]
    pub(super) fn check_invariants(&self, origin: Origin, last: Seq) {
        assert!(
            self.epoch == origin.epoch,
            "T2: a term ends in the step that ends its epoch"
        );
        self.table.check_invariants(last);
        self.coordinator.attempts().check_invariants(origin);
        self.head.queue.check_invariants();
        self.head.outbox.check_invariants(last);
    }
}

/// Returns the memory that a transaction or a part takes while it waits, in bytes.
fn memory_of(transaction: &Transaction) -> usize {
    transaction.bytes() + transaction.turn_bytes() + transaction.count() * OPERATION_BYTES
}

/// Returns the time at which a request stops waiting. It leaves the client time to receive the
/// refusal, without which the outcome would be unknown.
pub(crate) fn give_up_at(now: Mono, deadline: Mono) -> Mono {
    let left = deadline.since(now);
    // A timeout is noticed at the next tick, so the margin is a few ticks. A short deadline keeps
    // three quarters of its time.
    now.plus((left - (left / 4).min(3 * TICK)).min(REQUEST_WAIT_MAX))
}

impl Replica {
    fn term(&self) -> Term {
        Term {
            shard: self.id.shard,
            origin: self.origin(),
            level: self.level,
            pending_bytes_max: self.memory.pending,
            mutant: self.mutant,
        }
    }

    #[inline]
    const fn conflicts(&self) -> Conflicts<'_> {
        Conflicts {
            table: &self.transactions.table,
            queue: &self.transactions.head.queue,
            level: self.level,
            mutant: self.mutant,
        }
    }

    /// Returns true if a command needs the two-phase commit.
    #[inline]
    pub(crate) fn spans_shards(&self, command: &Command) -> bool {
        let Command::Transaction(transaction) = command else {
            return false;
        };
        !transaction.ranges.is_empty() || transaction.batch.keys().any(|key| !self.accepts_key(key))
    }

    /// Returns true if a request cannot be evaluated at once, and [`Self::queue_or_coordinate`]
    /// must take it.
    #[inline]
    pub(super) fn needs_queue_or_coordinator(&self, command: &Command) -> bool {
        concerns_turn(command)
            || self.spans_shards(command)
            || self.conflicts().has_conflict(command)
    }

    /// Starts to coordinate a transaction, or passes a request through the queue.
    /// [`Self::run_waiters`] must follow.
    pub(super) fn queue_or_coordinate(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
        mut submission: Submission,
        out: &mut Outputs,
    ) -> Result<(), Refusal> {
        if self.spans_shards(&submission.request.command) {
            return self.coordinate(now, submission, out);
        }
        match &mut submission.request.command {
            Command::Turn(turn) => {
                self.check_span(turn)?;
                if let Some(token) = turn.renew {
                    let term = self.term();
                    let queue = &mut self.transactions.head.queue;
                    queue.renew_turn(now, term, token, turn)?;
                    let (to, granted) = (submission.request.reply_to, Outcome::Granted(token));
                    out.replies.push(Reply::done(to, granted, None));
                    return Ok(());
                }
            }
            Command::Transaction(transaction) => self.fail_conditions_on_lost_rows(transaction),
            _ => {}
        }
        self.admit_request(now, batch, submission, out);
        Ok(())
    }

    /// T1: checks that this head is the home of a transaction, and starts to coordinate it.
    fn coordinate(
        &mut self,
        now: Mono,
        mut submission: Submission,
        out: &mut Outputs,
    ) -> Result<(), Refusal> {
        let shard = self.id.shard;
        // Each part reads its own rows once its locks are free.
        submission.request.prior = None;
        let Command::Transaction(transaction) = &mut submission.request.command else {
            return Err(Refusal::CrossShard { shard });
        };
        let transaction = std::mem::take(transaction);
        // T1: participants send their queries to the shard of the home key. If another shard
        // decided, the queries would find no decision, and the participants would abort.
        if !self.accepts_key(&transaction.home_key()) && !self.has_mutant(Mutant::AnyShardIsHome) {
            return Err(Refusal::OutOfRange { shard });
        }
        if transaction.is_within_one_shard() {
            return Err(Refusal::CrossShard { shard });
        }
        if self.level() < Level::RELEASE_0_4 {
            return Err(Refusal::TransactionsNeedLevel);
        }
        let term = self.term();
        let Transactions {
            coordinator, ranks, ..
        } = &mut self.transactions;
        coordinator.begin(now, term, ranks, submission, transaction, out)
    }

    /// Handles messages and responses in order, and appends the resulting records as one group.
    pub(super) fn on_transactions(
        &mut self,
        now: Mono,
        inputs: Vec<TransactionInput>,
        out: &mut Outputs,
    ) {
        // T3: a vote needs a record, so a replica that cannot log refuses the prepare. The home
        // then need not wait for its timeout.
        if let Some(refusal) = self.head_refusal() {
            for input in inputs {
                match input {
                    // The timer runs the waiter once the head can log again.
                    TransactionInput::Rows { waiter, rows } => {
                        self.transactions.head.queue.on_rows(waiter, rows);
                    }
                    input => refuse(input, &refusal, out),
                }
            }
            return;
        }
        self.record_activity(now, out);
        let mut batch = self.begin_records(now);
        for input in inputs {
            match input {
                TransactionInput::Message { from, message } => {
                    self.on_transaction_message(now, &mut batch, from, message, out);
                }
                TransactionInput::Divided { attempt_no, parts } => {
                    let term = self.term();
                    let ranks = &mut self.transactions.ranks;
                    let coordinator = &mut self.transactions.coordinator;
                    coordinator.on_divided(now, term, ranks, attempt_no, parts, out);
                }
                TransactionInput::Rows { waiter, rows } => {
                    self.transactions.head.queue.on_rows(waiter, rows);
                }
            }
            // Q1: the waiters that this input has unblocked run before the next input, which is
            // younger.
            self.run_waiters(now, &mut batch, out);
        }
        // T9: forgets share the sync of other records, or wait for the timer. Logged alone, they
        // would make the next request wait for their sync.
        if batch.next > self.log.last().next() {
            self.forget_resolved(&mut batch);
        }
        self.finish_records(now, batch, out);
    }

    fn on_transaction_message(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
        node: NodeId,
        message: TransactionMessage,
        out: &mut Outputs,
    ) {
        self.mutant.require(
            || self.head_refusal().is_none(),
            "T1, T3: only a head that can log handles messages",
        );
        let shard = message.sender;
        let from = Sender { node, shard };
        match message.body {
            TransactionBody::Prepare(prepare) => self.on_prepare(now, batch, from, prepare, out),
            TransactionBody::Vote {
                attempt,
                part_no,
                vote,
            } => {
                let term = self.term();
                let ranks = &mut self.transactions.ranks;
                let coordinator = &mut self.transactions.coordinator;
                let complete =
                    coordinator.on_vote(now, term, ranks, (attempt, part_no), (shard, vote), out);
                if let Some(attempt) = complete {
                    self.decide(now, batch, attempt, out);
                }
            }
            TransactionBody::Resolve { attempt, verdict } => {
                self.on_resolve(batch, from, (attempt, verdict), out);
            }
            TransactionBody::Resolved {
                attempt,
                range,
                position,
            } => {
                let resolutions = &mut self.transactions.head.resolutions;
                resolutions.on_resolved(attempt, &range, position, self.mutant, out);
            }
            TransactionBody::Query { attempt, home } => {
                self.on_query(batch, from, attempt, &home, out);
            }
            TransactionBody::Pause { id, range } => self.on_pause(now, batch, from, id, range, out),
            TransactionBody::Resume(id) => self.transactions.head.queue.end_pause(from, id),
            // These are for the node.
            TransactionBody::Paused(_) | TransactionBody::Locate(_) | TransactionBody::Route(_) => {
            }
        }
    }

    pub(super) fn on_transaction_timer(&mut self, now: Mono, out: &mut Outputs) {
        self.transactions.ranks.expire_ages(now);
        self.expire_waiters(now, out);
        let term = self.term();
        let Transactions {
            table,
            head,
            coordinator,
            ranks,
            ..
        } = &mut self.transactions;
        coordinator.poll(now, term, ranks, out);
        head.lock_ages
            .poll(now, table, &mut head.queue, self.mutant, out);
        head.queue.stall_long_turns(now);
        if self.head_refusal().is_none() {
            self.resume_resolutions(now, out);
            let mut batch = self.begin_records(now);
            self.run_waiters(now, &mut batch, out);
            self.forget_resolved(&mut batch);
            self.finish_records(now, batch, out);
        }
    }

    /// Ends a term that is over, and sends the messages whose records are committed. Runs after
    /// every step.
    #[inline]
    pub(super) fn advance_transactions(&mut self, now: Mono, out: &mut Outputs) {
        let epoch = self.epoch();
        let is_new_epoch = std::mem::replace(&mut self.transactions.epoch, epoch) != epoch;
        if !self.transactions.is_idle() {
            self.advance_open_transactions(now, is_new_epoch, out);
        }
    }

    fn advance_open_transactions(&mut self, now: Mono, is_new_epoch: bool, out: &mut Outputs) {
        let is_leading = self.is_head() && !self.is_fenced();
        // T2: this holds for a head that stays the head, too. A split may have taken an attempt's
        // home key, and the child would report the attempt as aborted (T8).
        if is_new_epoch || !is_leading {
            self.end_term(now, out);
        }
        let commit = self.commit();
        self.transactions.table.commit(commit);
        // T3, T7, T8: a vote, an acknowledgment or a verdict is a promise that the next head must
        // keep, so it leaves only after its record is committed.
        if let Some(last) = self.acknowledgeable() {
            self.transactions.head.outbox.send_up_to(last, out);
        }
        if is_leading {
            self.timers.arm(Timer::Transactions, now.plus(TICK), out);
        }
    }

    /// T2: drops this head's attempts, waiters and unsent messages. None of their requests has had
    /// an effect yet, so each is submitted again like a new one.
    pub(super) fn end_term(&mut self, now: Mono, out: &mut Outputs) {
        let head = std::mem::take(&mut self.transactions.head);
        head.outbox.withdraw(out);
        let mut requests = waiting::withdraw(head.queue, out);
        requests.extend(self.transactions.coordinator.end_term(self.mutant, out));
        self.transactions.ranks.forget_ages();
        if !requests.is_empty() {
            self.on_requests(now, requests, out);
        }
    }

    /// J2: logs the forgets that would wait for the next tick. Returns true if no record is open,
    /// which the seal requires, because the right shard of a merge hands over none.
    pub(super) fn drain_transactions(&mut self, now: Mono, out: &mut Outputs) -> bool {
        let mut batch = self.begin_records(now);
        self.forget_resolved(&mut batch);
        self.finish_records(now, batch, out);
        self.transactions.table.is_empty()
    }

    fn begin_records(&mut self, now: Mono) -> RecordBatch {
        self.renew_expiry(now);
        self.begin_batch(self.clock.at(now))
    }

    fn finish_records(&mut self, now: Mono, batch: RecordBatch, out: &mut Outputs) {
        if batch.next > self.log.last().next() {
            self.clock.tick(now);
            self.append_batch(batch, out);
        }
    }

    /// Adds a prepare or a decision, whose encoding is `bytes`, and returns its position.
    fn add_opening(&mut self, batch: &mut RecordBatch, record: Record, bytes: &[u8]) -> Seq {
        let closes = None;
        self.add_with(batch, record, Some(TransactionPayload { closes, bytes }))
    }

    /// Adds a record that closes the one at `opened`, and returns its position.
    fn add_closing(
        &mut self,
        batch: &mut RecordBatch,
        record: Record,
        opened: Seq,
        closing: &TransactionRecord,
    ) -> Seq {
        self.mutant.require(
            || self.transactions.table.is_open(opened),
            "T10: a record is closed once, and after it was opened",
        );
        let (closes, bytes) = (Some(opened), &closing.encode()[..]);
        self.add_with(batch, record, Some(TransactionPayload { closes, bytes }))
    }

    /// Returns the position of a record created in this step, and adds an empty one if there is
    /// none. Its commit proves that this replica was still the head, and had every committed
    /// record.
    fn prove_epoch(&mut self, batch: &mut RecordBatch) -> Seq {
        // Any record of this step will do, because it is newer than the request that needs the
        // proof.
        if batch.next == self.log.last().next() {
            let record = empty_record(batch);
            self.add(batch, record);
        }
        batch.next.prev()
    }

    /// Like [`Self::prove_epoch`], for a position that other shards log. It adds a record in any
    /// case, because a backup leaves out some others, and a restore would wait for them (T13).
    fn prove_epoch_with_new_record(&mut self, batch: &mut RecordBatch) -> LogPosition {
        let record = empty_record(batch);
        self.add(batch, record);
        self.position_at(batch.next.prev())
    }

    /// Returns the position of a record that this head has logged in this epoch.
    fn position_at(&self, seq: Seq) -> LogPosition {
        LogPosition {
            shard: self.id.shard,
            recovered: self.chain().map_or(Epoch::ZERO, |chain| chain.recovered),
            epoch: self.epoch(),
            seq,
        }
    }
}

/// Returns the next record of `batch`, without a request or effects.
const fn empty_record(batch: &RecordBatch) -> Record {
    let outcome = Outcome::Written {
        version: batch.next,
    };
    session_record(batch.at, outcome, SessionChange::None)
}

/// Responds to a prepare at a replica that cannot log. The senders of all other messages repeat
/// them, or do without a response.
fn refuse(input: TransactionInput, refusal: &Refusal, out: &mut Outputs) {
    if let TransactionInput::Message {
        from: node,
        message,
    } = input
        && let TransactionBody::Prepare(prepare) = &message.body
    {
        let shard = message.sender;
        let vote = Sender { node, shard }.vote(prepare, Vote::from(refusal));
        out.transactions.push(vote);
    }
}
