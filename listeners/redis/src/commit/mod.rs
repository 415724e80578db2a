//! The way of units to the cluster: their lanes, the reads of their rows, their commits and their
//! retries. It must not decide what a command does, which is the work of [`crate::eval`].
//!
//! ```text
//! Executor::run ─▶ ordered (reads) ──────────▶ load ─▶ SDK
//!               └▶ lanes ─▶ attempt (writes) ─▶ turn, load, workers, commit
//! ```

mod attempt;
mod cursors;
mod deadlines;
mod elements;
mod failure;
mod fairness;
mod lanes;
mod load;
mod ordered;
mod outage;
mod ranges;
mod scripts;
mod split;
mod workers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use catena_client::{
    Cause, Client, Error, Location, MergeTimeout, Options, Reserve, Seq, ShardId, stamp,
};
use catena_composite::{Generation, Seal};
use catena_proto::ids::Epoch;
use catena_proto::level::Level;
use catena_shares::load::Load;
use catena_shares::{Charge, MemoryBudget, Party, REQUEST_COST, Throttle};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use self::attempt::{LongCommits, Start};
use self::cursors::LocalCursors;
use self::deadlines::Deadlines;
pub(crate) use self::elements::scan_page;
use self::failure::Failure;
use self::fairness::{Costs, Work};
pub(crate) use self::fairness::{Kind, Meter};
use self::lanes::Lanes;
use self::ordered::Window;
use self::outage::Outage;
pub(crate) use self::outage::is_blocked;
use self::scripts::Scripts;
pub(crate) use self::scripts::StoreScriptError;
use self::workers::{Allowance, Workers};
use crate::collection::{Cache, Layout};
use crate::commands::{Call, Outcome, VERSION};
use crate::eval::{Context, Unit};
use crate::feed::Feed;
use crate::generations::Build;
use crate::keyspace::Database;
use crate::limits::{
    CONCURRENT_READS_MAX, GROUP_BYTES_MAX, GROUP_OPS_MAX, HEAVY_COMMANDS_MAX,
    LARGE_TRANSACTION_WAIT, LARGE_TRANSACTIONS_MAX, MERGE_TIMEOUT, RETRY_TIMEOUT,
};
use crate::memory::new_budget;
use crate::reply::Reply;
use crate::server::{ClusterLevel, Counters};
use crate::version::Version;

/// The TTL of a fence. It is several times as long as a command is retried.
const FENCE_TTL: Duration = Duration::from_secs(30);

type Connect = Box<dyn Fn() -> BoxFuture<'static, Result<Client, Error>> + Send + Sync>;

/// One user's SDK client, and the queues in which that user's commands share commits. Clones share
/// them, so give all connections of a user the same store.
#[derive(Clone)]
pub struct Store(Arc<Inner>);

struct Inner {
    connect: Connect,
    client: OnceCell<Client>,
    lanes: Lanes,
    long_commits: LongCommits,
    deadlines: Deadlines,
    cursors: LocalCursors,
    scripts: Scripts,
    script_threads: Allowance,
    /// Permits to run or commit a transaction that is larger than a group.
    large_transactions: Semaphore,
    /// The newest committed version seen in each shard since its last recovery.
    committed: Mutex<BTreeMap<ShardId, (Epoch, Seq)>>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl Store {
    /// Creates a store that calls `connect` on first use, and again after a failure.
    #[must_use]
    pub fn new(connect: Connect) -> Self {
        Self(Arc::new(Inner {
            connect,
            client: OnceCell::new(),
            lanes: Lanes::default(),
            long_commits: LongCommits::default(),
            deadlines: Deadlines::default(),
            cursors: LocalCursors::default(),
            scripts: Scripts::default(),
            script_threads: Allowance::default(),
            large_transactions: Semaphore::new(LARGE_TRANSACTIONS_MAX),
            committed: Mutex::default(),
        }))
    }

    /// Returns the options with which to connect.
    #[must_use]
    pub fn client_options() -> Options {
        Options {
            timeout: RETRY_TIMEOUT,
            connect_timeout: RETRY_TIMEOUT,
            // The most that a node accepts on one pipe.
            in_flight_max: 8192,
            ..Options::default()
        }
    }

    pub(crate) async fn client(&self) -> Result<&Client, Error> {
        if let Some(client) = self.0.client.get() {
            return Ok(client);
        }
        // Callers take turns, so each needs its own time limit.
        let connecting = Box::pin(self.0.client.get_or_try_init(&self.0.connect));
        let late = || Error::Failed(Cause::Unreachable("this node is not serving yet".into()));
        let connected = tokio::time::timeout(RETRY_TIMEOUT, connecting).await;
        let client = connected.map_err(|_| late())??;
        MergeTimeout::of(client).set(MERGE_TIMEOUT);
        Ok(client)
    }

    /// Returns the seal of the cluster's collections. It is valid once there is a client.
    pub(crate) fn seal(&self) -> Seal {
        let seal = |client: &Client| Seal::new(client.cluster().to_bytes());
        self.0.client.get().map(seal).unwrap_or_default()
    }

    /// Returns the party of one of the user's connections. Each user has one store.
    pub(crate) fn party(&self, connection: u64) -> Party {
        let user = Arc::as_ptr(&self.0).addr() as u64;
        Party { user, connection }
    }

    /// Waits for a permit if a transaction or a batch of `ops` operations is larger than a group.
    async fn admit(&self, ops: usize) -> Result<Option<SemaphorePermit<'_>>, Error> {
        if ops <= GROUP_OPS_MAX {
            return Ok(None);
        }
        let permit = self.0.large_transactions.acquire();
        match Box::pin(tokio::time::timeout(LARGE_TRANSACTION_WAIT, permit)).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(Error::Failed(Cause::Overloaded(
                "other large transactions keep this node busy".into(),
            ))),
        }
    }

    /// Returns the shard of a row, if its route is known.
    fn locate(&self, row: &[u8]) -> Option<Location> {
        self.0.client.get()?.locate(row)
    }

    /// Returns a version that the shard had committed before this call.
    fn committed(&self, at: Location) -> Seq {
        match self.0.committed.lock().get(&at.shard) {
            // A recovery reuses log positions, so an earlier version would make new rows look old.
            Some((recovered, version)) if *recovered == at.recovered => *version,
            _ => Seq::ZERO,
        }
    }

    fn note_committed(&self, at: Location, version: Seq) {
        let mut committed = self.0.committed.lock();
        // Merged shards would stay forever. A missing entry only costs a repeated read.
        if committed.len() > catena_proto::limits::SHARDS_MAX {
            committed.clear();
        }
        let newest = committed.entry(at.shard).or_default();
        *newest = (at.recovered, version).max(*newest);
    }
}

/// The things that the connections of all users share.
#[derive(Debug)]
pub(crate) struct Resources {
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) counters: Counters,
    pub(crate) feed: Arc<Feed>,
    pub(crate) level: OnceLock<ClusterLevel>,
    pub(crate) load: Arc<Load>,
    /// The store for scripts and cursors.
    internal: Store,
    workers: Workers,
    throttle: Throttle,
    views: Arc<Cache>,
}

impl Resources {
    pub(crate) fn new(
        internal: Store,
        scale_to_memory: fn(usize) -> usize,
        version: Version,
    ) -> Self {
        Self {
            budget: new_budget(scale_to_memory),
            counters: Counters::default(),
            level: OnceLock::new(),
            load: Arc::default(),
            feed: Feed::new(internal.clone()),
            internal,
            workers: Workers::new(version),
            views: Arc::default(),
            throttle: Throttle::new(HEAVY_COMMANDS_MAX),
        }
    }

    /// Returns true if every node can read the trees of collections.
    pub(crate) fn has_pages(&self) -> bool {
        self.level
            .get()
            .is_some_and(|level| level.get() >= Level::RELEASE_0_7)
    }

    pub(crate) fn error_reply(&self, error: Error) -> Reply {
        Failure::from(error).reply(&self.counters)
    }
}

/// Runs commands as one user.
#[derive(Clone, Debug)]
pub(crate) struct Executor {
    pub(crate) store: Store,
    pub(crate) resources: Arc<Resources>,
    pub(crate) party: Party,
    pub(crate) meter: Arc<Meter>,
}

/// The state that a connection keeps from its earlier commands.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    window: Window,
    costs: Costs,
    outage: Option<Box<Outage>>,
    /// The time at which the latest commands were read.
    pub(crate) arrived: Option<Instant>,
    /// True if more input has arrived after the last parsed command.
    pub(crate) has_more: bool,
    /// The time for which the next command has waited for the feed, or for its script to be stored.
    waited: std::time::Duration,
}

impl Pipeline {
    /// Counts the time since `began` against the time limit of the next write.
    pub(crate) fn count_wait(&mut self, began: Instant) {
        self.waited = self.waited.max(began.elapsed());
    }

    /// Returns a function for the time at which the next command began to wait. Reads do not call
    /// it, and so save reading the clock.
    fn take_start(&mut self) -> impl FnOnce() -> Instant + use<> {
        let waited = std::mem::take(&mut self.waited);
        move || Instant::now() - waited
    }

    fn current_outage(&mut self) -> Option<&Outage> {
        self.outage.take_if(|outage| outage.is_over());
        self.outage.as_deref()
    }

    fn begin_outage(&mut self) -> &mut Outage {
        self.outage.get_or_insert_with(|| Box::new(Outage::new()))
    }

    /// Runs `scan`, which executes `command`, unless the same command has just timed out.
    pub(crate) async fn scan(
        &mut self,
        executor: &Executor,
        kind: Kind,
        command: (Database, &[Bytes]),
        scan: impl Future<Output = Outcome>,
    ) -> Outcome {
        if self
            .current_outage()
            .is_some_and(|outage| outage.has_scan(command))
        {
            return Err(Failure::EarlierTimeout.reply(&executor.resources.counters));
        }
        let work = Work {
            kind,
            units: 1,
            cost: REQUEST_COST,
        };
        let slot = self.costs.begin(executor, work, None).await;
        let _slot = slot.ok_or_else(|| Failure::OverShare.reply(&executor.resources.counters))?;
        let began = Instant::now();
        let outcome = scan.await;
        self.costs.end(executor, kind);
        if self.has_more && matches!(&outcome, Err(reply) if outage::has_timed_out(reply, began)) {
            self.begin_outage().add_scan(command);
        }
        outcome
    }
}

impl Executor {
    /// Returns the executor of a node's own commands, which needs no listener.
    pub(crate) fn of_node(store: Store, level: ClusterLevel) -> Self {
        let resources = Resources::new(store.clone(), |bytes| bytes, Version::default());
        resources.level.get_or_init(|| level);
        Self {
            party: store.party(0),
            store,
            resources: Arc::new(resources),
            meter: Arc::default(),
        }
    }

    /// Returns an empty charge for rows or a reply.
    fn charge(&self) -> Charge {
        self.resources.budget.charge(self.party)
    }

    /// Returns the context of a run that begins now, and notifies nobody.
    fn context(&self) -> Context {
        Context {
            now_us: now_us(),
            seal: self.store.seal(),
            seed: random(),
            nonce: random(),
            cache: Some(Arc::clone(&self.resources.views)),
            layout: Layout {
                has_pages: self.resources.has_pages(),
                ..Layout::default()
            },
            ..Context::default()
        }
    }

    /// Removes and executes the first units of a pipeline, at least one. Returns their replies.
    pub(crate) async fn run(
        &self,
        units: &mut VecDeque<Unit>,
        pipeline: &mut Pipeline,
    ) -> Vec<Reply> {
        let mut count = self.count_together(units);
        if let Some(outage) = pipeline.current_outage() {
            let is_spared = |unit: &&Unit| !outage.affects(&self.store, unit.rows());
            count = units.iter().take(count).take_while(is_spared).count();
            if count == 0 {
                units.pop_front();
                return vec![Failure::EarlierTimeout.reply(&self.resources.counters)];
            }
        }
        // The units that fail together name the same shards, or the same rows, as the first.
        let first =
            (units.len() > 1 || pipeline.has_more).then(|| (Instant::now(), units[0].rows()));
        let replies = self.run_together(units, count, pipeline).await;
        // Finding the cause costs a probe, which pays only if more commands wait behind this one.
        if let Some((began, rows)) = first.filter(|_| !units.is_empty() || pipeline.has_more)
            && outage::has_timed_out(&replies[0], began)
        {
            Box::pin(pipeline.begin_outage().add(&self.store, rows)).await;
        }
        replies
    }

    /// Removes and executes the first of the first `count` units.
    async fn run_together(
        &self,
        units: &mut VecDeque<Unit>,
        count: usize,
        pipeline: &mut Pipeline,
    ) -> Vec<Reply> {
        let start = pipeline.take_start();
        let Pipeline {
            window,
            costs,
            arrived,
            ..
        } = pipeline;
        let run = &mut units.make_contiguous()[..count];
        let is_read = run.iter().all(Unit::is_read);
        let work = fairness::classify(run, is_read.then_some(window.len()));
        // Both waits count against the time limit of a write, which its client must not send again.
        let write_since = (!is_read).then(start);
        let Some(_slot) = costs.begin(self, work, *arrived).await else {
            let refuse = |unit| self.fail(&unit, &Failure::OverShare);
            return units.drain(..count).map(refuse).collect();
        };
        let Some(since) = write_since else {
            let replies = self.read(run, window).await;
            costs.end(self, work.kind);
            units.drain(..replies.len());
            return replies;
        };
        let done = self
            .run_in_lane(units.drain(..count).collect(), since)
            .await;
        costs.end(self, work.kind);
        done.rest
            .into_iter()
            .rev()
            .for_each(|unit| units.push_front(unit));
        done.replies
    }

    /// Executes the first of some units that only read. They cause no conflicts, and need no lane.
    async fn read(&self, mut units: &mut [Unit], window: &mut Window) -> Vec<Reply> {
        if units.iter().all(Unit::is_point_read) {
            let replies = self.read_in_order(units, window).await;
            if !replies.is_empty() {
                return replies;
            }
            let count = units.len().min(window.len());
            units = &mut units[..count];
        }
        let since = Instant::now();
        loop {
            let start = Start {
                is_impatient: units.len() > 1,
                ..Start::default()
            };
            let replies = Box::pin(self.transact(units, since, start)).await.replies;
            if !replies.is_empty() {
                return replies;
            }
            // One of the rows is blocked. Alone, the first unit waits only if that row is its own.
            units = &mut units[..1];
        }
    }

    /// Counts the units of a group that its commit and its gets do not stand for: all writes but one,
    /// and the reads of a row that another unit names.
    fn record_shared(&self, units: &[Unit]) {
        if units.len() < 2 {
            return;
        }
        let load = &self.resources.load;
        let writes = units.iter().filter(|unit| !unit.is_read());
        let count = writes.clone().count();
        // The shard samples this row to find a split key, so it must not always be the first.
        let sampled = writes.clone().nth(random() as usize % count.max(1));
        if let Some(row) = sampled.and_then(Unit::first_row) {
            load.record_shared(row, true, count - 1);
        }
        if count < units.len() {
            let mut named = BTreeSet::from_iter(writes.filter_map(Unit::first_row));
            let reads = units.iter().filter(|unit| unit.is_read());
            for row in reads.filter_map(Unit::first_row) {
                load.record_shared(row, false, (!named.insert(row)).into());
            }
        }
    }

    /// Returns the number of leading units that fit one commit, and start in one shard.
    fn count_together(&self, units: &VecDeque<Unit>) -> usize {
        if units.len() == 1 {
            return 1;
        }
        let (mut shard, mut ops, mut bytes) = (None, 0, 0);
        let fits = |unit: &&Unit| {
            (ops, bytes) = (ops + unit.ops(), bytes + unit.bytes());
            let here = unit.first_row().map(|row| self.store.locate(row));
            let is_same_shard = match here {
                None => true,
                Some(here) => here.is_some_and(|here| *shard.get_or_insert(here) == here),
            };
            let is_unsplit = !matches!(unit, Unit::Call(call) if self.must_split(call));
            is_same_shard && is_unsplit && ops <= GROUP_OPS_MAX && bytes <= GROUP_BYTES_MAX
        };
        units.iter().take_while(fits).count().max(1)
    }

    /// Returns the version of each row, or `None` if its key does not exist or has expired.
    pub(crate) async fn versions(&self, rows: Vec<Bytes>) -> Result<Vec<Option<Seq>>, Reply> {
        let version = |row| async move {
            match self
                .transact_one(Unit::Call(Call::of_rows(&VERSION, [row])))
                .await
            {
                Reply::Integer(version) => Ok(Some(Seq::new(version.cast_unsigned()))),
                error @ Reply::Error(..) => Err(error),
                _ => Ok(None),
            }
        };
        let versions = futures::stream::iter(rows).map(version);
        versions.buffered(CONCURRENT_READS_MAX).try_collect().await
    }

    /// Returns the versions for a `WATCH` of `rows`. A missing key has a stamp instead.
    pub(crate) async fn watch(
        &self,
        rows: &[Bytes],
        pipeline: &mut Pipeline,
    ) -> Result<Vec<Seq>, Reply> {
        let outage = pipeline.current_outage();
        if outage.is_some_and(|outage| outage.affects(&self.store, rows.to_vec())) {
            return Err(Failure::EarlierTimeout.reply(&self.resources.counters));
        }
        let began = Instant::now();
        let versions = self.versions_or_stamps(rows.to_vec()).await;
        if pipeline.has_more
            && matches!(&versions, Err(reply) if outage::has_timed_out(reply, began))
        {
            Box::pin(pipeline.begin_outage().add(&self.store, rows.to_vec())).await;
        }
        versions
    }

    async fn versions_or_stamps(&self, rows: Vec<Bytes>) -> Result<Vec<Seq>, Reply> {
        let versions = self.versions(rows.clone()).await?;
        let or_stamp = |(row, version): (Bytes, Option<Seq>)| async move {
            match version {
                Some(version) => Ok(version),
                // With only a condition on absence, `EXEC` would miss a key that was created and
                // deleted again, as a lock is.
                None => stamp(self.store.client().await?, &row).await,
            }
        };
        let versions = futures::stream::iter(rows.into_iter().zip(versions)).map(or_stamp);
        let versions = versions.buffered(CONCURRENT_READS_MAX).try_collect().await;
        versions.map_err(|error| Failure::from(error).reply(&self.resources.counters))
    }
}

/// Does work that would hold up the other connections of an async worker.
async fn off_worker<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let lost = |_| Error::Failed(Cause::Internal("the command's task ended".into()));
    Ok(tokio::task::spawn_blocking(work).await.map_err(lost)?)
}

pub(crate) fn random() -> u64 {
    // Each state has other keys, which derive from the operating system's randomness.
    RandomState::new().hash_one(0_u8)
}

/// Returns the Unix time in microseconds.
pub(crate) fn now_us() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_micros() as i64)
}

/// Begins the generations that commands write.
impl Executor {
    /// Begins a generation of `key`. The user's grants and quotas apply to its fence.
    async fn begin_build(
        &self,
        key: &Bytes,
        generation: Generation,
        reserve: Option<Reserve>,
    ) -> Result<Build, Error> {
        let client = self.store.client().await?;
        let registrar = self.resources.internal.client().await?;
        Build::begin(client, registrar, key, generation, FENCE_TTL, reserve).await
    }
}

type Shards = BTreeMap<ShardId, Location>;

/// The shards of rows and units, by the routes that the client knows.
///
/// They decide which units share a commit. An outdated route costs time, but never atomicity.
impl Store {
    /// Returns the shards of the rows whose routes are known.
    fn shards_of<'a>(&self, rows: impl Iterator<Item = &'a Bytes> + Clone) -> Shards {
        let locate = |row: &Bytes| self.locate(row).map(|at| (at.shard, at));
        let first = rows.clone().min().and_then(locate);
        // A shard is a range, so if it has the lowest and the highest row, it has them all.
        match first.filter(|_| first == rows.clone().max().and_then(locate)) {
            Some(only) => Shards::from([only]),
            None => rows.filter_map(locate).collect(),
        }
    }

    /// Returns the shards of the rows that the units name.
    fn shards_named_by(&self, units: &[Unit]) -> Shards {
        let mut rows = Vec::new();
        for unit in units {
            unit.visit_rows(&mut |row, _| rows.push(row));
        }
        self.shards_of(rows.into_iter())
    }

    /// Returns the shard that has all rows that the units name, if there is one.
    fn only_shard(&self, units: &[Unit]) -> Option<ShardId> {
        let mut ends: Option<(&Bytes, &Bytes)> = None;
        for unit in units {
            unit.visit_rows(&mut |row, _| {
                let widen = |(first, last)| (row.min(first), row.max(last));
                ends = Some(ends.map_or((row, row), widen));
            });
        }
        let (first, last) = ends?;
        let at = self.locate(first)?;
        (std::ptr::eq(first, last) || self.locate(last) == Some(at)).then_some(at.shard)
    }

    /// Returns the number of leading units that name the same shards, or none.
    fn count_in_same_shards(&self, units: &[Unit]) -> usize {
        if units.len() == 1 || self.only_shard(units).is_some() {
            return units.len();
        }
        let mut group = None;
        let is_same = |unit: &&[Unit]| {
            let shards = self.shards_named_by(unit);
            shards.is_empty() || *group.get_or_insert_with(|| shards.clone()) == shards
        };
        units.chunks(1).take_while(is_same).count()
    }

    /// Returns true if a commit of `rows` makes no unit depend on a shard because of another unit.
    fn may_share_commit<'a>(&self, units: &[Unit], rows: impl Iterator<Item = &'a Bytes>) -> bool {
        // An element counts as its key, or a split inside a queue would end its shared commits.
        let seal = self.seal();
        let key_of =
            |row: &Bytes| row.slice_ref(seal.element(row).map_or(row, |element| element.key));
        let shards = self.shards_of(Vec::from_iter(rows.map(key_of)).iter());
        let needs_all = |unit: &[Unit]| {
            let named = self.shards_named_by(unit);
            let needs_no_row = unit[0].is_point_read() && unit[0].first_row().is_none();
            needs_no_row || shards.keys().all(|shard| named.contains_key(shard))
        };
        units.len() == 1 || shards.len() <= 1 || units.chunks(1).all(needs_all)
    }
}
