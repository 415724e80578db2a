//! The home's attempts to commit a transaction (rules T1, T2, T4 to T6), and its handling of shards
//! and locks that keep failing them (Q7).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::{Origin, ShardId};
use catena_proto::internal::batch_overhead_bytes;
use catena_proto::internal::transaction::{AttemptId, SHARDS_AT_LEVEL_4_MAX, SHARDS_MAX, Vote};
use catena_proto::level::Level;
use catena_proto::limits;
use catena_proto::op::Command;
use catena_proto::time::Mono;

use super::attempt::{Attempt, Progress};
use super::io::TransactionOutput;
use super::obstacles::Obstacle;
use super::parts::{Divide, DivideError, Part};
use super::queue::Rank;
use super::{give_up_at, memory_of};
use crate::replica::write::head::Batch;
use crate::replica::{Mutant, Outputs, Refusal, Replica, Reply, Request, Submission};

/// Maximum transactions that one head coordinates at a time. Those that wait for an obstacle get
/// half of each limit.
const ATTEMPTS_MAX: usize = 8192;
/// Time for the votes of a first attempt. It doubles with each timeout, for slow disks and
/// networks.
const VOTE_TIMEOUT_MIN: Duration = Duration::from_millis(500);
pub(super) const VOTE_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// Additional time for the votes, for each byte of a transaction: about 2 s for the largest.
const VOTE_TIME_PER_BYTE: Duration = Duration::from_nanos(250);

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
        if transaction.is_within_one_shard() {
            return Err(Refusal::CrossShard { shard });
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
        let bytes = memory_of(&transaction);
        let age = (self.transactions.head.ages).take(submission.request.id, now);
        let since = Rank::aged(now, age, 0).since;
        let attempt = Attempt {
            id: self.new_attempt_id(),
            submission,
            bytes,
            found_bytes: 0,
            transaction: Arc::new(transaction),
            parts: Vec::new(),
            since,
            give_up_at,
            timeout_at: now,
            vote_timeout: VOTE_TIMEOUT_MIN + VOTE_TIME_PER_BYTE * bytes as u32,
            is_ordered: false,
            obstacle: None,
            may_probe: false,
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

    /// Returns the most shards that a transaction may have at the cluster's level.
    fn shards_max(&self) -> usize {
        if self.level() >= Level::RELEASE_0_5 {
            SHARDS_MAX
        } else {
            SHARDS_AT_LEVEL_4_MAX
        }
    }

    fn begin_attempt(&mut self, now: Mono, mut attempt: Attempt, out: &mut Outputs) {
        self.require(
            || attempt.parts.is_empty(),
            "T2: an attempt begins after the one before has released its locks",
        );
        (attempt.timeout_at, attempt.obstacle) = (now.plus(attempt.vote_timeout), None);
        out.transactions.push(TransactionOutput::Divide(Divide {
            attempt_no: attempt.id.no,
            transaction: Arc::clone(&attempt.transaction),
            shards_max: self.shards_max(),
        }));
        self.transactions.head.attempts.insert(attempt);
    }

    /// Aborts an attempt that has left the active ones, and gives its request the next ID.
    fn abort(&mut self, attempt: &mut Attempt, unreachable: Option<Bytes>, out: &mut Outputs) {
        attempt.release(out);
        let locate = unreachable.clone().map(TransactionOutput::Locate);
        out.transactions.extend(locate);
        attempt.obstacle = None;
        (attempt.id, attempt.is_ordered) = (self.new_attempt_id(), unreachable.is_none());
        attempt.unreachable = unreachable;
        self.transactions.counts.aborted_attempts += 1;
    }

    /// Replaces an attempt that has met a lock or an obstacle.
    fn restart(&mut self, now: Mono, mut attempt: Attempt, out: &mut Outputs) {
        // A head of release 0.4 may not vote for an aborted attempt.
        if self.level() >= Level::RELEASE_0_5 {
            let obstacles = &mut self.transactions.head.obstacles;
            for part in attempt.parts_in(Progress::Sent) {
                obstacles.expect_vote(part.shard, attempt.id.no, attempt.timeout_at);
            }
        }
        self.abort(&mut attempt, None, out);
        self.begin_attempt(now, attempt, out);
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
        let obstructed = self.first_obstructed(&attempt, parts.iter());
        let may_probe = std::mem::take(&mut attempt.may_probe);
        let is_serial = attempt.is_ordered && !self.has_mutant(Mutant::UnorderedWaits);
        let (first, count) = match obstructed {
            Some((index, obstacle)) => {
                let obstacles = &mut self.transactions.head.obstacles;
                if !obstacles.begin_probe(&obstacle, now) && !may_probe {
                    return self.park(now, attempt, &parts[index], obstacle, out);
                }
                match obstacle {
                    Obstacle::Shard(_) => {
                        let key = parts[index].span.start.clone();
                        out.transactions.push(TransactionOutput::Locate(key));
                    }
                    // Q8: only a prepare that may wait carries its age. This one holds no lock.
                    Obstacle::Key(_) => attempt.is_ordered = true,
                }
                attempt.obstacle = Some(obstacle);
                (index, 1)
            }
            None if is_serial => (0, 1),
            None => (0, usize::MAX),
        };
        attempt.parts = Vec::from_iter(parts.into_iter().map(|part| (part, Progress::Unsent)));
        let sent = out.transactions.len();
        attempt.send_prepares(now, first, count, out);
        if self.has_mutant(Mutant::PrepareResent) {
            out.transactions.extend_from_within(sent..);
        }
        self.transactions.head.attempts.insert(attempt);
    }

    /// Returns the first of some unsent parts that has an obstacle: its index, and that obstacle.
    fn first_obstructed<'a>(
        &self,
        attempt: &Attempt,
        parts: impl Iterator<Item = &'a Part>,
    ) -> Option<(usize, Obstacle)> {
        let obstacles = &self.transactions.head.obstacles;
        if obstacles.is_empty() {
            return None;
        }
        let has_met_lock = attempt.conflict.is_some();
        let is_remembered = |obstacle: &Obstacle| {
            matches!(obstacle, Obstacle::Key(_)) || !self.has_mutant(Mutant::ObstaclesForgotten)
        };
        let obstacle_of = |(index, part)| {
            let mut of_part = obstacles.of(part, attempt.since, has_met_lock);
            Some((index, of_part.find(is_remembered)?))
        };
        // All shards seem silent to a head that is cut off, so its own comes first.
        let obstructed = parts.enumerate().filter_map(obstacle_of);
        obstructed.min_by_key(|(_, obstacle)| *obstacle != Obstacle::Shard(self.id.shard))
    }

    /// Q7: returns true if an obstacle has shown while an earlier part waited for its locks.
    fn has_obstacle_ahead(&self, attempt: &Attempt) -> bool {
        let unsent = attempt.parts_in(Progress::Unsent);
        self.first_obstructed(attempt, unsent).is_some()
    }

    /// Q7: takes the attempts with a new obstacle ahead out of the queues in which they wait. Each
    /// would otherwise lock a healthy key in its turn, for a commit and a round trip.
    fn recall_obstructed(&mut self, now: Mono, out: &mut Outputs) {
        if !self.transactions.head.obstacles.take_news() {
            return;
        }
        let attempts = self.transactions.head.attempts.by_no.values();
        let obstructed = attempts
            .filter(|attempt| attempt.obstacle.is_none() && self.has_obstacle_ahead(attempt));
        for no in Vec::from_iter(obstructed.map(|attempt| attempt.id.no)) {
            if let Some(attempt) = self.transactions.head.attempts.remove(no) {
                self.restart(now, attempt, out);
            }
        }
    }

    /// Q7: makes an attempt wait, without locks, until it may probe the obstacle of `part`.
    fn park(
        &mut self,
        now: Mono,
        mut attempt: Attempt,
        part: &Part,
        obstacle: Obstacle,
        out: &mut Outputs,
    ) {
        let (head, start) = (&mut self.transactions.head, part.span.start.clone());
        (attempt.unreachable, attempt.conflict) = match head.obstacles.awaited(&obstacle) {
            Some(awaited) => {
                let shard = part.shard;
                (None, Some((start, Refusal::Locked { shard, awaited })))
            }
            None => (Some(start), None),
        };
        (attempt.timeout_at, attempt.obstacle) = (attempt.give_up_at, Some(obstacle));
        if attempt.transaction.is_no_wait()
            || attempt.submission.is_no_wait()
            || head.attempts.len() >= ATTEMPTS_MAX / 2
            || head.attempts.bytes > self.memory.pending / 2
        {
            return self.give_up(now, attempt, out);
        }
        head.attempts.insert(attempt);
    }

    /// Refuses a request that may wait no longer. Its retry keeps its age (Q8).
    fn give_up(&mut self, now: Mono, attempt: Attempt, out: &mut Outputs) {
        let ages = &mut self.transactions.head.ages;
        ages.keep(attempt.submission.request.id, attempt.since, now);
        let failure = attempt.failure(now);
        attempt.refuse(failure, out);
    }

    pub(super) fn on_vote(
        &mut self,
        now: Mono,
        batch: &mut Batch,
        (id, part_no): (AttemptId, u16),
        (shard, vote): (ShardId, Vote),
        out: &mut Outputs,
    ) {
        let head = &mut self.transactions.head;
        let has_passed = matches!(vote, Vote::Prepared(_) | Vote::Failed(_));
        head.obstacles.on_vote(shard, id.no);
        if has_passed {
            head.obstacles.on_commit(shard, now);
        }
        let attempts = &mut head.attempts;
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
            Vote::Failed(_) | Vote::Conflict(_) | Vote::Stalled { .. } | Vote::Unavailable => None,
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
        let start = part.span.start.clone();
        match &vote {
            Vote::Unavailable | Vote::Overloaded | Vote::LogFull(_) => {
                head.obstacles.add_shard(part.shard, now);
            }
            Vote::Stalled { awaited, key } => {
                // A prepare that may not wait has age zero at its head.
                let since = if attempt.is_ordered {
                    attempt.since
                } else {
                    attempt.sent_at
                };
                (head.obstacles).add_key(key, *awaited, part.seniority(since), now);
            }
            _ => {}
        }
        if let Some(probed) = attempt.obstacle.take().filter(|_| has_passed) {
            head.obstacles.remove(&probed);
            // T5: its lock is out of key order, so the other parts must not wait.
            attempt.is_ordered = false;
        }
        let (is_unavailable, is_prepared) =
            (vote == Vote::Unavailable, matches!(vote, Vote::Prepared(_)));
        let awaited = match vote {
            Vote::Conflict(awaited) | Vote::Stalled { awaited, .. } => Some(awaited),
            _ => None,
        };
        *progress = Progress::Voted(vote);
        if let Some(refusal) = refusal {
            return attempt.refuse(refusal, out);
        }
        if is_unavailable {
            return self.postpone(now, attempt, start, out);
        }
        if let Some(awaited) = awaited {
            attempt.conflict = Some((start, Refusal::Locked { shard, awaited }));
        }
        if awaited.is_some() || (is_prepared && self.has_obstacle_ahead(&attempt)) {
            return self.restart(now, attempt, out);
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

    /// Returns the attempts that are over, or that may stop waiting for an obstacle.
    fn due_attempts(&self, now: Mono) -> Vec<u64> {
        let head = &self.transactions.head;
        let mut probed = BTreeSet::new();
        let is_due = |attempt: &&Attempt| match &attempt.obstacle {
            _ if attempt.due_at() <= now => true,
            Some(obstacle) if attempt.parts.is_empty() => {
                !head.obstacles.contains(obstacle) || probed.insert(obstacle.clone())
            }
            Some(_) => false,
            // An attempt that may wait has a long timeout, for which it would keep its locks.
            None => {
                let is_obstructed =
                    |part: &Part| head.obstacles.contains(&Obstacle::Shard(part.shard));
                !head.obstacles.is_empty()
                    && now.since(attempt.sent_at) >= attempt.vote_timeout
                    && attempt.parts_in(Progress::Sent).any(is_obstructed)
            }
        };
        let due = head.attempts.by_no.values().filter(is_due);
        due.map(|attempt| attempt.id.no).collect()
    }

    /// Refuses the requests whose time is up, and replaces the attempts that are over.
    pub(super) fn poll_attempts(&mut self, now: Mono, out: &mut Outputs) {
        self.transactions.head.obstacles.add_overdue(now);
        for no in self.due_attempts(now) {
            let head = &mut self.transactions.head;
            let Some(mut attempt) = head.attempts.remove(no) else {
                continue;
            };
            attempt.may_probe = attempt.parts.is_empty()
                && (attempt.obstacle.as_ref()).is_some_and(|it| head.obstacles.contains(it));
            if attempt.timeout_at <= now {
                for part in attempt.parts_in(Progress::Sent) {
                    head.obstacles.add_silent(part.shard, attempt.sent_at, now);
                }
            }
            // The last wait of a request for a lock does not make that shard unreachable.
            let is_last_wait =
                attempt.is_ordered && attempt.give_up_at <= now && now < attempt.timeout_at;
            if let Some(key) = attempt.silent_part().cloned().filter(|_| !is_last_wait) {
                attempt.vote_timeout = (attempt.vote_timeout * 2).min(VOTE_TIMEOUT_MAX);
                self.abort(&mut attempt, Some(key), out);
            }
            if attempt.give_up_at <= now {
                self.give_up(now, attempt, out);
            } else {
                // A division that is still to come must not meet the new attempt.
                attempt.id = self.new_attempt_id();
                self.begin_attempt(now, attempt, out);
            }
        }
        self.recall_obstructed(now, out);
    }
}
