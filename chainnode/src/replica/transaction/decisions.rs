//! The records of a transaction's home: the decision (rule T6), the proof that there is none (T8),
//! and the forget (T9).

use bytes::Bytes;

use catena_proto::ids::Seq;
use catena_proto::internal::transaction::{
    AttemptId, Branch, BranchResult, DECISION_BYTES_MAX, Decision, Prepared, TransactionBody,
    TransactionRecord, Verdict, Vote,
};
use catena_proto::op::{Found, Outcome};
use catena_proto::record::Record;
use catena_proto::time::Mono;

use super::attempt::{Attempt, Progress};
use super::empty_record;
use super::io::Sender;
use super::participant::REPEAT_EVERY;
use super::parts::Part;
use super::resolutions::{Resolution, committed};
use crate::replica::write::record_batch::RecordBatch;
use crate::replica::{Mutant, Outputs, Refusal, Replica, Reply};

/// Returns the parts that hold locks.
fn prepared(attempt: &Attempt) -> impl Iterator<Item = (&Part, &Prepared)> {
    attempt
        .parts
        .iter()
        .filter_map(|(part, progress)| match progress {
            Progress::Voted(Vote::Prepared(prepared)) => Some((part, prepared)),
            _ => None,
        })
}

/// Returns the outcome of the votes, and its branch if that has effects. The keys get their
/// versions from the resolves, so the outcome has none.
fn tally(attempt: &Attempt) -> (Outcome, Option<Branch>) {
    let failures = attempt.parts.iter().filter_map(|(part, progress)| {
        let failed = match progress {
            Progress::Voted(Vote::Prepared(prepared)) => prepared.failed?,
            Progress::Voted(Vote::Failed(failed)) => *failed,
            _ => return None,
        };
        let no = part.conditions.get(usize::from(failed.no));
        Some((no.copied().unwrap_or_default(), failed.actual))
    });
    let version = Seq::ZERO;
    // The first failed condition in the request's order is reported, as by a batch in one shard.
    let (outcome, branch) = match failures.min() {
        None => (Outcome::Written { version }, Branch::Changes),
        Some((condition, actual)) if attempt.transaction.batch.otherwise.is_empty() => {
            return (Outcome::ConditionFailed { condition, actual }, None);
        }
        Some((condition, actual)) => {
            let outcome = Outcome::Otherwise {
                version,
                condition,
                actual,
            };
            (outcome, Branch::Otherwise)
        }
    };
    // A change that fails in one part, such as an overflow, discards the effects of all parts.
    let mut with_effects = None;
    for (_, vote) in prepared(attempt) {
        match vote.branches[branch as usize] {
            BranchResult::NoEffects => {}
            BranchResult::HasEffects => with_effects = Some(branch),
            BranchResult::Failed(error) => return (error, None),
        }
    }
    (outcome, with_effects)
}

/// Returns the rows that the parts have read, in the order of the request.
fn found(attempt: &Attempt) -> Found {
    let mut rows = vec![None; attempt.transaction.batch.reads.len()];
    for (part, vote) in prepared(attempt) {
        for (no, row) in part.reads.iter().zip(&vote.found) {
            rows[usize::from(*no)].clone_from(row);
        }
    }
    (!rows.is_empty()).then(|| rows.into())
}

impl Replica {
    /// T6: logs the outcome of an attempt whose votes are complete. The reply follows the commit.
    pub(super) fn decide(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
        mut attempt: Attempt,
        out: &mut Outputs,
    ) {
        self.mutant.require(
            || attempt.id.origin == self.origin() && !attempt.awaits_vote(),
            "T6: an attempt is decided in its own term, after its last vote",
        );
        let (outcome, branch) = tally(&attempt);
        self.mutant.require(
            || branch.is_none() || prepared(&attempt).count() == attempt.parts.len(),
            "T6: a decision has the locks of all parts",
        );
        let (request, to) = (
            attempt.submission.request.id,
            attempt.submission.request.reply_to,
        );
        let decision = branch.map(|branch| Decision {
            attempt: attempt.id,
            home: attempt.transaction.home_key(),
            branch,
            parts: Vec::from_iter(
                prepared(&attempt).map(|(part, vote)| (part.span.clone(), vote.position)),
            ),
        });
        let bytes = decision
            .clone()
            .map(|decision| TransactionRecord::Decision(decision).encode());
        match self.admit_outcome(batch, &attempt, bytes.as_ref(), out) {
            Ok(true) => {}
            Ok(false) => return attempt.release(out),
            Err(refusal) => return attempt.refuse(refusal, out),
        }
        let found = found(&attempt);
        let record = Record {
            request,
            outcome,
            ..empty_record(batch)
        };
        let seq = batch.next;
        self.transactions.counts.decided += 1;
        if let Some((decision, bytes)) = decision.zip(bytes) {
            // T6: the commit of this record commits the transaction. It also holds the session's
            // result, so no failover can leave one without the other.
            self.add_opening(batch, record, &bytes);
            self.begin_resolution(now, batch, &decision, seq);
        } else if self.has_mutant(Mutant::ReadOnlySkipsDecision) {
            attempt.release(out);
            return out.replies.push(Reply::done(to, outcome, found));
        } else {
            // T6: if this record commits, no other head has responded to a query before it, so all
            // locks were held at once. The parts have nothing to apply, and can release them now.
            self.add(batch, record);
            attempt.release(out);
        }
        self.waiters.push(to, (seq, outcome, found));
    }

    /// Checks that an attempt's outcome can be logged. Returns false if its session has one
    /// already.
    fn admit_outcome(
        &mut self,
        batch: &mut RecordBatch,
        attempt: &Attempt,
        decision: Option<&Bytes>,
        out: &mut Outputs,
    ) -> Result<bool, Refusal> {
        let (shard, request) = (self.id.shard, &attempt.submission.request);
        // T6: the session is checked again, because it may have been closed, or have got a result,
        // while the votes were outstanding.
        if let Some(id) = request.id
            && !self.has_mutant(Mutant::RetryRunsAgain)
            && self.reply_to_retry(id, request.reply_to, out)?
        {
            return Ok(false);
        }
        self.write_refusal().map_or(Ok(()), Err)?;
        if decision.is_some_and(|bytes| bytes.len() > DECISION_BYTES_MAX) {
            return Err(Refusal::TooManyShards);
        }
        if decision.is_some_and(|bytes| !self.transactions.table.has_room_for(bytes.len()))
            || (!attempt.transaction.batch.reads.is_empty()
                && self.waiters.found_bytes() > self.memory.pending)
        {
            return Err(Refusal::Overloaded { shard });
        }
        if let Some(id) = request.id {
            self.evict_for_result(batch, id)?;
        }
        Ok(true)
    }

    /// T7: resolves the home's own part at once, since its record follows the decision in one log.
    /// The other parts get the decision after its commit.
    fn begin_resolution(
        &mut self,
        now: Mono,
        batch: &mut RecordBatch,
        decision: &Decision,
        seq: Seq,
    ) {
        let attempt = decision.attempt;
        let repeat_at = now.plus(REPEAT_EVERY);
        let mut resolution = Resolution::new(decision, self.position_at(seq), repeat_at);
        if !self.has_unlogged_split()
            && self.resolve(batch, attempt, resolution.verdict())
            && let Some(chain) = self.chain()
        {
            resolution.acknowledge(&chain.range, self.position_at(batch.next.prev()));
        }
        let head = &mut self.transactions.head;
        // T7: a failover could still truncate the decision, so no other shard may get it before its
        // commit.
        for message in resolution.messages(attempt) {
            head.outbox.push(batch.next.prev(), message);
        }
        head.resolutions.insert(attempt, resolution);
    }

    /// T9: takes up the decisions that this head has inherited, and repeats overdue resolves.
    pub(super) fn resume_resolutions(&mut self, now: Mono, out: &mut Outputs) {
        // T7: only a committed decision may be delivered, and a new head knows which ones are
        // committed only after its barrier (S2).
        let Some(committed) = self.acknowledgeable() else {
            return;
        };
        let table = &self.transactions.table;
        for attempt in table.decisions() {
            if !self.transactions.head.resolutions.contains(attempt)
                && let Some((seq, decision)) = table.decision(attempt)
                && seq <= committed
                && table.is_open(seq)
                && !self.has_mutant(Mutant::DecisionNotResumed)
            {
                if self.accepts_key(&decision.home) {
                    let resolution = Resolution::new(decision, self.position_at(seq), now);
                    self.transactions
                        .head
                        .resolutions
                        .insert(attempt, resolution);
                } else {
                    // T10: the other half of a split has a copy, and delivers it.
                    self.transactions.head.resolutions.insert_complete(attempt);
                }
            }
        }
        self.transactions
            .head
            .resolutions
            .repeat(now, committed, out);
    }

    /// T9: closes the decisions that no shard can ask for any more.
    pub(super) fn forget_resolved(&mut self, batch: &mut RecordBatch) {
        // T10: the child of a split must inherit the decisions whose home key it takes.
        if self.has_unlogged_split() {
            return;
        }
        while let Some((attempt, resolves)) = self.transactions.head.resolutions.pop_complete() {
            if let Some((opened, _)) = self.transactions.table.decision(attempt) {
                let (record, forget) = (
                    empty_record(batch),
                    TransactionRecord::Forget { attempt, resolves },
                );
                self.add_closing(batch, record, opened, &forget);
            }
        }
    }

    /// T8: sends the verdict of an attempt that is not active, once a new record is committed.
    pub(super) fn on_query(
        &mut self,
        batch: &mut RecordBatch,
        from: Sender,
        attempt: AttemptId,
        home: &Bytes,
        out: &mut Outputs,
    ) {
        let is_active = self.transactions.coordinator.attempts().is_active(attempt)
            && !self.has_mutant(Mutant::ActiveReportedAborted)
            && (attempt.origin == self.origin()
                || !self.has_mutant(Mutant::DecideAfterEpochChange));
        // T8: an active attempt may still commit, and only the shard with the home key can have its
        // decision. The participant asks again.
        if is_active || !self.accepts_key(home) || self.is_outbox_full() {
            return;
        }
        let verdict = match self.transactions.table.decision(attempt) {
            Some((seq, decision)) => committed(decision, self.position_at(seq)),
            // Presumed abort: an attempt that is not active never gets a decision (T2), and a
            // decision is forgotten only after every shard has resolved it (T9).
            None => Verdict::Undecided {
                at: self.prove_epoch_with_new_record(batch),
            },
        };
        let response = from.respond(TransactionBody::Resolve { attempt, verdict });
        if self.has_mutant(Mutant::StatusBeforeCommit) {
            return out.transactions.push(response);
        }
        // T8: this replica may have been replaced by a head that has logged the decision. The
        // response waits for a new commit, which a replaced head cannot achieve.
        let seq = self.prove_epoch(batch);
        self.transactions.head.outbox.push(seq, response);
    }
}
