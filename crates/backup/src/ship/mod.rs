//! The writing side of a backup, which runs in every node.
//!
//! When a node takes over a shard, it lists the store and continues after the newest object. The
//! backup only reads: it never delays a write, and never keeps the log from being trimmed.
//!
//! Three loops run side by side, so that a long copy delays neither of the others:
//!
//! | Loop | Modules |
//! |---|---|
//! | Upload the logs, then the checkpoint | `round`, `log`, `resharding` |
//! | Take full copies, and delete what has expired | `copy`, `resharding` |
//! | Fill gaps for other nodes, and look for lost objects | `standby`, `audit` |

#![allow(clippy::disallowed_methods, reason = "runtime: timers")]

mod audit;
mod clock;
mod copy;
mod log;
mod progress;
mod resharding;
mod round;
mod source;
mod standby;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::access::AccessVersion;
use catena_proto::config::ConfigPosition;
use catena_proto::ids::{ClusterId, NodeId, ShardId};
use catena_proto::wire::RecordedOperation;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::audit::AuditSchedule;
use self::clock::Now;
use self::progress::Progress;
pub use self::source::{LogReadError, OpenRecords, ReplicaState, RowPage, Source};
use self::standby::Standby;
use self::status::Loss;
pub use self::status::Stale;
use crate::catalog::Expiry;
use crate::names::{ConfigName, checkpoint_path};
use crate::objects::{
    self, Checkpoint, ClockJump, FORMAT, LocalState, RetentionClock, ShardCheckpoint, Split,
};
use crate::read::Backup;
use crate::store::{BackupError, BackupStore, ClusterStore, MountGuard};
use crate::{Fence, Metadata, fence};

/// Interval between checks for new duties and for changed settings or users.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// The longest interval between rounds while a shard that the node has just taken over is not
/// restorable yet. A first copy of a small shard, or the previous tail's last upload, takes less.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval between rounds across a change of the config. A drain ends only when the
/// checkpoint shows that the removed replica is not needed.
const RECONFIGURED_INTERVAL: Duration = Duration::from_secs(5);
/// The time after a takeover for which [`TAKEOVER_INTERVAL`] applies, and no age raises the alarm.
const TAKEOVER_MS: u64 = 10_000;
/// The name that the file's checksum covers.
const NAME: &str = "local";
/// The progress after which the file is replaced. After a restart without the store, the age is up
/// to this much too high.
const SAVE_EVERY_MS: u64 = 10_000;
/// The progress of the retention's clock after which the file is replaced. A reboot delays expiry by
/// at least the part that was not saved.
const SAVE_CLOCK_EVERY_MS: u64 = 600_000;

/// The schedule and limits of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// Time between uploads of the log.
    pub interval: Duration,
    /// Time between full copies.
    pub full_interval: Duration,
    /// Time for which every state can be restored.
    pub retention: Duration,
    /// The node's rate limit for full copies, in bytes per second.
    pub bytes_per_s: u64,
    /// The age above which the node raises an alarm.
    pub age_max: Duration,
    /// The target size of a segment or part, in bytes.
    pub object_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);
        Self {
            interval: Duration::from_secs(5),
            full_interval: DAY,
            retention: 7 * DAY,
            bytes_per_s: 32 << 20,
            age_max: Duration::from_secs(60),
            object_bytes: 4 << 20,
        }
    }
}

/// A shard that this node backs up.
#[derive(Debug)]
struct Duty {
    /// `None` until the store has been listed.
    progress: Option<Progress>,
    /// The time at which the node took the shard over.
    began_ms: u64,
    /// The latest time to which the shard is known to be restorable; 0 if there is none.
    restorable_ms: u64,
}

/// The activities that can fail independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Log,
    Copy,
    Check,
}

#[derive(Debug, Default)]
struct State {
    duties: BTreeMap<ShardId, Duty>,
    /// The failure of each activity's latest pass.
    failures: BTreeMap<Activity, String>,
    /// The number of times that the store was found changed.
    resets: u64,
    /// The splits that are known to be in the backup, by child.
    splits: BTreeMap<u64, Split>,
    /// For each of the node's replicas, the checkpoint entry with the most progress, and its writer.
    newest: BTreeMap<ShardId, (NodeId, ShardCheckpoint)>,
    /// The newest config object that a checkpoint names, or that this node has used.
    config_named: Option<ConfigName>,
    standby: BTreeMap<ShardId, Standby>,
    /// The time at which each peer's checkpoint was last read.
    peers_read_ms: BTreeMap<NodeId, u64>,
    audit: AuditSchedule,
    /// The time at which the node last looked for the objects of ended shards.
    swept_ms: Option<u64>,
    /// The clock jumps of all writers, as of the last attempt to delete expired objects.
    jumps: Vec<ClockJump>,
    loss: Option<Loss>,
    /// The source's operations as of the last checkpoint.
    operations: Vec<RecordedOperation>,
    local: LocalState,
    /// The contents of the node's file.
    local_saved: LocalState,
}

/// The backup of one node.
pub struct Shipper {
    node: NodeId,
    store: ClusterStore,
    mount: Arc<MountGuard>,
    source: Arc<dyn Source>,
    options: Options,
    state: Mutex<State>,
    config: tokio::sync::Mutex<Option<StoredConfig>>,
    /// The checkpoint as last written. It is locked during a round, so rounds never overlap.
    checkpoint: tokio::sync::Mutex<Option<Checkpoint>>,
    /// The cutoff in the stored checkpoint, by which a reader distinguishes expired objects from
    /// lost ones.
    announced_cutoff_ms: AtomicU64,
    round_ended: Notify,
    /// Makes a check due: after the first round, and while a deletion waits for one.
    check_wanted: Notify,
    losses: AtomicU64,
    uploaded_bytes: AtomicU64,
    failures: AtomicU64,
}

impl std::fmt::Debug for Shipper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Shipper").field(&self.node).finish()
    }
}

impl Shipper {
    /// Creates the backup of a node. It does nothing until [`Self::run`] is polled.
    #[must_use]
    pub fn new(
        store: &BackupStore,
        cluster: ClusterId,
        node: NodeId,
        source: Arc<dyn Source>,
        options: Options,
    ) -> Self {
        let local = load_local_state(&*source, store);
        let mount = Arc::new(MountGuard::new(cluster, local.mount_point.clone()));
        Self {
            node,
            store: store.writer(cluster, Arc::clone(&mount)),
            mount,
            source,
            options,
            state: Mutex::new(State {
                local,
                ..State::default()
            }),
            check_wanted: Notify::new(),
            losses: AtomicU64::new(0),
            config: tokio::sync::Mutex::default(),
            checkpoint: tokio::sync::Mutex::default(),
            announced_cutoff_ms: AtomicU64::new(0),
            round_ended: Notify::new(),
            uploaded_bytes: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        }
    }

    /// Backs up continuously, and retries whatever fails. Drop the future to stop.
    pub fn run(&self) -> BoxFuture<'_, ()> {
        let logs = async {
            let mut is_first = true;
            loop {
                let (began, config) = (Instant::now(), self.source.metadata().config.position);
                let clocks = Now::read(&*self.source);
                let is_behind = self.ship_logs().await;
                self.round_ended.notify_one();
                if std::mem::take(&mut is_first) {
                    self.check_wanted.notify_one();
                }
                if !is_behind {
                    self.wait_for_round(began, clocks, config).await;
                }
            }
        };
        let copies = async {
            loop {
                self.round_ended.notified().await;
                self.maintain_copies().await;
            }
        };
        let checks = async {
            self.check_wanted.notified().await;
            loop {
                let next = Instant::now() + self.options.interval;
                if !self.check().await {
                    let _ = tokio::time::timeout_at(next, self.check_wanted.notified()).await;
                }
            }
        };
        Box::pin(async {
            tokio::join!(logs, copies, checks);
        })
    }

    /// Returns the time between two rounds.
    #[must_use]
    pub const fn interval(&self) -> Duration {
        self.options.interval
    }

    /// Reads the cluster's fence, without checking its signature.
    ///
    /// # Errors
    /// [`BackupError::Missing`] if there is none.
    pub fn read_fence(&self) -> BoxFuture<'_, Result<Fence, BackupError>> {
        Box::pin(self.store.get(fence::PATH))
    }

    fn round_interval(&self) -> Duration {
        let (state, now_ms) = (self.state.lock(), self.source.wall_ms());
        let is_pending = |duty: &Duty| {
            now_ms.abs_diff(duty.began_ms) < TAKEOVER_MS && duty.restorable_ms < duty.began_ms
        };
        if state.failures.is_empty() && state.duties.values().any(is_pending) {
            return self.options.interval.min(TAKEOVER_INTERVAL);
        }
        self.options.interval
    }

    /// Uploads the records that the tails of this node's replicas lack, looks for lost objects, and
    /// saves the node's state. Returns true if a backlog is left that another call should continue.
    pub fn check(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let filled = self.stand_by().await;
            let audited = match filled {
                Err(BackupError::Unavailable(_)) => Ok(()),
                _ => self.audit().await,
            };
            self.record(
                Activity::Check,
                filled.as_ref().err().or(audited.as_ref().err()),
            );
            self.save_local_state().await;
            filled.unwrap_or(false)
        })
    }

    /// Waits until the round after the one that `began` with `clocks` and `config` is due, the wall
    /// clock jumps, or the node takes over or hands over a shard. Meanwhile, the node that backs up
    /// the first shard uploads changed settings and users at once.
    async fn wait_for_round(&self, began: Instant, clocks: Now, config: ConfigPosition) {
        let next = began + self.round_interval();
        while Instant::now() < next {
            tokio::time::sleep_until(next.min(Instant::now() + POLL_EVERY)).await;
            if let Some(by_ms) = Now::read(&*self.source).jump_since(clocks) {
                tracing::warn!(
                    by_ms,
                    "the wall clock has jumped; `catena backup list` shows the restorable times"
                );
                return;
            }
            let duties = self.source.duties();
            let is_healthy = {
                let state = self.state.lock();
                if !duties.iter().eq(state.duties.keys()) {
                    return;
                }
                !state.failures.contains_key(&Activity::Log)
            };
            let newest = self.source.metadata().config;
            if newest.position != config && began.elapsed() >= RECONFIGURED_INTERVAL {
                return;
            }
            let first = newest.chains.keys().next().copied();
            let is_first = first.is_some_and(|first| duties.first() == Some(&first));
            // A round repeats the attempt and records the failure.
            if is_first && is_healthy && self.ship_config().await.is_err() {
                return;
            }
        }
    }

    /// Takes the full copies that are due, one after another, and deletes what has expired.
    pub fn maintain_copies(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut shards: Vec<ShardId> = self.state.lock().duties.keys().copied().collect();
            // A failure or a failover ends a pass early, so the most urgent shards go first: those
            // that have nothing to restore from, and then those with the oldest copies.
            shards.sort_by_cached_key(|shard| {
                let base = self.progress(*shard, |progress| progress.base()).flatten();
                base.map(|copy| copy.finished_ms)
            });
            let mut failure = None;
            for shard in shards {
                match self.maintain(shard).await {
                    Ok(()) => {}
                    Err(why @ BackupError::Unavailable(_)) => {
                        failure = Some(why);
                        break;
                    }
                    Err(why) => failure = Some(BackupError::Local(format!("shard {shard}: {why}"))),
                }
            }
            if !matches!(failure, Some(BackupError::Unavailable(_))) {
                failure = self.sweep().await.err().or(failure);
            }
            self.record(Activity::Copy, failure.as_ref());
        })
    }

    /// Records the outcome of an activity, and logs when it starts and stops failing.
    fn record(&self, activity: Activity, failure: Option<&BackupError>) {
        let failures = &mut self.state.lock().failures;
        let Some(why) = failure else {
            if failures.remove(&activity).is_some() {
                tracing::info!(?activity, "the backup works again");
            }
            return;
        };
        self.failures.fetch_add(1, Ordering::Relaxed);
        if failures.insert(activity, why.to_string()).is_none() {
            tracing::warn!(?activity, %why, "the backup failed; retrying");
        }
    }

    fn duty<T>(&self, shard: ShardId, access: impl FnOnce(&mut Duty) -> T) -> Option<T> {
        self.state.lock().duties.get_mut(&shard).map(access)
    }

    /// Accesses a shard's progress, if the node backs it up and has listed the store.
    fn progress<T>(&self, shard: ShardId, access: impl FnOnce(&mut Progress) -> T) -> Option<T> {
        self.duty(shard, |duty| duty.progress.as_mut().map(access))?
    }

    /// Returns the state of a replica whose log can be uploaded, inside or outside its chain.
    fn log_source(&self, shard: ShardId) -> Option<ReplicaState> {
        let member = self.source.replica(shard);
        member.or_else(|| self.source.former_replica(shard))
    }

    /// Advances the retention's clock, and returns the earliest time that must remain restorable.
    fn retention_start(&self) -> u64 {
        let mut state = self.state.lock();
        let (now, retention_ms) = (Now::read(&*self.source), millis(self.options.retention));
        let clock = state.local.clock.get_or_insert(RetentionClock::new(now));
        clock.advance(now, retention_ms);
        clock.now_ms.saturating_sub(retention_ms)
    }

    /// Returns the expiry of objects by this node's clock.
    fn expiry(&self) -> Expiry {
        let now_ms = self.source.wall_ms();
        let announced = self.announced_cutoff_ms.load(Ordering::Relaxed);
        let cutoff_ms = self.retention_start().min(announced);
        clock::before_repeats(Expiry { cutoff_ms, now_ms }, &self.state.lock().jumps)
    }

    /// Returns the expiry of objects by both this node's clock and the store's, so that one clock
    /// that is ahead deletes nothing. Nor does another writer's clock that was behind.
    async fn confirmed_expiry(&self) -> Result<Expiry, BackupError> {
        let store_ms = self.store.modified_ms(&checkpoint_path(self.node)).await?;
        let jumps = Backup::read(self.store.clone()).await?.clock_jumps();
        let mut expiry = self.expiry();
        expiry.cutoff_ms = expiry
            .cutoff_ms
            .min(store_ms.saturating_sub(millis(self.options.retention)));
        let expiry = clock::before_repeats(expiry, &jumps);
        self.state.lock().jumps = jumps;
        Ok(expiry)
    }

    async fn put(&self, path: &str, payload: Vec<u8>) -> Result<u64, BackupError> {
        self.put_as(path, FORMAT, payload).await
    }

    async fn put_as(&self, path: &str, format: u8, payload: Vec<u8>) -> Result<u64, BackupError> {
        let bytes = self.store.put(path, format, payload).await?;
        self.uploaded_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(bytes)
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// The newest config object that a node has written or read.
#[derive(Debug)]
struct StoredConfig {
    name: ConfigName,
    metadata: Metadata,
    /// The node's own versions when it last compared them.
    compared: (ConfigPosition, AccessVersion),
}

/// Uploads the cluster's shards, settings and users whenever they change.
impl Shipper {
    /// Uploads the node's metadata unless the store has the same or newer.
    ///
    /// Nothing else is uploaded until this has succeeded once, because it also checks that the
    /// backup in the store is this cluster's.
    async fn ship_config(&self) -> Result<ConfigName, BackupError> {
        let mut known = self.config.lock().await;
        let written_ms = self.source.wall_ms();
        let ours = self.source.metadata();
        let compared = (ours.config.position, ours.access.version);
        if let Some(known) = known.as_mut()
            && (known.compared == compared || known.metadata.is_equivalent(&ours))
        {
            known.compared = compared;
            return Ok(known.name);
        }
        let named = self.state.lock().config_named;
        let names = self.store.list_configs().await?;
        let stored = self.newest_intact(&names).await?;
        if let Some((_, theirs)) = &stored
            && known.is_none()
            && !theirs.shares_a_disk_with(ours.config.nodes.values())
        {
            return Err(BackupError::Local(format!(
                "the store holds the backup of an earlier cluster with the id {}, which is left \
                 untouched; set backup_store to another directory or prefix",
                self.store.cluster
            )));
        }
        let metadata = stored
            .as_ref()
            .map_or(ours.clone(), |(_, theirs)| theirs.newest(&ours));
        // An object that follows a lost one must sort after it, and names it as its predecessor.
        let newest = names.last().copied().max(named);
        let name = match stored {
            Some((name, theirs)) if Some(name) == newest && theirs.is_equivalent(&metadata) => name,
            _ => {
                let name = ConfigName {
                    number: newest.map_or(1, |newest| newest.number.saturating_add(1)),
                    written_ms,
                    node: self.node,
                };
                let payload = metadata.to_object(newest).encode_to_vec();
                self.put_as(&name.path(), metadata.format(), payload)
                    .await?;
                if let Err(why) = self.prune_configs(&names).await {
                    tracing::warn!(%why, "cannot delete the backup's expired config objects");
                }
                name
            }
        };
        self.state.lock().config_named = Some(name);
        *known = Some(StoredConfig {
            name,
            metadata,
            compared,
        });
        Ok(name)
    }

    async fn prune_configs(&self, names: &[ConfigName]) -> Result<(), BackupError> {
        let times = || names.iter().map(|name| name.written_ms);
        if self.expiry().count(times()) == 0 {
            return Ok(());
        }
        let expired = &names[..self.confirmed_expiry().await?.count(times())];
        self.store
            .delete(expired.iter().map(ConfigName::path).collect())
            .await
    }

    async fn newest_intact(
        &self,
        names: &[ConfigName],
    ) -> Result<Option<(ConfigName, Metadata)>, BackupError> {
        for name in names.iter().rev() {
            match Metadata::read(&self.store, *name).await {
                Ok((metadata, _)) => return Ok(Some((*name, metadata))),
                Err(why) if why.object().is_some() => {
                    tracing::warn!(%why, "skipping a backup object")
                }
                Err(why) => return Err(why),
            }
        }
        Ok(None)
    }
}

/// Returns the saved state, or a new one if there is none for this store.
fn load_local_state(source: &dyn Source, store: &BackupStore) -> LocalState {
    let saved = source.saved_state().and_then(|bytes| {
        let opened = objects::open::<LocalState>(NAME, &bytes.into());
        opened
            .inspect_err(|why| {
                tracing::warn!(
                    why = why.to_string(),
                    "ignoring the backup's corrupt state file"
                )
            })
            .ok()
    });
    let saved = saved.filter(|saved| saved.store == store.address());
    saved.unwrap_or_else(|| LocalState {
        store: store.address().to_owned(),
        since_ms: source.wall_ms(),
        ..LocalState::default()
    })
}

/// The file in which a node remembers its backup across a restart: its age, and that the store has
/// been used. The store itself may be unreachable then.
impl Shipper {
    /// Updates the state, and saves it if more than a little has changed.
    async fn save_local_state(&self) {
        // Also in a node that is no tail now.
        self.retention_start();
        let local = {
            let state = &mut *self.state.lock();
            let others = state.newest.iter();
            let others = others.filter(|(shard, _)| {
                let has_ended = state
                    .standby
                    .get(shard)
                    .is_some_and(|standby| standby.has_ended);
                !state.duties.contains_key(shard) && !has_ended
            });
            let others = others.map(|(_, (_, entry))| entry.restorable_until_ms());
            let own = state.duties.values().map(|duty| duty.restorable_ms);
            let oldest = own.chain(others).min();
            state.local.restorable_ms = oldest.unwrap_or(state.local.restorable_ms);
            state.local.mount_point = self.mount.mount_point();
            let (saved, mut compared) = (&state.local_saved, state.local.clone());
            let recent = saved.restorable_ms..saved.restorable_ms.saturating_add(SAVE_EVERY_MS);
            if recent.contains(&compared.restorable_ms) {
                compared.restorable_ms = saved.restorable_ms;
            }
            if let Some((old, new)) = saved.clock.zip(compared.clock)
                && new
                    .next_ms
                    .checked_sub(old.next_ms)
                    .is_some_and(|ms| ms < SAVE_CLOCK_EVERY_MS)
            {
                compared.clock = saved.clock;
            }
            if compared == *saved {
                return;
            }
            state.local.clone()
        };
        let bytes = objects::seal(NAME, objects::FORMAT, &local.encode_to_vec());
        match self.source.save_state(bytes.into()).await {
            Ok(()) => self.state.lock().local_saved = local,
            // A full or failing disk has an alarm of its own.
            Err(why) => tracing::debug!(%why, "cannot save the backup's state file"),
        }
    }
}
