//! The writing side of a backup, which runs in every node.
//!
//! A node keeps no backup state on its disk. When it takes over a shard, it lists the store and
//! continues after the newest object. The backup only reads: it never delays a write, and never
//! keeps the log from being trimmed.

#![allow(clippy::disallowed_methods, reason = "runtime: timers")]

mod config;
mod copy;
mod log;
mod progress;
mod round;
mod source;
mod splits;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::ids::{ClusterId, NodeId, Seq, ShardId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::config::StoredConfig;
use self::progress::Progress;
pub use self::source::{LogReadError, ReplicaState, RowPage, Source};
pub use self::status::Stale;
use crate::catalog::Expiry;
use crate::names::checkpoint_path;
use crate::objects::{Checkpoint, Split};
use crate::store::{BackupError, BackupStore, ClusterStore};

/// Interval between checks for new duties and for changed settings or users.
const POLL_EVERY: Duration = Duration::from_millis(200);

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
    /// The time at which the backup was last known to be complete, or else the duty's start.
    complete_ms: u64,
    /// The position after which the replica's log lacked records.
    lost_after: Option<Seq>,
}

/// The activities that can fail independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Log,
    Copy,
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
}

/// The backup of one node.
pub struct Shipper {
    node: NodeId,
    store: ClusterStore,
    source: Arc<dyn Source>,
    options: Options,
    state: Mutex<State>,
    config: tokio::sync::Mutex<Option<StoredConfig>>,
    /// The checkpoint as last written. It is locked during a round, so rounds never overlap.
    checkpoint: tokio::sync::Mutex<Option<Checkpoint>>,
    /// The cutoff in the stored checkpoint, by which a reader tells expiry from loss.
    announced_cutoff_ms: AtomicU64,
    round_ended: Notify,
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
        Self {
            node,
            store: store.cluster(cluster),
            source,
            options,
            state: Mutex::default(),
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
            loop {
                let next = Instant::now() + self.options.interval;
                let is_behind = self.ship_logs().await;
                self.round_ended.notify_one();
                if !is_behind {
                    self.wait_for_round(next).await;
                }
            }
        };
        let copies = async {
            loop {
                self.round_ended.notified().await;
                self.maintain_copies().await;
            }
        };
        Box::pin(async {
            tokio::join!(logs, copies);
        })
    }

    /// Waits until `next`, or until the node takes over a shard. Meanwhile, the node that backs up
    /// the first shard uploads changed settings and users at once.
    async fn wait_for_round(&self, next: Instant) {
        while Instant::now() < next {
            tokio::time::sleep_until(next.min(Instant::now() + POLL_EVERY)).await;
            let duties = self.source.duties();
            let is_healthy = {
                let state = self.state.lock();
                if duties.iter().any(|it| !state.duties.contains_key(it)) {
                    return;
                }
                !state.failures.contains_key(&Activity::Log)
            };
            let first = self.source.metadata().config.chains.keys().next().copied();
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
            let shards: Vec<ShardId> = self.state.lock().duties.keys().copied().collect();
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

    /// Returns the earliest time that must remain restorable at `now_ms`.
    fn retention_start(&self, now_ms: u64) -> u64 {
        let retention_ms = u64::try_from(self.options.retention.as_millis());
        now_ms.saturating_sub(retention_ms.unwrap_or(u64::MAX))
    }

    /// Returns the expiry of objects by this node's clock.
    fn expiry(&self) -> Expiry {
        let now_ms = self.source.wall_ms();
        let announced = self.announced_cutoff_ms.load(Ordering::Relaxed);
        let cutoff_ms = self.retention_start(now_ms).min(announced);
        Expiry { cutoff_ms, now_ms }
    }

    /// Returns the expiry of objects by both this node's clock and the store's, so that one clock
    /// that is ahead deletes nothing.
    async fn confirmed_expiry(&self) -> Result<Expiry, BackupError> {
        let store_ms = self.store.modified_ms(&checkpoint_path(self.node)).await?;
        let mut expiry = self.expiry();
        expiry.cutoff_ms = expiry.cutoff_ms.min(self.retention_start(store_ms));
        Ok(expiry)
    }

    async fn put(&self, path: &str, payload: Vec<u8>) -> Result<u64, BackupError> {
        let bytes = self.store.put(path, payload).await?;
        self.uploaded_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(bytes)
    }
}
