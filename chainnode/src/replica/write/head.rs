//! The head's write path: admission, deduplication of retries, evaluation and replies.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;
use catena_proto::ids::{LogTime, Origin, Seq};
use catena_proto::limits;
use catena_proto::limits::batch_overhead_bytes;
use catena_proto::op::{Command, Found, Outcome, RequestId, WriteOp};
use catena_proto::record::{Effect, NewValue, Record, SessionChange};
use catena_proto::time::Mono;
use catena_proto::transaction::{Transaction, batch_of};
use catena_proto::withdrawal::is_withdrawal;

use super::batch::{RecordContext, decide_batch, remove_kept_ttls};
use super::decide::{CurrentRow, ValueRef, decide, expires_after};
use super::growth::Proposal;
use super::record_batch::{Appender, RecordBatch, session_record};
use crate::replica::condition::{Condition, Ownership};
use crate::replica::session::RequestStatus;
use crate::replica::{
    KeyState, Mutant, Outputs, Persist, PrereadRows, Refusal, Replica, Reply, ReplyTo, Request,
    Submission, Writer,
};

/// The way by which a request comes to be evaluated (Q1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) enum Arrival {
    /// The request has just arrived, and may have to wait.
    New,
    /// The request has passed the queue, and nothing blocks it now.
    FromQueue,
}

impl Replica {
    /// Evaluates requests in order and appends them as one group, which `advance` forwards in the
    /// same step.
    pub(in crate::replica) fn on_requests(
        &mut self,
        now: Mono,
        requests: Vec<Submission>,
        out: &mut Outputs,
    ) {
        self.record_activity(now, out);
        // F2: a chain below its floor still looks at each request, because a retry must wait for
        // its first attempt.
        let is_refused = self.head_refusal().is_some() || self.is_overloaded();
        if is_refused && let Some(refusal) = self.write_refusal() {
            let refused = |submission: &Submission| {
                Reply::refused(submission.request.reply_to, refusal.clone())
            };
            out.replies.extend(requests.iter().map(refused));
            return;
        }
        self.clock.tick(now);
        self.write(now, out, |writer, out| {
            writer.execute_all(now, requests, out)
        });
    }

    /// Returns the reason why no write can be accepted now, if any.
    pub(in crate::replica) fn write_refusal(&self) -> Option<Refusal> {
        let shard = self.id.shard;
        self.head_refusal()
            .or_else(|| self.floor_refusal())
            .or_else(|| {
                self.is_overloaded()
                    .then_some(Refusal::Overloaded { shard })
            })
    }

    /// Backpressure: records stay in memory until they are applied, so a chain that does not commit,
    /// or an engine that lags, must stop new writes.
    pub(in crate::replica) fn is_overloaded(&self) -> bool {
        let (last, pending) = (self.last(), self.memory.pending);
        self.log.exceeds(self.commit(), last, pending)
            || self.log.exceeds(self.state.applied(), last, 2 * pending)
            || self.waiters.is_full()
    }

    /// Returns the reason why this replica cannot append a record for a request now, if any.
    pub(in crate::replica) fn head_refusal(&self) -> Option<Refusal> {
        let (shard, why) = (self.id.shard, "the shard is being merged");
        let is_paused = !self.may_serve_keys();
        self.log_refusal()
            .or(is_paused.then_some(Refusal::NotReady { shard, why }))
    }

    /// Returns the reason why this replica cannot append any record now, if any.
    pub(in crate::replica) fn log_refusal(&self) -> Option<Refusal> {
        let shard = self.id.shard;
        let not_ready = |why| Some(Refusal::NotReady { shard, why });
        let is_synced = match self.condition() {
            Condition::Fenced => return not_ready("the replica is fenced; see `catena status`"),
            Condition::Outside => return Some(Refusal::NotInCharge { shard }),
            _ if !self.is_head() => return Some(Refusal::NotInCharge { shard }),
            Condition::Creating { .. } => return not_ready("the shard is being created"),
            // S1: this log may lack committed records, whose positions a new record would take.
            Condition::StateTransfer | Condition::Unsynced => false,
            // A synced head may log before it is in sync: its records only wait for their commit.
            Condition::LeaseWait { is_synced } => is_synced,
            Condition::Synced | Condition::InSync => true,
        };
        match self.ownership() {
            Ownership::Placeholder => return not_ready("the shard is being split off"),
            Ownership::Orphan | Ownership::Void | Ownership::Merged | Ownership::Retired => {
                return Some(Refusal::NotInCharge { shard });
            }
            _ if !is_synced => return not_ready("the head is not synced"),
            // J4: a merge stops the records of requests, but not its own.
            Ownership::Owner | Ownership::Sealed | Ownership::TakingOver => {}
        }
        if self.awaits_suffix() {
            return not_ready("the head has restarted, and not all members have responded yet");
        }
        let node = self.shortage().filter(|shortage| shortage.log_full)?.node;
        Some(Refusal::LogFull { node })
    }

    /// Begins the records of a step, at the log time `at`. [`Self::append_batch`] must follow.
    pub(in crate::replica) fn begin_batch(&self, at: LogTime) -> RecordBatch {
        let mut origin = self.origin();
        if !self.is_head()
            && let Some(last) = self.log.origins().at(self.log.last())
        {
            // P8: a fork without the chain must not make the other rows look newer to a recovery.
            origin.epoch = last.epoch;
        }
        RecordBatch::new(origin, self.log.last().next(), at, self.wall_ms)
    }

    /// Returns the longest value that is logged in full after an append.
    pub(crate) const fn full_value_max(&self) -> usize {
        self.settings.whole_bytes
    }

    /// Appends a step's records to the log, and requests their write.
    pub(in crate::replica) fn append_batch(&mut self, batch: RecordBatch, out: &mut Outputs) {
        let groups = batch.into_groups();
        assert!(
            groups.is_empty() || !self.awaits_suffix(),
            "L6: a restarted head logs nothing before all members have responded"
        );
        let prefixes = self.overlay.logged(&groups);
        for group in groups {
            self.log.append(group.clone(), prefixes);
            out.persist.push(Persist::Append(group));
        }
    }

    /// Returns the position up to which records may be acknowledged, if any may (S2, F1).
    ///
    /// Being in sync excludes a lease wait (R3), during which a former member that lacks a record
    /// might still serve reads.
    pub(in crate::replica) fn acknowledgeable(&self) -> Option<Seq> {
        if self.has_mutant(Mutant::AckBeforeSync) {
            return Some(Seq::new(u64::MAX));
        }
        // S2: before the barrier, a new head's commit point may be below what its predecessor has
        // acknowledged.
        self.sync
            .has_passed(self.commit())
            .then(|| self.disclosed())
    }

    /// Returns the origin of the records that this head creates now.
    pub(in crate::replica) fn origin(&self) -> Origin {
        Origin {
            epoch: self.epoch(),
            incarnation: self.id.incarnation,
        }
    }
}

impl Writer<'_> {
    fn execute_all(&mut self, now: Mono, requests: Vec<Submission>, out: &mut Outputs) {
        self.renew_expiry();
        let bytes: usize = requests.iter().map(estimated_record_bytes).sum();
        self.batch.reserve(bytes);
        self.overlay.reserve(requests.len());
        for submission in requests {
            let to = submission.request.reply_to;
            match self.execute(now, submission, Arrival::New, out) {
                Ok(Some(reply)) => self.waiters.push(to, reply),
                Ok(None) => {}
                Err(refusal) => out.replies.push(Reply::refused(to, refusal)),
            }
        }
        // Q2: a batch among the requests may have ended a turn that others wait for.
        self.run_waiters(now, out);
    }

    /// Evaluates one request. Returns `None` for a retry, which gets the earlier attempt's outcome,
    /// and for a request that the queue or the coordinator has taken.
    pub(in crate::replica) fn execute(
        &mut self,
        now: Mono,
        Submission { request, caller }: Submission,
        arrival: Arrival,
        out: &mut Outputs,
    ) -> Result<Option<PendingReply>, Refusal> {
        // The client has stopped waiting. Under overload, work on such requests would keep the
        // others late too.
        if now >= request.deadline {
            return Err(Refusal::DeadlinePassed);
        }
        // E2: the refusal reveals nothing about the slots, and makes the client open a new session.
        if request
            .id
            .is_some_and(|id| self.is_foreign(id.session, caller))
        {
            return Err(Refusal::UnknownSession);
        }
        // A retry is recognized before the checks below, because it must get its first outcome even
        // if the disk has filled or its key has been locked since.
        if let Some(id) = request.id
            && self.reply_to_retry(id, request.reply_to, out)?
        {
            return Ok(None);
        }
        self.check_mode(&request.command)?;
        if let Some(refusal) = self.floor_refusal.clone() {
            let reply = self.read_without_record(&request)?;
            out.replies.push(reply.ok_or(refusal)?);
            return Ok(None);
        }
        if arrival == Arrival::New && self.needs_queue_or_coordinator(&request.command) {
            self.queue_or_coordinate(now, Submission { request, caller }, out)?;
            return Ok(None);
        }
        self.check_space(Proposal::Command(&request.command), request.prior.as_ref())?;
        if let Some(id) = request.id {
            // E1: a write is executed only if its result has a slot. Otherwise its retry would look
            // new.
            self.eviction.for_result(self.appender(), id)?;
        }
        if matches!(request.command, Command::OpenSession) {
            self.eviction.for_session(self.appender(), caller)?;
        }
        let seq = self.batch.next;
        let mut found = None;
        let record = match request.command {
            Command::Write { key, op } => {
                // P2: the config decides, not the data range. Writes to the child's keys stop
                // before the split record, so that the fork has all of them.
                if !self.accepts_key(&key) {
                    return Err(Refusal::OutOfRange { shard: self.shard });
                }
                self.write_record(request.id, key, &op, request.prior.as_ref())?
            }
            Command::Batch(changes) | Command::Transaction(Transaction { batch: changes, .. }) => {
                self.check_shard_of(changes.keys())?;
                if !changes.reads.is_empty() && self.waiters.found_bytes() > self.memory.pending {
                    // Rows that batches read are held until the commit too, and are not counted in
                    // the log.
                    return Err(Refusal::Overloaded { shard: self.shard });
                }
                let prior = request.prior.as_ref();
                let current = |key: &Bytes| self.current(key, prior);
                let from = if self.mutant.is(Mutant::TtlByUptime) {
                    LogTime::new(now.as_millis())
                } else {
                    self.batch.at
                };
                let context = RecordContext {
                    at: from,
                    seq,
                    full_value_max: self.full_value_max,
                    sealed: self.sealed,
                };
                let mut decided = decide_batch(&changes, context, self.stamps, current)?;
                if matches!(decided.outcome, Outcome::Written { .. }) {
                    self.stamps.on_changes(&changes.changes);
                }
                if self.mutant.is(Mutant::KeptTtlRemoved) {
                    remove_kept_ttls(&changes, &mut decided.effects);
                }
                if self.mutant.is(Mutant::BatchLeavesOneOut) {
                    decided.effects.pop();
                }
                found = decided.found;
                let forgets =
                    self.mutant.is(Mutant::WithdrawalForgotten) && is_withdrawal(&changes);
                Record {
                    at: self.batch.at,
                    request: request.id.filter(|_| !forgets),
                    outcome: decided.outcome,
                    effects: decided.effects,
                    session: SessionChange::None,
                }
            }
            Command::OpenSession => {
                let session = self.session_id(seq);
                let outcome = Outcome::SessionOpened { session };
                let change = caller.map_or(SessionChange::Open, SessionChange::OpenOwned);
                session_record(self.batch.at, outcome, change)
            }
            Command::CloseSession(session) => {
                self.check_close(session, caller)?;
                session_record(
                    self.batch.at,
                    Outcome::SessionClosed,
                    SessionChange::Close(session),
                )
            }
            Command::RaiseVersions(raise) => {
                let committed_at = self.raise_versions(raise)?;
                // V1: a raise logs at most a skip. It stores no result in the session, because
                // repeating it changes nothing.
                let outcome = Outcome::Written {
                    version: raise.floor,
                };
                return Ok(Some((committed_at, outcome, None)));
            }
            Command::LoadRows(rows) => {
                self.load_record(request.id, rows, request.prior.as_ref())?
            }
            Command::MirrorRows(mirror) => self.mirror_record(request.id, mirror)?,
            Command::Turn(_) => unreachable!("Q2: the queue grants a turn, and logs nothing"),
        };
        let outcome = record.outcome;
        self.appender().add(record, None);
        Ok(Some((seq, outcome, found)))
    }

    /// Deduplicates a retry. Returns true if the request was executed before; its reply is then
    /// sent or queued.
    pub(in crate::replica) fn reply_to_retry(
        &mut self,
        id: RequestId,
        to: ReplyTo,
        out: &mut Outputs,
    ) -> Result<bool, Refusal> {
        match self.sessions.lookup(id) {
            RequestStatus::New => Ok(false),
            RequestStatus::Done(_) if self.mutant.is(Mutant::RetryWithoutDedupe) => Ok(false),
            RequestStatus::Superseded => Err(Refusal::Superseded),
            RequestStatus::UnknownSession if self.mutant.is(Mutant::EvictedSessionWrites) => {
                Ok(false)
            }
            // E1: the session may have been evicted with this request's result, so executing the
            // request could apply it twice.
            RequestStatus::UnknownSession => Err(Refusal::UnknownSession),
            RequestStatus::Done(done) if self.acknowledgeable >= Some(done.seq) => {
                out.replies.push(Reply::done(to, done.outcome, None));
                Ok(true)
            }
            // The first attempt is in the log, but a failover could still truncate it. The retry
            // waits for the same commit.
            RequestStatus::Done(done) => {
                self.waiters.push(to, (done.seq, done.outcome, None));
                Ok(true)
            }
        }
    }

    fn write_record(
        &self,
        request: Option<RequestId>,
        key: Bytes,
        op: &WriteOp,
        prior: Option<&PrereadRows>,
    ) -> Result<Record, Refusal> {
        let (at, seq) = (self.batch.at, self.batch.next);
        // A put does not depend on the old row, so it never waits for the engine.
        let current = if op.needs_prior() {
            self.current(&key, prior)?
        } else {
            None
        };
        if let WriteOp::Append { .. } = op {
            self.sealed.check_append(&key, current.as_ref())?;
        }
        let (outcome, change) = decide(op, current.as_ref(), seq, self.full_value_max)?;
        let expires = expires_after(op, current.as_ref());
        let effects = change
            .map(|value| Effect {
                key,
                value,
                expires,
            })
            .into_iter()
            .collect();
        Ok(Record {
            at,
            request,
            outcome,
            effects,
            session: SessionChange::None,
        })
    }

    /// Returns a key's row as of the end of the log: its newest effect in the overlay, or else the
    /// preread row.
    pub(in crate::replica) fn current<'a>(
        &'a self,
        key: &Bytes,
        prior: Option<&'a PrereadRows>,
    ) -> Result<Option<CurrentRow<'a>>, Refusal> {
        // The preread row is usable only if it is at least as new as the entries that the overlay
        // has dropped.
        let prior = prior.filter(|rows| rows.as_of >= self.overlay.floor());
        // Uncommitted effects count. The new record follows them in the log, so it commits only if
        // they do, and writes to one key need not wait for each other's commit.
        if let Some(entry) = self.overlay.newest(key) {
            let version = entry.value.version(entry.seq);
            let value = match entry.value {
                NewValue::Gone => return Ok(None),
                NewValue::Whole(value) | NewValue::Restored { value, .. } => {
                    ValueRef::Full(Cow::Owned(value))
                }
                NewValue::Longer(end) => ValueRef::Deltas {
                    bytes: end.bytes(),
                    overlay: self.overlay,
                    key: key.clone(),
                    row: prior.and_then(|prior| prior.row(key)),
                },
            };
            return Ok(Some(CurrentRow {
                value,
                version,
                expires: entry.expires,
            }));
        }
        // The head must not block on the engine, so the caller reads the row and submits again.
        let row = prior.ok_or(Refusal::ReadAgain)?.row(key);
        Ok(row.map(|row| CurrentRow {
            value: row.value_ref(),
            version: row.version,
            expires: row.expires,
        }))
    }

    /// P2: returns true if the config in force gives `key` to this shard.
    #[inline]
    pub(in crate::replica) fn accepts_key(&self, key: &[u8]) -> bool {
        self.config.accepts_key(key, self.mutant)
    }

    /// Checks that all keys of a batch are in this shard.
    pub(super) fn check_shard_of<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<(), Refusal> {
        let shard = self.shard;
        let (mut inside, mut outside) = (false, false);
        for key in keys {
            if self.accepts_key(key) {
                inside = true;
            } else {
                outside = true;
            }
        }
        match (inside, outside) {
            (_, false) => Ok(()),
            // No route helps this batch: it needs a transaction. One without any key here was only
            // sent to the wrong shard.
            (true, true) => Err(Refusal::CrossShard { shard }),
            (false, true) => Err(Refusal::OutOfRange { shard }),
        }
    }

    /// Lends the state that a new record of `batch` changes.
    #[inline]
    pub(in crate::replica) const fn appender(&mut self) -> Appender<'_> {
        Appender::new(
            &mut self.batch,
            self.sessions,
            self.overlay,
            self.expiry,
            self.stamps,
            self.allowances,
        )
    }

    /// Like [`Replica::write_refusal`]. Of its reasons, only the waiting clients change in a step.
    pub(in crate::replica) fn write_refusal(&self) -> Option<Refusal> {
        let overloaded = Refusal::Overloaded { shard: self.shard };
        self.refusal
            .clone()
            .or(self.waiters.is_full().then_some(overloaded))
    }
}

/// Estimates the size of a request's record before it is evaluated.
fn estimated_record_bytes(submission: &Submission) -> usize {
    const HEADER_BYTES: usize = 32;
    match &submission.request.command {
        Command::Write {
            key,
            op: WriteOp::Put { value },
        } => HEADER_BYTES + key.len() + value.len(),
        _ => HEADER_BYTES,
    }
}

/// Batches that only read, at a head below its floor (rule F2).
///
/// A batch is normally logged even if it changes nothing, because its commit proves that the head
/// was still in charge. Below the floor nothing new can be disclosed, yet clients read with batches:
/// for a snapshot of several keys, or an exact TTL. The head then uses its lease as that proof.
impl Writer<'_> {
    /// Returns the reply to a batch that changes nothing, like a linearizable read of its keys.
    /// Returns `None` for any other request, and if such a read would have to wait.
    pub(super) fn read_without_record(&self, request: &Request) -> Result<Option<Reply>, Refusal> {
        let Some((batch, point)) = batch_of(&request.command).zip(self.read_point) else {
            return Ok(None);
        };
        let is_pending = |key: &Bytes| {
            let state = point.key_state(key, self.overlay, self.transactions);
            matches!(state, KeyState::WaitFor(_))
        };
        let is_readable = batch.changes.is_empty()
            && batch.otherwise.is_empty()
            // E3: only its record keeps a late attempt from being executed.
            && !is_withdrawal(batch)
            && !self.needs_queue_or_coordinator(&request.command)
            && !batch.keys().any(is_pending);
        if !is_readable {
            return Ok(None);
        }
        self.check_shard_of(batch.keys())?;
        let context = RecordContext {
            at: self.batch.at,
            seq: point.readable,
            full_value_max: self.full_value_max,
            sealed: self.sealed,
        };
        let current = |key: &Bytes| self.current(key, request.prior.as_ref());
        let decided = decide_batch(batch, context, self.stamps, current)?;
        let reply = Reply::done(request.reply_to, decided.outcome, decided.found);
        Ok(Some(reply))
    }
}

/// An evaluated request: its record's position, its outcome and the rows it read.
pub(in crate::replica) type PendingReply = (Seq, Outcome, Found);

#[derive(Clone, Debug)]
struct Waiter {
    seq: Seq,
    to: ReplyTo,
    outcome: Outcome,
    found: Found,
}

/// The clients that wait at the head for their records to be committed.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Waiters {
    /// In the order of their positions, and of their arrival within one.
    queue: VecDeque<Waiter>,
    /// The size of the rows in `queue`, in bytes.
    found_bytes: usize,
}

impl Waiters {
    pub(in crate::replica) fn is_full(&self) -> bool {
        self.queue.len() > limits::PENDING_RECORDS_MAX
    }

    pub(in crate::replica) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(in crate::replica) const fn found_bytes(&self) -> usize {
        self.found_bytes
    }

    pub(in crate::replica) fn push(&mut self, to: ReplyTo, (seq, outcome, found): PendingReply) {
        self.found_bytes += size_of_rows(&found);
        let waiter = Waiter {
            seq,
            to,
            outcome,
            found,
        };
        if self.queue.back().is_none_or(|last| last.seq <= seq) {
            self.queue.push_back(waiter);
        } else {
            // A retry waits for an earlier record.
            let at = self.queue.partition_point(|other| other.seq <= seq);
            self.queue.insert(at, waiter);
        }
    }

    /// Replies to the clients whose records are at or before `last`.
    pub(in crate::replica) fn reply_up_to(&mut self, last: Seq, replies: &mut Vec<Reply>) {
        while let Some(waiter) = self.queue.pop_front_if(|first| first.seq <= last) {
            self.found_bytes -= size_of_rows(&waiter.found);
            replies.push(Reply::done(waiter.to, waiter.outcome, waiter.found));
        }
    }

    /// Reports to all clients that their outcome is unknown, because this replica has stopped being
    /// the head. Other members may still commit their records.
    pub(in crate::replica) fn interrupt(&mut self, replies: &mut Vec<Reply>) {
        self.found_bytes = 0;
        let waiters = self.queue.drain(..);
        replies.extend(waiters.map(|waiter| Reply::refused(waiter.to, Refusal::Interrupted)));
    }
}

fn size_of_rows(found: &Found) -> usize {
    let rows = found.as_deref().unwrap_or_default();
    let values = rows.iter().flatten().map(|row| row.value.len());
    batch_overhead_bytes(rows.len()) + values.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use catena_proto::batch::Batch;
    use catena_proto::op::{Command, Outcome, WriteOp};
    use catena_proto::withdrawal::withdrawal;

    use crate::replica::{Input, MemoryBudget, Refusal};
    use crate::sim::{World, execute};

    #[test]
    fn rows_read_by_uncommitted_batches_count_against_the_memory_budget() {
        let mut world = World::default();
        let play = |world: &mut World, line| execute(world, line).expect("a valid command");
        let put = |value: Bytes| Command::Write {
            key: "k".into(),
            op: WriteOp::Put { value },
        };
        play(&mut world, "nodes 1,2");
        play(&mut world, "chain 1,2");
        world.submit(1, None, put(vec![0; 2000].into()));
        play(&mut world, "run 100");
        play(&mut world, "crash 2");
        world.step(
            1,
            Input::Room(MemoryBudget {
                pending: 1000,
                kept: 0,
            }),
        );
        let read = || {
            Command::Batch(catena_proto::batch::Batch {
                reads: vec!["k".into()],
                ..Default::default()
            })
        };
        let waits = world.submit(1, None, read());
        let refused = world.submit(1, None, read());
        let write = world.submit(1, None, put("short".into()));
        let replies = |world: &mut World| std::mem::take(&mut world.replies);
        let responses = replies(&mut world);
        let [.., (last, Err(Refusal::Overloaded { .. }))] = responses[..] else {
            panic!("the read beyond the budget is refused at once: {responses:?}");
        };
        assert_eq!(last, refused);
        play(&mut world, "restart 2");
        play(&mut world, "run 1000");
        let again = world.submit(1, None, read());
        play(&mut world, "run 100");
        let responses = replies(&mut world).into_iter();
        let done =
            responses.filter(|(_, responses)| matches!(responses, Ok(Outcome::Written { .. })));
        let done: Vec<u64> = done.map(|(number, _)| number).collect();
        assert_eq!(done, [waits, write, again]);
    }

    #[test]
    fn a_head_below_its_floor_serves_a_read_but_no_withdrawal() {
        let mut world = World::default();
        for line in ["nodes 1", "chain 1", "min-copies 2", "run 3000"] {
            execute(&mut world, line).expect("a valid command");
        }
        let reads = vec!["k".into()];
        world.submit(
            1,
            None,
            Command::Batch(Batch {
                reads,
                ..Batch::default()
            }),
        );
        world.submit(1, None, withdrawal(&"k".into()));
        let replies = &world.replies[..];
        assert!(
            matches!(
                replies,
                [(_, Ok(_)), (_, Err(Refusal::TooFewCopies { .. }))]
            ),
            "{replies:?}"
        );
    }
}
