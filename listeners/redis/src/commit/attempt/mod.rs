//! The loop of an optimistic transaction: read, run, commit, and start again after a conflict.

mod commit;
mod contention;
mod run;
mod stage;
mod suspend;
mod upkeep;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Cause, Claim, Client, Contender, Error, KeyRange, Reserve, Seq, Turn, stamp};
use catena_composite::MESSAGE_PREFIX;
use catena_proto::turn::is_stamp;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

pub(super) use self::commit::LongCommits;
use self::contention::Contention;
use self::contention::{Progress, Rerun, Room, Step};
use self::suspend::Discovery;
use super::failure::Failure;
use super::load::{Loader, patiently};
use super::outage::{GRACE, TimeLimit};
use super::{Executor, random};
use crate::collection::successor;
use crate::commands::{Cancellation, Effect, quoted};
use crate::eval::events::is_notification_row;
use crate::eval::{self, Rows, Run, Space, Unit, Void};
use crate::limits::{CONCURRENT_READS_MAX, PATIENCE};
use crate::reply::Reply;

/// Interval at which a user who may not delete an expired row checks whether the head has.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The size of a group from which a quota or a reserve that is not yet full may refuse it.
const OVERSHOOT_BYTES_MIN: usize = 64 << 10;
/// The operations up to which a unit fits a batch even with the longest keys and their locks.
const SMALL_UNIT_OPS_MAX: usize = 256;
/// Torn reads from which a reader pins. One more try is much cheaper, and gets a level further down a
/// tree.
const TEARS_OF_READERS: u32 = 8;
/// The time after which it pins sooner, because further tries are no longer cheap.
const SHORT_READ_MAX: Duration = Duration::from_millis(20);
/// Torn reads for each of which a writer pins once. It may be the script of a user who only reads.
const TEARS_OF_WRITERS: u32 = 3;
/// Conflicts after which increments of one row take a turn. Before, they try a native increment,
/// which can share a commit with those of other nodes.
const CONFLICTS_OF_INCREMENTS: u32 = 2;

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
    /// True once a script was too large with all its deletes.
    leaves_deletes_out: bool,
    /// The account of each unit, once the last run is being committed.
    space: Vec<Space>,
    /// True if the last batch had notifications.
    has_notifications: bool,
    room: Room,
    /// The reserve that the last run's batch asks for.
    reserve: Option<Reserve>,
    tears: Option<Box<Tears>>,
    /// The seed of the commands' random choices.
    seed: u64,
    /// The time by which work on large collections has extended the limit.
    extension: Duration,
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
        self.resources.feed.refresh_setting(since).await;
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
            leaves_deletes_out: false,
            space: Vec::new(),
            has_notifications: false,
            room: Room::Ordinary,
            reserve: None,
            tears: None,
            seed: random(),
            extension: Duration::ZERO,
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
        self.record_shared(&transaction.units[..replies.len()]);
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
        // The node's error names the message's row, which ends in a hash.
        if failure.is_denied()
            && let Unit::Call(call) = unit
            && let Some(channel) = call
                .rows()
                .find_map(|row| row.strip_prefix(MESSAGE_PREFIX.as_bytes()))
        {
            return Reply::error(format!(
                "NOPERM this user has no grant to write the channel '{}': see `catena role grant`",
                quoted(channel)
            ));
        }
        let needs_no_row = unit.is_point_read() && unit.first_row().is_none();
        let reply =
            needs_no_row.then(|| eval::read(unit, None, self.store.seal(), &|| self.context()));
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
            self.space.clear();
            let step = match self.attempt().await {
                Ok(Attempt::Done(replies)) => return Ok(replies),
                Ok(Attempt::Again(reason)) => {
                    if reason == Rerun::Conflict {
                        self.executor.resources.counters.conflicts.increment();
                        self.contention.on_conflict();
                    }
                    self.progress().step_after_rerun()
                }
                Err(Failure::Torn(key)) => {
                    self.executor.resources.counters.conflicts.increment();
                    let step = self.progress().step_after_rerun();
                    if matches!(step, Step::RunAgain) {
                        Box::pin(self.on_torn(key)).await;
                    }
                    step
                }
                Err(failure) => {
                    // The handling of an error may take long, or end with other units.
                    self.contention.release_turn();
                    self.unpin();
                    let bytes: usize = self.units[..self.count].iter().map(Unit::bytes).sum();
                    // Only the reserve of a full disk has room for anything.
                    let has_some_room = failure.full_prefix().is_some()
                        && (failure.is_specific() || self.reserve.is_some());
                    let progress = Progress {
                        may_fit_in_parts: has_some_room && bytes > OVERSHOOT_BYTES_MIN,
                        has_assumed_rows: self.loader.rows.has_assumed(),
                        next_room: self.next_room(),
                        adds_refused_data: !self.refused_units(&failure).is_empty(),
                        ..self.progress()
                    };
                    progress.step_after_failure(failure)
                }
            };
            match step {
                Step::RunAgain => {}
                Step::UseCommittedRows => self.forget_logged_rows(),
                Step::ReadAgain => self.loader.clear(),
                Step::AskFor(room) => {
                    // The rows of a turn are confirmed only by the batch that ends it.
                    self.loader.clear();
                    self.room = room;
                }
                Step::FailWriters(failure) => {
                    if !Box::pin(self.load_overwritten_rows(&failure)).await {
                        self.fail_writers(&failure);
                    }
                }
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
                    self.room = Room::Ordinary;
                }
                Step::GiveWay => return Ok(Vec::new()),
                Step::Fail(failure) if self.may_leave_deletes_out(&failure) => {
                    self.leave_deletes_out();
                }
                Step::Fail(failure) => break failure,
            }
        };
        // Parts are not atomic together, so they are the last resort.
        if let Unit::Call(call) = &self.units[0]
            && call.can_be_split()
            && failure.asks_for_parts(self.units[0].ops() > SMALL_UNIT_OPS_MAX)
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
            ..Progress::default()
        }
    }

    /// Returns the replies of the attempted units after `failure`.
    fn error_replies(&self, failure: &Failure) -> Vec<Reply> {
        let fail = |(index, unit): (usize, _)| match self.space.get(index) {
            Some(space) if space.has_written => self.executor.fail(unit, failure),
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
        let (store, seal) = (&self.executor.store, self.executor.store.seal());
        let changes = &mut run.commit.changes;
        if self.room == Room::WithoutNotifications {
            changes.retain(|change| !is_notification_row(seal, &change.key));
        }
        self.has_notifications = self.count == 1
            && changes
                .iter()
                .any(|change| is_notification_row(seal, &change.key));
        let shards = store.shards_of(run.commit.keys());
        // A script has discovered rows of another shard.
        if shards.len() > 1 && !store.may_share_commit(&self.units[..self.count], run.commit.keys())
        {
            return Err(Failure::CrossShard);
        }
        // With a turn, a batch of conditions both confirms its rows and ends it.
        if run.commit.changes.is_empty() && !self.contention.has_turn() && !run.commit.has_stamps {
            let keys: Vec<Bytes> = run.commit.keys().cloned().collect();
            if reading(self.read_limits(), Box::pin(self.loader.confirm(&keys))).await? {
                return Ok(Attempt::Done(run.replies));
            }
            if self.loader.rows.has_assumed() {
                self.loader.clear();
                return Ok(Attempt::Again(Rerun::UnconfirmedRows));
            }
            // A batch that reads the rows cannot conflict, while one of conditions could fail again
            // and again.
            if self.loader.count_for_head(&keys) == keys.len() {
                reading(self.read_limits(), self.loader.load_from_head(&keys)).await?;
                return Ok(Attempt::Again(Rerun::UnconfirmedRows));
            }
        }
        self.executor.meter.add_rows(run.commit.ops(), run.bytes);
        self.space = std::mem::take(&mut run.space);
        self.reserve = match self.room {
            Room::Ordinary => None,
            Room::Reserve | Room::WithoutNotifications => self.common_reserve(),
        };
        let builds = if run.commit.plan.generations.is_empty() {
            Vec::new()
        } else {
            Box::pin(self.build(&mut run.commit)).await?
        };
        let _permit = store.admit(run.commit.ops()).await?;
        self.unpin();
        let deletes_expired = run.commit.expired > 0;
        let is_impatient = self.gives_way();
        // The run may be long ago, after a wait for a generation or a permit.
        let is_unwanted = |state: &Cancellation| state.is_canceled() && state.is_abandoned();
        if self.cancellations().any(|state| is_unwanted(state)) {
            return Ok(Attempt::Again(Rerun::Canceled));
        }
        let result = if self.cancellations().next().is_some() {
            Box::pin(self.commit_patiently(run, &shards, &builds)).await
        } else {
            self.limit
                .run(Error::Unknown, self.commit(run, &shards, &builds))
                .await
        };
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
            Void::TooLarge | Void::Heavy => Err(Failure::TooLarge),
            Void::Refused(why) => Err(Failure::Refused(why)),
            Void::Needs(needs) => {
                self.discovery.on_rows_revealed(needs.guesses());
                Box::pin(self.load_needs(&needs)).await?;
                Ok(Rerun::MissingRows)
            }
            Void::Upkeep(upkeep, row) => {
                Box::pin(self.await_upkeep(upkeep, &row)).await?;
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
}

/// Waits for reads within the [limits](Transaction::read_limits) of a transaction.
fn reading<T>(
    (limit, is_impatient): (TimeLimit<'_>, bool),
    reads: impl Future<Output = Result<T, Failure>>,
) -> impl Future<Output = Result<T, Failure>> {
    patiently(is_impatient, limit.run(Error::Failed, reads))
}

/// The torn reads of one transaction.
struct Tears {
    count: u32,
    /// The headers that have changed. The user has read each of them.
    keys: BTreeSet<Bytes>,
    contender: Contender,
    pin: Option<Turn>,
}

/// The progress of a transaction whose collections change while it reads their elements.
///
/// A writer takes its turn, as after a conflict. A reader *pins* the headers instead: the listener
/// takes a turn on them in its own name, because a user's turn holds only keys that the user may
/// write. A pin delivers no rows, and no result depends on it.
impl Transaction<'_> {
    /// Prepares the next attempt, after the header `key` has changed during a read of its elements.
    async fn on_torn(&mut self, key: Bytes) {
        self.loader.clear();
        self.contention.release_turn();
        self.unpin();
        let (work, since) = (self.contention.work(), self.limit.since);
        let tears = self.tears.get_or_insert_with(|| {
            Box::new(Tears {
                count: 0,
                keys: BTreeSet::new(),
                contender: Contender::new(since).no_wait(),
                pin: None,
            })
        });
        tears.count += 1;
        tears.keys.insert(key);
        if self.units[..self.count].iter().all(Unit::is_read) {
            if tears.count < TEARS_OF_READERS && work < SHORT_READ_MAX {
                return;
            }
        } else if !tears.count.is_multiple_of(TEARS_OF_WRITERS) {
            let claim = Claim {
                writes: tears.keys.clone(),
                reads: tears.keys.clone(),
                ranges: Vec::new(),
            };
            self.contention.on_batch_failed(claim, work);
            return self.contention.on_conflict();
        }
        // The grant of a range waits until the earlier writes are committed.
        let range = |key: &Bytes| KeyRange {
            start: key.clone(),
            end: Some(successor(key)),
        };
        let claim = Claim {
            ranges: tears.keys.iter().map(range).collect(),
            ..Claim::default()
        };
        if let Ok(listener) = self.executor.resources.internal.client().await {
            let deadline = self.limit.deadline().max(Instant::now() + GRACE);
            tears.pin = tears
                .contender
                .take_turn(listener, &claim, work, deadline)
                .await;
        }
        self.contention.restart_work();
    }

    fn is_pinned(&self) -> bool {
        self.tears.as_ref().is_some_and(|tears| tears.pin.is_some())
    }

    fn unpin(&mut self) {
        if let Some(tears) = &mut self.tears {
            tears.pin = None;
        }
    }
}

/// Returns the reserve that the units of both `one` and `other` may use.
const fn stricter(one: Reserve, other: Reserve) -> Reserve {
    match (one, other) {
        (Reserve::Growing, _) | (_, Reserve::Growing) => Reserve::Growing,
        (Reserve::Taking(one), Reserve::Taking(other)) => Reserve::Taking(one + other),
        (Reserve::Freeing, reserve) | (reserve, Reserve::Freeing) => reserve,
    }
}

/// The reserve that a transaction asks for after a refusal for space, and the units that get none.
impl Transaction<'_> {
    /// Returns the positions of the units that the last run has made write.
    fn writers(&self) -> impl Iterator<Item = usize> {
        (0..self.space.len()).filter(|at| self.space[*at].has_written)
    }

    fn reserve_of(&self, at: usize) -> Option<Reserve> {
        let space = &self.space[at];
        match (&self.units[at], space.reserve()) {
            // Together with its pop, it adds nothing.
            (Unit::Call(call), _) if call.is_put_back => Some(Reserve::Freeing),
            // A disk frees nothing before a compaction. Consumers would otherwise empty their queues
            // while they can write nothing down, and a put-back would find no room.
            (Unit::Call(call), Some(Reserve::Freeing)) if call.may_block() => {
                Some(Reserve::Taking(space.freed_bytes()))
            }
            (_, reserve) => reserve,
        }
    }

    /// Returns the reserve that all writers of the last run may use, if there is one.
    fn common_reserve(&self) -> Option<Reserve> {
        let reserves = self.writers().map(|at| self.reserve_of(at));
        reserves.reduce(|one, other| Some(stricter(one?, other?)))?
    }

    fn next_room(&self) -> Option<Room> {
        if self.room == Room::Ordinary && self.common_reserve().is_some() {
            return Some(Room::Reserve);
        }
        // A notification must not keep a command from freeing space.
        let may_free = matches!(&self.space[..], [space] if !space.adds_data());
        Some(Room::WithoutNotifications)
            .filter(|room| may_free && self.has_notifications && self.room < *room)
    }

    /// Returns the positions of the units that add data which `failure` refuses, and that have no
    /// further reserve.
    fn refused_units(&self, failure: &Failure) -> Vec<usize> {
        let Some(prefix) = failure.full_prefix() else {
            return Vec::new();
        };
        let is_refused = |at: &usize| {
            let (space, reserve) = (&self.space[*at], self.reserve_of(*at));
            let lacks_reserve = reserve.is_none() || reserve == self.reserve;
            (lacks_reserve && space.adds_data_to(&prefix)) || space.moves_into(&prefix)
        };
        self.writers().filter(is_refused).collect()
    }

    /// Replaces each unit that adds refused data with its error reply.
    fn fail_writers(&mut self, failure: &Failure) {
        for at in self.refused_units(failure) {
            self.units[at] = Unit::Ready(self.executor.fail(&self.units[at], failure));
        }
    }
}

/// The `EXEC` blocks of a group whose watched, missing keys have lost their stamps.
impl Transaction<'_> {
    /// Gives a null reply to each block that watches a key with a stamp which has ended.
    fn abort_watchers(&mut self, ended: &(Bytes, Seq)) {
        for unit in &mut self.units[..self.count] {
            if matches!(unit, Unit::Exec(exec) if exec.watched.contains(ended)) {
                *unit = Unit::Ready(Reply::NullArray);
            }
        }
    }

    /// Compares the group's stamps with those of the heads. A failover ends all stamps, and a failed
    /// batch names only one, so each would cost a commit. The next batch finds any that this misses.
    async fn check_stamps(&mut self) {
        let mut stamps = BTreeSet::new();
        for unit in &self.units[..self.count] {
            if let Unit::Exec(exec) = unit {
                let watched = exec.watched.iter();
                stamps.extend(watched.filter(|(_, version)| is_stamp(*version)).cloned());
            }
        }
        let (client, until) = (self.client, Instant::now() + PATIENCE);
        let check = |(row, old): (Bytes, _)| async move { (stamp(client, &row).await, (row, old)) };
        let checks = futures::stream::iter(stamps).map(check);
        let mut checks = checks.buffer_unordered(CONCURRENT_READS_MAX);
        while let Ok(Some((current, watched))) = timeout_at(until, checks.next()).await {
            // A failed request does not show that the key has changed, so it aborts nothing.
            if current.is_ok_and(|current| current != watched.1) {
                self.abort_watchers(&watched);
            }
        }
    }
}

/// The start of an attempt on contended rows: its turn at the head, which delivers those rows.
impl Transaction<'_> {
    fn should_take_turn(&self) -> bool {
        if !self.contention.may_request_turn() || self.is_pinned() {
            return false;
        }
        let units = &self.units[..self.count];
        let is_increment = |unit: &Unit| {
            matches!(unit, Unit::Call(call) if call.increment().is_some())
                && unit.first_row() == units[0].first_row()
        };
        match self.contention.conflicts() {
            // A turn holds up other writers, and most transactions never meet one.
            0 if !self.contention.expects_rivals() => false,
            // Overwrites cannot conflict.
            0 if units.iter().all(Unit::is_overwrite) => false,
            ..CONFLICTS_OF_INCREMENTS => !units.iter().all(is_increment),
            _ => true,
        }
    }

    /// Waits for a turn on the rows that the units name, and on those of the batch that failed.
    async fn take_turn(&mut self) -> Result<(), Failure> {
        let units = &self.units[..self.count];
        let add_named_rows = |claim: &mut Claim| {
            for unit in units {
                unit.visit_rows(&mut |row, effect| {
                    if effect != Effect::Read {
                        claim.writes.insert(row.clone());
                    }
                    if effect != Effect::Overwrite {
                        claim.reads.insert(row.clone());
                    }
                });
            }
        };
        let deadline = self.limit.deadline().max(Instant::now() + GRACE);
        let request = self
            .contention
            .request_turn(self.client, deadline, add_named_rows);
        let has_met_rival = match request.await {
            Some(turn) => self.loader.replace_by(turn)?,
            None => {
                // The rows are as old as the wait, and the next conflict asks again.
                self.loader.clear();
                false
            }
        };
        self.contention.on_turn_requested(has_met_rival);
        Ok(())
    }

    /// Reads the exact TTLs of rows. In a turn, each shard gets its own batch: one across shards
    /// would take locks, and wait for that very turn.
    async fn load_ttls(&mut self, rows: &[Bytes]) -> Result<(), Failure> {
        let (store, has_turn) = (&self.executor.store, self.contention.has_turn());
        let is_together =
            |one: &Bytes, next: &Bytes| !has_turn || store.locate(one) == store.locate(next);
        for rows in Vec::from_iter(rows.chunk_by(is_together)) {
            self.loader.load_from_head(rows).await?;
        }
        Ok(())
    }
}
