//! The loop of an optimistic transaction: read, run, commit, and start again after a conflict.

mod commit;
mod contention;
mod stamps;
mod step;
mod suspend;
mod turn;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Cause, Client, Error};
use catena_proto::internal::transaction::SHARDS_AT_LEVEL_4_MAX;
use tokio::time::Instant;

use self::contention::Contention;
use self::step::{Progress, Rerun, Step};
use self::suspend::Discovery;
use super::failure::Failure;
use super::load::{Loader, patiently};
use super::time_limit::{GRACE, TimeLimit};
use super::{Executor, now_us};
use crate::commands::Effect;
use crate::limits::UNIT_OPS_MAX;
use crate::reply::Reply;
use crate::transaction::{self, Needs, Rows, Run, Unit, Void, Wrote};

/// Interval at which a user who may not delete an expired row checks whether the head has.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state that a transaction inherits from the previous one in its lane.
#[derive(Debug, Default)]
pub(super) struct Start {
    /// The number of further groups that expect other writers of the same keys.
    pub(super) contended_groups: u32,
    /// True if other commands wait for this transaction. It then returns without a reply if it meets
    /// a stuck lock, or a shard that is down.
    pub(super) is_impatient: bool,
    /// True if the last commit was a native increment, so the next needs no conflict to be one.
    pub(super) is_counting: bool,
    /// Rows that need no read.
    pub(super) assumed: Rows,
}

/// The result of a transaction.
#[derive(Debug)]
pub(super) struct Transacted {
    /// The replies of the first units: at least one, unless an impatient transaction was blocked.
    pub(super) replies: Vec<Reply>,
    /// True if the units have not run, or their outcome is unknown.
    pub(super) has_failed: bool,
    /// The start of the next transaction on these keys, if it begins at once.
    pub(super) next: Start,
}

/// The end of an attempt that has not failed.
enum Attempt {
    Done(Vec<Reply>),
    Again(Rerun),
}

/// A complete run of the units in memory, or the reason why its result cannot be used.
type RunResult = Result<Run, Void>;

struct Transaction<'a> {
    executor: &'a Executor,
    client: &'a Client,
    units: &'a mut [Unit],
    /// The number of leading units that are attempted.
    count: usize,
    loader: Loader<'a>,
    limit: TimeLimit<'a>,
    runs: u32,
    contention: Contention,
    /// See [`Start::is_counting`].
    is_counting: bool,
    /// See [`Start::is_impatient`].
    is_impatient: bool,
    discovery: Discovery,
    /// True once a stopped script has been given a snapshot.
    has_retried_script: bool,
    /// The result of the last run: what each unit wrote.
    wrote: Vec<Wrote>,
    next: Start,
}

impl Executor {
    /// Executes the first of `units`, in order. The oldest has waited `since` this time.
    pub(super) async fn transact(
        &self,
        units: &mut [Unit],
        since: Instant,
        start: Start,
    ) -> Transacted {
        let client = match self.store.client().await {
            Ok(client) => client,
            Err(error) => {
                let failure = Failure::from(error);
                return Transacted {
                    replies: units.iter().map(|unit| self.fail(unit, &failure)).collect(),
                    has_failed: true,
                    next: Start::default(),
                };
            }
        };
        let mut transaction = Transaction {
            executor: self,
            client,
            count: self.store.count_in_same_shards(units),
            units,
            loader: Loader::new(self, client),
            limit: TimeLimit { client, since },
            runs: 0,
            contention: Contention::new(since, start.contended_groups),
            is_counting: start.is_counting,
            is_impatient: start.is_impatient,
            discovery: Discovery::Guessing,
            has_retried_script: false,
            wrote: Vec::new(),
            next: Start::default(),
        };
        transaction.loader.rows = start.assumed;
        let (replies, has_failed) = match transaction.finish().await {
            Ok(replies) => {
                let has_given_way = replies.is_empty();
                (replies, has_given_way)
            }
            Err(failure) => (transaction.error_replies(&failure), true),
        };
        let contended_groups = if has_failed {
            0
        } else {
            transaction.contention.contended_groups_left()
        };
        Transacted {
            replies,
            has_failed,
            next: Start {
                contended_groups,
                ..transaction.next
            },
        }
    }

    /// Executes one unit, without waiting in a lane.
    pub(super) async fn transact_one(&self, unit: Unit) -> Reply {
        let mut transacted = self
            .transact(&mut [unit], Instant::now(), Start::default())
            .await;
        transacted.replies.swap_remove(0)
    }

    /// Returns the reply of a unit in a group that failed. One such as `PING` still succeeds.
    pub(super) fn fail(&self, unit: &Unit, failure: &Failure) -> Reply {
        let needs_no_row = unit.is_point_read() && unit.first_row().is_none();
        let reply = needs_no_row.then(|| transaction::read(unit, None, now_us()));
        reply
            .flatten()
            .unwrap_or_else(|| failure.reply(&self.resources.counters))
    }
}

impl<'a> Transaction<'a> {
    /// Attempts the units until they have replies or have failed. Returns no replies if it gives
    /// way to other commands.
    async fn finish(&mut self) -> Result<Vec<Reply>, Failure> {
        let failure = loop {
            if matches!(&self.units[0], Unit::Call(call) if self.executor.must_split(call)) {
                self.count = 1;
                break Failure::TooLarge;
            }
            self.wrote.clear();
            let step = match self.attempt().await {
                Ok(Attempt::Done(replies)) => return Ok(replies),
                Ok(Attempt::Again(reason)) => {
                    if reason == Rerun::Conflict {
                        self.executor.resources.counters.conflicts.increment();
                        self.contention.on_conflict();
                    }
                    self.progress().step_after_rerun()
                }
                Err(failure) => {
                    // The handling of an error may take long, or end with other units.
                    self.contention.release_turn();
                    let progress = Progress {
                        adds_refused_data: !self.refused_units(&failure).is_empty(),
                        ..self.progress()
                    };
                    progress.step_after_failure(failure)
                }
            };
            match step {
                Step::RunAgain => {}
                Step::UseCommittedRows => self.forget_logged_rows(),
                Step::FailWriters(failure) => self.fail_writers(&failure),
                // The rows are released first, because waiters that hold memory could wait for each
                // other.
                Step::AwaitMemory(bytes) => {
                    self.loader.clear();
                    self.count = self.count.div_ceil(2);
                    let mut room = self.executor.charge();
                    let is_late = Instant::now() >= self.limit.deadline();
                    if is_late || !room.set_before(bytes, self.limit.deadline()).await {
                        break Failure::NoMemory(bytes);
                    }
                }
                Step::Halve => {
                    self.loader.clear();
                    self.count /= 2;
                }
                Step::GiveWay => return Ok(Vec::new()),
                Step::Fail(failure) => break failure,
            }
        };
        // Parts are not atomic together, so they are the last resort.
        if let Unit::Call(call) = &self.units[0]
            && call.can_be_split()
            && failure.asks_for_parts(self.units[0].ops() > SHARDS_AT_LEVEL_4_MAX)
        {
            self.loader.clear();
            return Ok(vec![self.executor.run_split(call).await]);
        }
        Err(failure)
    }

    fn progress(&self) -> Progress {
        Progress {
            units: self.count,
            runs: self.runs,
            conflicts: self.contention.conflicts(),
            is_past_deadline: self.limit.has_passed(Instant::now()),
            reads_one_by_one: self.discovery == Discovery::OneByOne,
            has_uncommitted_rows: self.loader.rows.has_logged(),
            adds_refused_data: false,
        }
    }

    /// Returns the positions of the units that are known to add data which `failure` refuses.
    fn refused_units(&self, failure: &Failure) -> Vec<usize> {
        let Some(prefix) = failure.full_prefix() else {
            return Vec::new();
        };
        let is_refused =
            |at: &usize| matches!(&self.wrote[*at], Wrote::Data(row) if row.starts_with(&prefix));
        (0..self.wrote.len()).filter(is_refused).collect()
    }

    /// Replaces each unit that adds refused data with its error reply.
    fn fail_writers(&mut self, failure: &Failure) {
        for at in self.refused_units(failure) {
            self.units[at] = Unit::Ready(self.executor.fail(&self.units[at], failure));
        }
    }

    /// Returns the replies of the attempted units after `failure`.
    fn error_replies(&self, failure: &Failure) -> Vec<Reply> {
        let fail = |(index, unit)| match self.wrote.get(index) {
            Some(Wrote::Changes | Wrote::Data(_)) => self.executor.fail(unit, failure),
            // A unit that wrote nothing may safely be sent again, whatever became of the group's
            // batch.
            _ => self.executor.fail(unit, &failure.of_read()),
        };
        self.units[..self.count]
            .iter()
            .enumerate()
            .map(fail)
            .collect()
    }

    /// Reads the rows, runs the units once, and commits what they wrote.
    async fn attempt(&mut self) -> Result<Attempt, Failure> {
        if self.should_take_turn() {
            Box::pin(self.take_turn()).await?;
        }
        reading(self.read_limits(), self.load_named_rows()).await?;
        self.runs += 1;
        let mut run = match self.run().await? {
            Ok(run) => run,
            Err(void) => return self.prepare_rerun(void).await.map(Attempt::Again),
        };
        // A run stops early at the limits of a group, and its batch covers only the units that ran.
        self.count = run.replies.len();
        self.loader.charge(run.bytes)?;
        // All rows were current at one time during the command, so a commit would prove nothing
        // more.
        if run.commit.changes.is_empty() && run.commit.is_snapshot {
            return Ok(Attempt::Done(run.replies));
        }
        let store = &self.executor.store;
        let shards = store.shards_of(run.commit.keys());
        // A script has discovered rows of another shard.
        if !store.may_share_commit(&self.units[..self.count], &shards) {
            return Err(Failure::CrossShard);
        }
        // With a turn, a batch of conditions both confirms its rows and ends it.
        if run.commit.changes.is_empty() && !self.contention.has_turn() && !run.commit.has_stamps {
            if self.loader.rows.has_assumed() {
                self.loader.clear();
                return Ok(Attempt::Again(Rerun::UnconfirmedRows));
            }
            let keys: Vec<Bytes> = run.commit.keys().cloned().collect();
            // A batch that reads the rows cannot conflict, while one of conditions could fail again
            // and again.
            if self.loader.count_for_head(&keys) == keys.len() {
                reading(self.read_limits(), self.loader.load_from_head(&keys)).await?;
                return Ok(Attempt::Again(Rerun::UnconfirmedRows));
            }
        }
        self.executor.meter.add_rows(run.commit.ops(), run.bytes);
        let _permit = store.admit(run.commit.ops()).await?;
        self.wrote = std::mem::take(&mut run.wrote);
        let deletes_expired = run.commit.expired > 0;
        let is_impatient = self.gives_way();
        let result = self
            .limit
            .run(Error::Unknown, self.commit(run, &shards))
            .await;
        match result {
            Ok(Attempt::Done(_)) => self.executor.resources.counters.commits.increment(),
            // The delete was the listener's and not the user's, so a reader must not be refused for
            // it.
            Err(failure) if failure.is_denied() && deletes_expired => {
                self.loader.clear();
                tokio::time::sleep(EXPIRY_POLL_INTERVAL).await;
                return Ok(Attempt::Again(Rerun::ExpiredRow));
            }
            // Only a definite failure lets the commands run again. After an unknown outcome, they
            // could take effect twice.
            Err(Failure::Sdk(Error::Failed(Cause::TimedOut { .. }))) if is_impatient => {
                return Err(Failure::Blocked);
            }
            Ok(Attempt::Again(Rerun::WatchEnded)) => Box::pin(self.check_stamps()).await,
            Ok(Attempt::Again(_)) | Err(_) => {}
        }
        result
    }

    /// Removes the cause of a void run, so that the next one gets further.
    async fn prepare_rerun(&mut self, void: Void) -> Result<Rerun, Failure> {
        match void {
            Void::TooLarge => Err(Failure::TooLarge),
            Void::Needs(needs) => {
                self.discovery.on_rows_revealed(needs.rows.len());
                reading(self.read_limits(), self.load_needs(&needs)).await?;
                Ok(Rerun::MissingRows)
            }
            Void::Aborted { index, why, torn } => {
                // The time that the script took does not count against the others.
                self.limit.since = Instant::now();
                self.count = index + 1;
                self.contention.release_turn();
                // A script may loop only because it saw a state that never existed.
                if self.loader.rows.has_logged() {
                    self.forget_logged_rows();
                    return Ok(Rerun::UnconfirmedRows);
                }
                if !torn.is_empty() && !self.has_retried_script {
                    self.has_retried_script = true;
                    self.loader.load_from_head(&torn).await?;
                    return Ok(Rerun::UnconfirmedRows);
                }
                let error = self
                    .executor
                    .fail(&self.units[index], &Failure::Script(why));
                self.units[index] = Unit::Ready(error);
                Ok(Rerun::ScriptStopped)
            }
        }
    }

    /// Returns whether a blocked request gives way to other commands. Shortly before the deadline
    /// it does not, as it would have no time to continue alone.
    fn gives_way(&self) -> bool {
        self.is_impatient && Instant::now() + GRACE < self.limit.deadline()
    }

    fn read_limits(&self) -> (TimeLimit<'a>, bool) {
        (self.limit, self.gives_way())
    }

    /// Continues on committed rows. Those of a turn may show a state that never existed, which must
    /// cause no error.
    fn forget_logged_rows(&mut self) {
        self.contention.stop_requesting_turns();
        self.loader.clear();
    }

    /// Reads the rows that the units name, so that most transactions need only one run.
    async fn load_named_rows(&mut self) -> Result<(), Failure> {
        let mut missing = BTreeSet::new();
        for unit in &self.units[..self.count] {
            unit.visit_rows(&mut |row, effect| {
                if effect != Effect::Overwrite && !self.loader.rows.has_read(row) {
                    missing.insert(row);
                }
            });
        }
        match missing.len() {
            0 => Ok(()),
            1..=UNIT_OPS_MAX => {
                self.loader
                    .load(missing.into_iter().cloned().collect())
                    .await
            }
            _ => Err(Failure::TooLarge),
        }
    }

    async fn load_needs(&mut self, needs: &Needs) -> Result<(), Failure> {
        let script = self.units.iter().find_map(Unit::first_script);
        if let Some((pattern, script)) = needs.listing.clone().zip(script) {
            let rows = self
                .executor
                .matching_rows(&pattern, &script.readable)
                .await;
            self.loader
                .rows
                .insert_listing(pattern, rows.map_err(Failure::Listing)?);
            return self.loader.charge(0);
        }
        // Exact TTLs cost a commit, so they wait until all rows are known and one batch can read
        // them.
        if needs.rows.is_empty() {
            let rows = Vec::from_iter(needs.ttls.iter().cloned());
            return self.load_ttls(&rows).await;
        }
        let rows = Vec::from_iter(needs.rows.iter().cloned());
        self.loader.load(rows).await?;
        self.loader.load_ahead(&needs.ahead).await;
        Ok(())
    }

    async fn run(&mut self) -> Result<RunResult, Failure> {
        let units = &self.units[..self.count];
        if units.iter().any(|unit| unit.first_script().is_some()) {
            return Box::pin(self.run_scripts()).await;
        }
        let ops = units.iter().map(Unit::ops).sum();
        let Some(_permit) = self.executor.store.admit(ops).await? else {
            return Ok(transaction::run(units, &self.loader.rows, now_us(), None));
        };
        // A transaction of this size would hold up the other connections of an async worker.
        let (units, rows) = (units.to_vec(), self.loader.rows.clone());
        let run = move || transaction::run(&units, &rows, now_us(), None);
        let lost = |_| Error::Failed(Cause::Internal("the command's task ended".into()));
        Ok(tokio::task::spawn_blocking(run).await.map_err(lost)?)
    }
}

/// Waits for reads within the [limits](Transaction::read_limits) of a transaction.
fn reading<T>(
    (limit, is_impatient): (TimeLimit<'_>, bool),
    reads: impl Future<Output = Result<T, Failure>>,
) -> impl Future<Output = Result<T, Failure>> {
    patiently(is_impatient, limit.run(Error::Failed, reads))
}
