//! The loop of an optimistic transaction: read, run, commit, and start again after a conflict.

mod commit;
mod reserve;
mod suspend;
mod ticket;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Cause, Client, Error};
use tokio::time::Instant;

use self::suspend::SUSPENSIONS_BEFORE_GUESSING;
use super::failure::Failure;
use super::load::Loader;
use super::reservation::Reservation;
use super::sequencer::Ticket;
use super::{Executor, now_us};
use crate::commands::Effect;
use crate::limits::{GROUP_OPS_MAX, RETRY_TIMEOUT, UNIT_OPS_MAX};
use crate::lua::Aborted;
use crate::memory::Charge;
use crate::reply::Reply;
use crate::transaction::{self, Needs, Rows, Run, Unit, Void, Wrote};

/// Conflicts after which a group with several keys is halved, so that a busy key stops holding up
/// the commands of other keys.
const CONFLICTS_BEFORE_HALVING: u32 = 8;
/// Runs that are allowed even after the deadline, for a script whose every run is slow.
const RUNS_MIN: u32 = 4;
/// Time by which a request may outlast the deadline, and the least time that any request gets.
const GRACE: Duration = Duration::from_secs(1);
/// Interval at which a user who may not delete an expired row checks whether the head has.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a transaction learns from the one before it in its lane.
#[derive(Debug, Default)]
pub(super) struct Start {
    /// True if other nodes are known to write the same keys.
    pub(super) is_contended: bool,
    /// True if the last commit was a native increment, so the next needs no conflict to be one.
    pub(super) is_counting: bool,
    /// Rows that need no read.
    pub(super) assumed: Rows,
}

/// The result of a transaction.
#[derive(Debug, Default)]
pub(super) struct Transacted {
    /// The replies of the first units, at least one.
    pub(super) replies: Vec<Reply>,
    /// True if another writer got in the way, and the sequencer did not settle that at once.
    pub(super) has_conflicted: bool,
    /// The duration of the commit, if it wrote anything.
    pub(super) commit_time: Option<Duration>,
    /// The start of the next transaction on these keys, if it begins at once.
    pub(super) next: Start,
}

struct Transaction<'a> {
    executor: &'a Executor,
    client: &'a Client,
    units: &'a mut [Unit],
    /// The number of leading units that are attempted.
    count: usize,
    loader: Loader<'a>,
    /// The time at which the oldest unit began to wait.
    since: Instant,
    deadline: Instant,
    runs: u32,
    conflicts: u32,
    is_contended: bool,
    is_counting: bool,
    /// The row on which the last batch failed.
    conflicting_row: Option<Bytes>,
    /// The rows on which that batch had conditions.
    lost_rows: Vec<Bytes>,
    reservation: Option<Reservation>,
    /// The ticket for a contended row, from its grant until the batch is sent.
    ticket: Option<Ticket<'a>>,
    may_queue: bool,
    has_queued: bool,
    suspensions_max: usize,
    /// True once a stopped script has been given a snapshot.
    has_retried_script: bool,
    /// The result of the last run: what each unit wrote.
    wrote: Vec<Wrote>,
    commit_time: Option<Duration>,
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
        let deadline = since + RETRY_TIMEOUT;
        let client = match self.store.client().await {
            Ok(client) => client,
            Err(error) => {
                let failure = Failure::from(error);
                return Transacted {
                    replies: units.iter().map(|unit| self.fail(unit, &failure)).collect(),
                    ..Transacted::default()
                };
            }
        };
        let mut transaction = Transaction {
            executor: self,
            client,
            count: self.store.count_in_same_shards(units),
            units,
            loader: Loader::new(self, client),
            since,
            deadline,
            runs: 0,
            conflicts: 0,
            is_contended: start.is_contended,
            is_counting: start.is_counting,
            conflicting_row: None,
            lost_rows: Vec::new(),
            reservation: None,
            ticket: None,
            may_queue: true,
            has_queued: false,
            suspensions_max: SUSPENSIONS_BEFORE_GUESSING,
            has_retried_script: false,
            wrote: Vec::new(),
            commit_time: None,
            next: Start::default(),
        };
        transaction.loader.rows = start.assumed;
        Transacted {
            replies: transaction.finish().await,
            has_conflicted: transaction.conflicts > u32::from(transaction.has_queued),
            commit_time: transaction.commit_time,
            next: transaction.next,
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

impl Transaction<'_> {
    async fn finish(&mut self) -> Vec<Reply> {
        let failure = loop {
            if matches!(&self.units[0], Unit::Call(call) if self.executor.must_split(call)) {
                self.count = 1;
                break Failure::TooLarge;
            }
            self.wrote.clear();
            let result = self.attempt().await;
            if result.is_err() {
                self.stop_queuing();
            }
            match result {
                Ok(Some(replies)) => return replies,
                Ok(None) if self.runs < RUNS_MIN || Instant::now() < self.deadline => {}
                Ok(None) if self.conflicts == 0 && self.suspensions_max == usize::MAX => {
                    break Failure::SlowReads;
                }
                Ok(None) => break Failure::Contended,
                // A forecast may show a state that never existed, which must cause no error.
                Err(failure)
                    if (failure.is_specific() || failure.is_disk_full())
                        && self.loader.rows.has_predicted() =>
                {
                    self.loader.clear();
                }
                // Halving would run the script again, and get another thread stuck.
                Err(Failure::ScriptStuck) if self.count == 1 => {
                    break Failure::Script(Aborted::ByHost);
                }
                Err(failure) if failure.is_disk_full() && self.wrote.contains(&Wrote::Data) => {
                    for (unit, wrote) in self.units.iter_mut().zip(&self.wrote) {
                        if *wrote == Wrote::Data {
                            *unit = Unit::Ready(self.executor.fail(unit, &failure));
                        }
                    }
                }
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
        if let Unit::Call(call) = &self.units[0]
            && call.can_be_split()
            && failure.asks_for_parts(self.units[0].ops() > GROUP_OPS_MAX)
        {
            self.loader.clear();
            return vec![self.executor.run_split(call).await];
        }
        let fail = |(index, unit)| match self.wrote.get(index) {
            Some(Wrote::Deletes | Wrote::Data) => self.executor.fail(unit, &failure),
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
        if self.should_reserve() {
            Box::pin(limited(self.deadline, Error::Failed, self.reserve())).await?;
        }
        limited(self.deadline, Error::Failed, self.load_rows()).await?;
        self.runs += 1;
        let mut run = match self.run().await? {
            Ok(run) => run,
            Err(Void::TooLarge) => return Err(Failure::TooLarge),
            Err(Void::Needs(needs)) => {
                if (1..SUSPENSIONS_BEFORE_GUESSING).contains(&needs.rows.len()) {
                    self.suspensions_max = usize::MAX;
                }
                let loaded = limited(self.deadline, Error::Failed, self.load_needs(&needs));
                return loaded.await.map(|()| None);
            }
            Err(Void::Aborted { index, why, torn }) => {
                // The time that the script took does not count against the others.
                self.deadline = Instant::now() + RETRY_TIMEOUT;
                self.count = index + 1;
                self.stop_queuing();
                if self.loader.rows.has_predicted() {
                    self.loader.clear();
                    return Ok(None);
                }
                if !torn.is_empty() && !std::mem::replace(&mut self.has_retried_script, true) {
                    return self.loader.load_from_head(&torn).await.map(|()| None);
                }
                let error = self
                    .executor
                    .fail(&self.units[index], &Failure::Script(why));
                self.units[index] = Unit::Ready(error);
                return Ok(None);
            }
        };
        self.count = run.replies.len();
        self.loader.charge(run.bytes)?;
        if run.commit.changes.is_empty() && run.commit.is_snapshot {
            return Ok(Some(run.replies));
        }
        let store = &self.executor.store;
        let shards = store.shards_of(run.commit.keys());
        // A script has discovered rows of another shard.
        if !store.may_share_commit(&self.units[..self.count], &shards) {
            return Err(Failure::CrossShard);
        }
        // A batch of conditions confirms a forecast without keeping the ticket for a commit.
        if run.commit.changes.is_empty() && !self.loader.rows.has_predicted() {
            if self.loader.rows.has_assumed() {
                self.loader.clear();
                return Ok(None);
            }
            let keys: Vec<Bytes> = run.commit.keys().cloned().collect();
            if self.loader.count_for_head(&keys) == keys.len() {
                let loaded = limited(
                    self.deadline,
                    Error::Failed,
                    self.loader.load_from_head(&keys),
                );
                return loaded.await.map(|()| None);
            }
        }
        if let Some(seen) = self.reservation_against(&run.commit) {
            drop(run);
            Box::pin(self.give_way(seen)).await;
            return Ok(None);
        }
        let _permit = store.admit(run.commit.ops()).await?;
        self.wrote = std::mem::take(&mut run.wrote);
        let (deletes_expired, began) = (run.commit.expired > 0, Instant::now());
        let result = limited(self.deadline, Error::Unknown, self.commit(run, &shards)).await;
        match result {
            Ok(Some(_)) => {
                self.executor.resources.counters.commits.increment();
                self.commit_time = Some(began.elapsed());
            }
            Ok(None) => self.note_conflict(),
            Err(failure) if failure.is_denied() && deletes_expired => {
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
        if needs.rows.is_empty() {
            let rows = Vec::from_iter(needs.ttls.iter().cloned());
            return self.loader.load_from_head(&rows).await;
        }
        let rows = Vec::from_iter(needs.rows.iter().cloned());
        self.loader.load(rows).await?;
        self.loader.load_ahead(&needs.ahead).await;
        Ok(())
    }

    async fn run(&mut self) -> Result<Result<Run, Void>, Failure> {
        let units = &self.units[..self.count];
        if units.iter().any(|unit| unit.first_script().is_some()) {
            return Box::pin(self.run_scripts()).await;
        }
        let ops = units.iter().map(Unit::ops).sum();
        let Some(_permit) = self.executor.store.admit(ops).await? else {
            return Ok(transaction::run(units, &self.loader.rows, now_us(), None));
        };
        let (units, rows) = (units.to_vec(), self.loader.rows.clone());
        let run = move || transaction::run(&units, &rows, now_us(), None);
        let lost = |_| Error::Failed(Cause::Internal("the command's task ended".into()));
        Ok(tokio::task::spawn_blocking(run).await.map_err(lost)?)
    }

    fn note_conflict(&mut self) {
        self.executor.resources.counters.conflicts.increment();
        self.conflicts += 1;
        self.is_contended = true;
        // Increments have their own way out of a conflict.
        let is_increment =
            |unit: &Unit| matches!(unit, Unit::Call(call) if call.increment().is_some());
        if let Some(row) = &self.conflicting_row
            && !self.units[..self.count].iter().all(is_increment)
        {
            self.executor.resources.sequencer.note_conflict(row);
        }
        let mut rows = self.units[..self.count].iter().filter_map(Unit::first_row);
        let first = rows.next();
        if self.conflicts >= CONFLICTS_BEFORE_HALVING && rows.any(|row| Some(row) != first) {
            self.count /= 2;
        }
    }
}

/// Ends a request soon after the deadline, because a client that gets no reply sends its command
/// again. `outcome` says whether the request may still take effect.
async fn limited<T>(
    deadline: Instant,
    outcome: fn(Cause) -> Error,
    request: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let now = Instant::now();
    let end = deadline.max(now) + GRACE;
    if now + RETRY_TIMEOUT <= end {
        // The SDK gives up in time, and knows more about the outcome.
        return request.await;
    }
    let (after, last) = (RETRY_TIMEOUT, None);
    let timed_out = |_| outcome(Cause::TimedOut { after, last });
    Box::pin(tokio::time::timeout_at(end, request))
        .await
        .map_err(timed_out)?
}
