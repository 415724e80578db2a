//! The loop of an optimistic transaction: read, run, commit, and start again after a conflict.

mod commit;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Cause, Client, Error};
use catena_proto::limits::BATCH_OPS_MAX;
use tokio::time::Instant;

use super::failure::Failure;
use super::load::Loader;
use super::{Executor, now_us};
use crate::commands::Effect;
use crate::limits::RETRY_TIMEOUT;
use crate::memory::Charge;
use crate::reply::Reply;
use crate::transaction::{self, Commit, Needs, Rows, Run, Unit, Void};

/// Conflicts after which a group with several keys is halved, so that a busy key stops holding up
/// the commands of other keys.
const CONFLICTS_BEFORE_HALVING: u32 = 8;
/// Runs that are allowed even after the deadline, for a script whose every run is slow.
const RUNS_MIN: u32 = 4;
/// Time by which a request may outlast the deadline, and the least time that any request gets.
const GRACE: Duration = Duration::from_secs(1);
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
    units: &'a mut [Unit],
    /// The number of leading units that are attempted.
    count: usize,
    loader: Loader<'a>,
    deadline: Instant,
    runs: u32,
    conflicts: u32,
    is_contended: bool,
    /// True once a stopped script has been given a snapshot.
    has_retried_script: bool,
    /// The result of the last run: which units wrote anything.
    wrote: Vec<bool>,
    commit_time: Option<Duration>,
}

impl Executor {
    /// Executes the first of `units`, in order. The oldest has waited `since` this time.
    /// `is_contended` is true if other nodes are known to write the same keys.
    pub(super) async fn transact(
        &self,
        units: &mut [Unit],
        since: Instant,
        is_contended: bool,
    ) -> Transacted {
        let deadline = since + RETRY_TIMEOUT;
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
            has_retried_script: false,
            wrote: Vec::new(),
            commit_time: None,
        };
        Transacted {
            replies: transaction.finish().await,
            has_conflicted: transaction.conflicts > 0,
            commit_time: transaction.commit_time,
        }
    }

    /// Executes one unit, without waiting in a lane.
    pub(super) async fn transact_one(&self, unit: Unit) -> Reply {
        let mut transacted = self.transact(&mut [unit], Instant::now(), false).await;
        transacted.replies.swap_remove(0)
    }

    /// Returns the reply of a unit in a group that failed. One such as `PING` still succeeds.
    pub(super) fn fail(&self, unit: &Unit, failure: &Failure) -> Reply {
        let needs_no_row = unit.is_point_read() && unit.first_row().is_none();
        let reply = needs_no_row.then(|| transaction::read(unit, &Rows::default(), now_us()));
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
        if let (Failure::TooLarge | Failure::CrossShard, Unit::Call(call)) =
            (&failure, &self.units[0])
            && call.can_be_split()
        {
            self.loader.clear();
            return vec![self.executor.run_split(call).await];
        }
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
        limited(self.deadline, Error::Failed, self.load_named_rows()).await?;
        self.runs += 1;
        let mut run = match self.run().await? {
            Ok(run) => run,
            Err(Void::TooLarge) => return Err(Failure::TooLarge),
            Err(Void::Needs(needs)) => {
                let loaded = limited(self.deadline, Error::Failed, self.load_needs(needs));
                return loaded.await.map(|()| None);
            }
            Err(Void::Aborted { index, why, torn }) => {
                // The time that the script took does not count against the others.
                self.deadline = Instant::now() + RETRY_TIMEOUT;
                self.count = index + 1;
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
        self.check_one_shard(&run.commit)?;
        if run.commit.changes.is_empty() {
            if run.commit.is_snapshot {
                return Ok(Some(run.replies));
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
        self.wrote = std::mem::take(&mut run.wrote);
        let (deletes_expired, began) = (run.commit.expired > 0, Instant::now());
        let result = limited(self.deadline, Error::Unknown, self.commit(run)).await;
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
            1..=BATCH_OPS_MAX => {
                self.loader
                    .load(missing.into_iter().cloned().collect())
                    .await
            }
            _ => Err(Failure::TooLarge),
        }
    }

    async fn load_needs(&mut self, needs: Needs) -> Result<(), Failure> {
        let script = self.units.iter().find_map(Unit::first_script);
        if let Some((pattern, script)) = needs.listing.zip(script) {
            let rows = self
                .executor
                .matching_rows(&pattern, &script.readable)
                .await;
            self.loader
                .rows
                .insert_listing(pattern, rows.map_err(Failure::Listing)?);
            return self.loader.charge(0);
        }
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
        if units.iter().all(|unit| unit.first_script().is_none()) {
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
        let mut rows = Vec::from_iter(commit.keys());
        for unit in &self.units[..self.count] {
            unit.visit_rows(&mut |row, _| rows.push(row));
        }
        let (first, last) = (rows.iter().min(), rows.iter().max());
        if first == last {
            return Ok(());
        }
        let shard = |row: Option<&&Bytes>| Some(self.client.locate(row?)?.shard);
        match (shard(first), shard(last)) {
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
