//! The loop of an optimistic transaction: read, run, commit, and start again after a conflict.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, BatchOutcome, Cause, Client, Error};
use catena_proto::batch::{Change, ChangeOp, Condition};
use catena_proto::limits::BATCH_OPS_MAX;
use tokio::time::Instant;

use super::failure::Failure;
use super::load::Loader;
use super::{Executor, now_us};
use crate::commands::Effect;
use crate::limits::{GROUP_BYTES_MAX, RETRY_TIMEOUT};
use crate::memory::Charge;
use crate::reply::Reply;
use crate::transaction::{self, Commit, Needs, Run, Unit, Void};

/// Conflicts after which a group with several keys is halved, so that a busy key stops holding up
/// the commands of other keys.
const CONFLICTS_BEFORE_HALVING: u32 = 3;
/// Runs that are allowed even after the deadline, for a script whose every run is slow.
const RUNS_MIN: u32 = 4;
/// Interval at which a user who may not delete an expired row checks whether the head has.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of a transaction.
#[derive(Debug)]
pub(super) struct Transacted {
    /// The replies of the first units, at least one.
    pub(super) replies: Vec<Reply>,
    /// True if another writer got in the way.
    pub(super) has_conflicted: bool,
    /// The duration of the commit, if it wrote anything.
    pub(super) commit_time: Option<Duration>,
}

struct Transaction<'a> {
    executor: &'a Executor,
    client: &'a Client,
    units: &'a mut Vec<Unit>,
    /// The number of leading units that are attempted.
    count: usize,
    loader: Loader<'a>,
    deadline: Instant,
    runs: u32,
    conflicts: u32,
    is_contended: bool,
    /// The result of the last run: which units wrote anything.
    wrote: Vec<bool>,
    commit_time: Option<Duration>,
}

impl Executor {
    /// Executes the first of `units`, in order. `is_contended` is true if other nodes are known to
    /// write the same keys.
    pub(super) async fn transact(&self, units: &mut Vec<Unit>, is_contended: bool) -> Transacted {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let client = match self.store.client().await {
            Ok(client) => client,
            Err(error) => {
                let failure = Failure::from(error);
                return Transacted {
                    replies: units.iter().map(|unit| self.fail(unit, &failure)).collect(),
                    has_conflicted: false,
                    commit_time: None,
                };
            }
        };
        let mut transaction = Transaction {
            executor: self,
            client,
            count: units.len(),
            units,
            loader: Loader::new(self, client),
            deadline,
            runs: 0,
            conflicts: 0,
            is_contended,
            wrote: Vec::new(),
            commit_time: None,
        };
        Transacted {
            replies: transaction.finish().await,
            has_conflicted: transaction.conflicts > 0,
            commit_time: transaction.commit_time,
        }
    }

    /// Returns the reply of a unit that failed.
    pub(super) fn fail(&self, unit: &Unit, failure: &Failure) -> Reply {
        match unit {
            Unit::Ready(reply) => reply.clone(),
            _ => failure.reply(&self.resources.counters),
        }
    }
}

impl Transaction<'_> {
    async fn finish(&mut self) -> Vec<Reply> {
        let failure = loop {
            self.wrote.clear();
            match self.attempt().await {
                Ok(Some(replies)) => return replies,
                Ok(None) if self.runs < RUNS_MIN || Instant::now() < self.deadline => {}
                Ok(None) => break Failure::Contended,
                Err(Failure::NoMemory(bytes)) => {
                    self.loader.clear();
                    self.count = self.count.div_ceil(2);
                    let mut room = Charge::new(&self.executor.resources.budget);
                    let is_late = Instant::now() >= self.deadline;
                    if is_late || !room.set_before(bytes, self.deadline).await {
                        break Failure::NoMemory(bytes);
                    }
                }
                Err(failure) if failure.is_specific() && self.count > 1 => {
                    self.loader.clear();
                    self.count /= 2;
                }
                Err(failure) => break failure,
            }
        };
        let fail = |(index, unit)| match self.wrote.get(index) {
            Some(true) => self.executor.fail(unit, &failure),
            _ => self.executor.fail(unit, &failure.of_read()),
        };
        self.units[..self.count]
            .iter()
            .enumerate()
            .map(fail)
            .collect()
    }

    /// Runs the units once. Returns `None` if they must run again.
    async fn attempt(&mut self) -> Result<Option<Vec<Reply>>, Failure> {
        self.load_named_rows().await?;
        self.runs += 1;
        let mut run = match self.run().await? {
            Ok(run) => run,
            Err(Void::TooLarge) => return Err(Failure::TooLarge),
            Err(Void::Needs(needs)) => return self.load_needs(needs).await.map(|()| None),
            Err(Void::Aborted(index, why)) => {
                self.units[index] = Unit::Ready(
                    self.executor
                        .fail(&self.units[index], &Failure::Script(why)),
                );
                // The time that the script took does not count against the others.
                self.deadline = Instant::now() + RETRY_TIMEOUT;
                self.count = index + 1;
                return Ok(None);
            }
        };
        self.count = run.replies.len();
        self.loader.charge(run.bytes)?;
        self.check_one_shard(&run.commit)?;
        if run.commit.changes.is_empty() {
            if run.commit.is_snapshot {
                return Ok(Some(run.replies));
            }
            let keys: Vec<Bytes> = run.commit.keys().cloned().collect();
            if self.loader.count_for_head(&keys) == keys.len() {
                return self.loader.load_from_head(&keys).await.map(|()| None);
            }
        }
        self.wrote = std::mem::take(&mut run.wrote);
        let only_expires = run.commit.expired > 0 && !self.wrote.contains(&true);
        let began = Instant::now();
        let result = match self.counter(&run) {
            Some((row, amounts)) => self.increment(row, &amounts).await,
            None => self.commit(run).await,
        };
        match result {
            Ok(Some(_)) => {
                self.executor.resources.counters.commits.increment();
                self.commit_time = Some(began.elapsed());
            }
            Ok(None) => self.note_conflict(),
            Err(failure) if failure.is_denied() && only_expires => {
                self.loader.clear();
                tokio::time::sleep(EXPIRY_POLL_INTERVAL).await;
                return Ok(None);
            }
            Err(_) => {}
        }
        result
    }

    /// Reads the rows that the units name, so that most transactions need only one run.
    async fn load_named_rows(&mut self) -> Result<(), Failure> {
        let mut missing = BTreeSet::new();
        for unit in &self.units[..self.count] {
            unit.visit_rows(&mut |row, effect| {
                if effect != Effect::Overwrite && self.loader.rows.get(row).is_none() {
                    missing.insert(row);
                }
            });
        }
        match missing.len() {
            0 => Ok(()),
            1..=BATCH_OPS_MAX => {
                self.loader
                    .load(missing.into_iter().cloned().collect())
                    .await
            }
            _ => Err(Failure::TooLarge),
        }
    }

    async fn load_needs(&mut self, needs: Needs) -> Result<(), Failure> {
        match needs.rows.is_empty() {
            true => {
                self.loader
                    .load_from_head(&Vec::from_iter(needs.ttls))
                    .await
            }
            false => self.loader.load(Vec::from_iter(needs.rows)).await,
        }
    }

    async fn run(&mut self) -> Result<Result<Run, Void>, Failure> {
        let units = &self.units[..self.count];
        if !units.iter().any(Unit::has_script) {
            return Ok(transaction::run(units, &self.loader.rows, now_us(), None));
        }
        let (units, rows) = (units.to_vec(), self.loader.rows.clone());
        let workers = &self.executor.resources.workers;
        let run = workers
            .run(move |scripting| transaction::run(&units, &rows, now_us(), Some(scripting)));
        run.await
    }

    /// Refuses keys of several shards here, because a transaction that only reads may need no batch.
    fn check_one_shard(&self, commit: &Commit) -> Result<(), Failure> {
        let shard = |row: Option<&Bytes>| Some(self.client.locate(row?)?.shard);
        if commit.ops() < 2 {
            return Ok(());
        }
        match (shard(commit.keys().min()), shard(commit.keys().max())) {
            (Some(first), Some(last)) if first != last => Err(Failure::CrossShard),
            _ => Ok(()),
        }
    }

    fn note_conflict(&mut self) {
        self.executor.resources.counters.conflicts.increment();
        self.conflicts += 1;
        self.is_contended = true;
        let mut rows = self.units[..self.count].iter().filter_map(Unit::first_row);
        let first = rows.next();
        if self.conflicts >= CONFLICTS_BEFORE_HALVING && rows.any(|row| Some(row) != first) {
            self.count /= 2;
        }
    }

    /// Commits a run. Returns `None` after a conflict.
    async fn commit(&mut self, run: Run) -> Result<Option<Vec<Reply>>, Failure> {
        let Run {
            replies, commit, ..
        } = run;
        // A batch that fails returns the current rows. Its retry thus has a head start on the
        // writer that won, which must read them.
        let mut reads: Vec<Bytes> = Vec::new();
        if self.is_contended
            && commit.ops() + commit.conditions.len() <= BATCH_OPS_MAX
            && commit.bytes() + self.loader.rows.bytes() <= GROUP_BYTES_MAX
        {
            reads.extend(
                commit
                    .conditions
                    .iter()
                    .map(|condition| condition.key.clone()),
            );
        }
        let batch = reads.iter().cloned().fold(Batch::new(), Batch::read);
        let at = commit.keys().next().and_then(|row| self.client.locate(row));
        let sent_ms = now_us() / 1000;
        let response = self
            .client
            .batch(fill(batch, commit.conditions, commit.changes))
            .await?;
        let BatchOutcome::Written(written) = response.done else {
            self.loader.clear();
            self.loader
                .insert_from_head(&reads, response.rows.unwrap_or_default(), sent_ms)?;
            return Ok(None);
        };
        let store = &self.executor.store;
        for (row, deadline) in commit.deadlines {
            store.0.deadlines.insert(&row, written.version, deadline);
        }
        if let Some(at) = at.filter(|at| at.shard == written.shard) {
            store.note_committed(at, written.version);
        }
        Ok(Some(replies))
    }

    /// Returns the row and the amounts if a contended group only counts one live key up, or down.
    fn counter(&self, run: &Run) -> Option<(Bytes, Vec<i64>)> {
        let ([condition], true) = (&run.commit.conditions[..], self.is_contended) else {
            return None;
        };
        let amount = |(unit, reply): (&Unit, &Reply)| match (unit, reply) {
            (Unit::Call(call), Reply::Integer(_)) => call.increment(),
            _ => None,
        };
        let amounts: Vec<i64> = self
            .units
            .iter()
            .zip(&run.replies)
            .map(amount)
            .collect::<Option<_>>()?;
        let is_monotonic = amounts.iter().all(|by| *by >= 0) || amounts.iter().all(|by| *by <= 0);
        let fits = amounts
            .iter()
            .try_fold(0_i64, |sum, by| sum.checked_add(*by))
            .is_some();
        (is_monotonic && fits && !self.loader.rows.has_expired(&condition.key))
            .then(|| (condition.key.clone(), amounts))
    }

    /// Lets the head add the sum, which cannot conflict, and derives each reply from the result.
    async fn increment(
        &mut self,
        row: Bytes,
        amounts: &[i64],
    ) -> Result<Option<Vec<Reply>>, Failure> {
        let sum: i64 = amounts.iter().sum();
        let mut value = match self.client.increment(row, sum).await {
            Ok(counter) => counter.value - sum,
            Err(Error::Failed(Cause::NotANumber | Cause::Overflow)) => {
                self.loader.clear();
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        let reply = |by: &i64| {
            value += by;
            Reply::Integer(value)
        };
        Ok(Some(amounts.iter().map(reply).collect()))
    }
}

fn fill(mut batch: Batch, conditions: Vec<Condition>, changes: Vec<Change>) -> Batch {
    for Condition { key, expect } in conditions {
        batch = batch.expect(key, expect);
    }
    changes
        .into_iter()
        .fold(batch, |batch, Change { key, op }| match op {
            ChangeOp::Put { value, ttl: None } => batch.put(key, value),
            ChangeOp::Put {
                value,
                ttl: Some(ttl),
            } => batch.put_with_ttl(key, value, ttl),
            ChangeOp::Delete => batch.delete(key),
            ChangeOp::Incr { by } => batch.increment(key, by),
            ChangeOp::Append { suffix } => batch.append(key, suffix),
            ChangeOp::SetTtl { ttl } => batch.set_ttl(key, ttl),
        })
}
