//! The log thread: group commit without an added delay.
//!
//! Each iteration drains the queue, appends everything in one write, fsyncs once, and sends one
//! completion per shard. The next batch accumulates during the fsync.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::record::Group;
use catena_proto::time::Mono;
use catena_wal::{LogError, ReadError, RealDisk, SpaceLimit};
use tokio::sync::oneshot;

use super::Storage;
use super::disk_watch::DiskWatch;
use super::epoch_file::EpochFiles;
use super::throttle::RepairThrottle;
use crate::node_log::{Batch, NodeLog};
use crate::replica::{Input, LogRead, Persist};
use crate::runtime::base::clock;
use crate::runtime::base::inbox::Inbox;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::state::lifecycle::{Fatal, Lifecycle};
use crate::runtime::state::settings::CurrentSettings;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work};
use crate::space::disk::runtime::shared::{LogSpace, SpaceState};
use crate::watch::history::{Run, RunRead};

/// An item in the log thread's queue.
#[derive(Debug)]
pub(crate) enum LogWork {
    /// Append and fsync records or metadata.
    Persist(ShardId, Persist),
    /// Read records for a follower.
    Read(ShardId, LogRead),
    /// Read records for a watch.
    WatchRead(WatchRead),
    /// Describe or read records, whether or not a replica still has them.
    History(HistoryRead),
    /// The driver has dropped this replica. A new one of the same shard starts from nothing.
    Forget(ShardId),
    /// Notify the observer after the fsync of this batch. Peers measure log latency with it.
    Barrier(Arc<dyn SyncObserver>),
}

/// The receiver of a [`LogWork::Barrier`].
pub(crate) trait SyncObserver: std::fmt::Debug + Send + Sync {
    /// Called on the log thread once everything that was queued before the barrier is durable.
    fn on_synced(&self, now: Mono);
}

/// A watch's request for records that are no longer in memory.
#[derive(Debug)]
pub(crate) struct WatchRead {
    pub(crate) shard: ShardId,
    /// The read starts after this position.
    pub(crate) after: Seq,
    /// The approximate size limit in bytes. At least one group is returned.
    pub(crate) bytes_max: usize,
    pub(crate) response: oneshot::Sender<Result<Vec<Group>, ReadError>>,
}

/// A request for the history in the log.
#[derive(Debug)]
pub(crate) enum HistoryRead {
    /// Describe the runs of each shard.
    Runs(Vec<ShardId>, oneshot::Sender<Vec<Vec<Run>>>),
    /// Read records with their least age, if the log has them intact.
    Records(
        ShardId,
        RunRead,
        oneshot::Sender<Option<(Vec<Group>, Duration)>>,
    ),
}

/// The queue of the log thread: batches in order.
#[derive(Debug)]
pub(crate) struct LogQueue(Inbox<Vec<LogWork>>);

impl LogQueue {
    /// Creates an empty queue. The replicas' limit on uncommitted data bounds it.
    pub(crate) const fn new() -> Self {
        Self(Inbox::new(usize::MAX))
    }

    pub(crate) fn push(&self, batch: Vec<LogWork>) {
        self.0.push(batch);
    }

    pub(crate) fn close(&self) {
        self.0.close();
    }
}

/// The shortest interval between trims of the log.
const TRIM_EVERY: Duration = Duration::from_secs(1);
/// The trim interval while trimming is the log's only source of space.
const TRIM_EVERY_TIGHT: Duration = Duration::from_millis(100);

pub(crate) struct LogThread {
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) settings: Arc<CurrentSettings>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) throttle: Arc<RepairThrottle>,
    pub(crate) queue: Arc<LogQueue>,
    pub(crate) log: NodeLog<RealDisk>,
    pub(crate) epoch_files: EpochFiles,
    pub(crate) segment_ages: SegmentAges,
}

fn notify_driver(inbox: &DriverInbox, inputs: Vec<(ShardId, Input)>) {
    if !inputs.is_empty() {
        inbox.push(Work::Inputs(inputs));
    }
}

impl LogThread {
    /// Runs until the queue is closed or the disk fails.
    pub(crate) fn run(mut self) {
        self.disk.watch_this_thread();
        let mut taken = Vec::new();
        let mut trimmed = clock::now();
        let mut trim_every = TRIM_EVERY_TIGHT;
        let metrics = Arc::clone(&self.metrics);
        while self.queue.0.take(&mut taken, Some(trim_every)) {
            let _span = metrics.cpu.log.span();
            trim_every = if self.space.is_tight() {
                TRIM_EVERY_TIGHT
            } else {
                TRIM_EVERY
            };
            self.limit_space();
            let done = self.work(taken.drain(..).flatten().collect());
            let done = done.and_then(|()| {
                if clock::now().since(trimmed) >= trim_every {
                    trimmed = clock::now();
                    self.trim()?;
                    // Until a frame follows the last batch, recovery would take a lost sector in
                    // it for a torn write, and silently drop records that may be acknowledged.
                    self.disk.track(|| self.log.mark_synced())?;
                    self.disk.probe_if_due(self.storage.data_dir.root());
                }
                Ok(())
            });
            match done {
                Ok(()) => {}
                // The node is stopping. No record that was still waiting has been acknowledged.
                Err(LogError::Full { .. }) if self.lifecycle.is_stopping() => return,
                Err(why) => {
                    tracing::error!(%why, "the log failed; exiting with status 4");
                    self.lifecycle.fail(Fatal::Disk);
                    return;
                }
            }
        }
        if let Err(why) = self.log.mark_synced() {
            tracing::warn!(%why, "cannot mark the end of the log as synced");
        }
    }

    fn work(&mut self, batch: Vec<LogWork>) -> Result<(), LogError> {
        let mut persists = Vec::with_capacity(batch.len());
        let (mut reads, mut watch_reads, mut barriers) = (Vec::new(), Vec::new(), Vec::new());
        let mut history_reads = Vec::new();
        for work in batch {
            match work {
                LogWork::Persist(shard, persist) => persists.push((shard, persist)),
                LogWork::Read(shard, read) => reads.push((shard, read)),
                LogWork::WatchRead(read) => watch_reads.push(read),
                LogWork::History(read) => history_reads.push(read),
                LogWork::Forget(shard) => self.log.forget(shard),
                LogWork::Barrier(observer) => barriers.push(observer),
            }
        }
        let mut persists = &persists[..];
        while !persists.is_empty() {
            let (batch, write_begun) = self.append(persists)?;
            persists = &persists[batch.len()..];
            let bytes = batch.records().map(|(_, amount)| amount.bytes).sum();
            self.metrics.record_logged(bytes);
            self.throttle.record_writes(&batch);
            let (groups, metas) = (batch.len(), batch.metas().clone());
            self.epoch_files.persist_after(&metas, || {
                let begun = clock::now();
                let inputs = self.disk.track(|| self.log.sync(batch))?;
                let (metrics, ended) = (&self.metrics, clock::now());
                self.disk.record_sync(write_begun, ended, bytes);
                metrics.stages.add_sync(ended.since(write_begun), bytes);
                metrics
                    .sync_seconds
                    .observe(ended.since(begun).as_secs_f64());
                metrics.sync_groups.observe(groups as f64);
                if !metas.is_empty() && !self.storage.data_dir.is_log_used() {
                    // Record this before the replica acts on the metadata: from now on an empty log is
                    // a lost one (C4).
                    self.storage.data_dir.mark_log_used().map_err(|why| {
                        LogError::Open(format!("cannot write the identity file: {why}"))
                    })?;
                }
                notify_driver(&self.inbox, inputs);
                Ok::<_, LogError>(())
            })?;
        }
        for observer in barriers {
            observer.on_synced(clock::now());
        }
        for (shard, read) in reads {
            self.read(shard, read);
        }
        for read in watch_reads {
            let found = self.log.read(read.shard, read.after, read.bytes_max);
            // The watch may have ended.
            let _ = read.response.send(found);
        }
        for read in history_reads {
            self.read_history(read);
        }
        Ok(())
    }

    /// Responds to `read`, unless its sender has given up.
    fn read_history(&self, read: HistoryRead) {
        match read {
            HistoryRead::Runs(shards, response) => {
                drop(response.send(shards.iter().map(|shard| self.log.runs(*shard)).collect()));
            }
            HistoryRead::Records(shard, read, response) => {
                let found = self.log.read_run(shard, read).unwrap_or_else(|why| {
                    tracing::warn!(shard = shard.get(), %why, "cannot read history from the log");
                    None
                });
                let age = |segment| self.segment_ages.age(clock::now(), segment);
                drop(response.send(found.map(|(groups, segment)| (groups, age(segment)))));
            }
        }
    }

    /// Appends the longest prefix of `persists` that fits. On a full disk it waits for space and
    /// drops nothing. Also returns the start of the write, which goes to the disk directly.
    fn append(&mut self, persists: &[(ShardId, Persist)]) -> Result<(Batch, Mono), LogError> {
        let mut is_stalled = false;
        loop {
            let begun = self.disk.begin_write();
            match self.disk.track(|| self.log.append_prefix(persists)) {
                Err(LogError::Full { .. }) if !self.lifecycle.is_stopping() => {
                    if std::mem::replace(&mut is_stalled, true) {
                        self.space.log_stalled.store(true, Ordering::Relaxed);
                        std::thread::sleep(TRIM_EVERY_TIGHT);
                    }
                    self.limit_space();
                    self.trim()?;
                }
                done => {
                    self.space.log_stalled.store(false, Ordering::Relaxed);
                    return done.map(|batch| (batch, begun));
                }
            }
        }
    }

    /// Limits the log to the setting in force, or to less while the disk is short of space.
    fn limit_space(&mut self) {
        let plan = self.space.plan();
        let setting = self.settings.get().log_retained_bytes;
        self.log.limit_space(SpaceLimit {
            retained_bytes: plan.log_retained_bytes.min(setting),
            may_grow: plan.log_may_grow,
        });
    }

    fn read(&self, shard: ShardId, read: LogRead) {
        let groups = self.log.read(shard, read.after, read.bytes_max);
        let groups = groups.unwrap_or_else(|why| {
            tracing::warn!(shard = shard.get(), %why, "cannot read the log for a follower");
            Vec::new()
        });
        if read.learner {
            let bytes = groups.iter().map(|group| group.records.len()).sum();
            self.throttle.charge_transfer(shard, bytes);
        }
        let input = Input::LogRead {
            link: read.link,
            groups,
        };
        self.inbox.send_input(shard, input);
    }

    fn trim(&mut self) -> Result<(), LogError> {
        let (mut floors, mut obsolete) = (BTreeMap::new(), BTreeSet::new());
        for (id, shard) in self.topology.shards.read().iter() {
            let replica = shard.replica.read();
            floors.insert(*id, replica.log_floor());
            obsolete.extend(replica.is_obsolete().then_some(*id));
        }
        self.log.set_obsolete(obsolete.clone());
        let inputs = self.disk.track(|| self.log.trim(&floors))?;
        notify_driver(&self.inbox, inputs);
        self.segment_ages
            .observe(clock::now(), &self.log.segment_numbers());
        obsolete.retain(|shard| !self.log.has_entries(*shard));
        if !obsolete.is_empty() {
            obsolete
                .iter()
                .for_each(|shard| self.epoch_files.remove(*shard));
            self.inbox.push(Work::Forget(Vec::from_iter(obsolete)));
        }
        // Measuring lists a directory, and would wait for a file descriptor. Appends need none, and
        // must not wait with it.
        let open = || std::fs::File::open(self.storage.data_dir.root()).is_ok();
        if self.disk.track(open) {
            publish_usage(&self.log, &self.disk, &self.metrics, &self.space);
        }
        Ok(())
    }
}

/// Publishes the log's size to the metrics and to the disk space monitor.
pub(crate) fn publish_usage(
    log: &NodeLog<RealDisk>,
    disk: &DiskWatch,
    metrics: &Metrics,
    space: &SpaceState,
) {
    let usage = disk.track(|| log.usage());
    let total = i64::try_from(usage.total_bytes).unwrap_or(i64::MAX);
    metrics.log_bytes.set(total);
    *space.log.lock() = LogSpace {
        // A spare's room is a little less than its size, which is a multiple of this.
        bytes: (usage.total_bytes + usage.room_bytes - usage.segment_left_bytes)
            .next_multiple_of(1 << 20),
        room_bytes: usage.room_bytes,
    };
}

/// The time at which each segment was first seen to be the active one.
///
/// The least ages of the log's segments thus come from the monotonic clock, so that no jump of the
/// wall clock ends a retention early. After a restart, all segments are new again.
#[derive(Debug, Default)]
pub(crate) struct SegmentAges(BTreeMap<u32, Mono>);

impl SegmentAges {
    /// Records the segments that exist now.
    pub(super) fn observe(&mut self, now: Mono, segments: &RangeInclusive<u32>) {
        self.0.entry(*segments.end()).or_insert(now);
        self.0 = self.0.split_off(segments.start());
    }

    /// Returns a time for which `segment` has not been written.
    pub(super) fn age(&self, now: Mono, segment: u32) -> Duration {
        let later = self.0.range(segment.saturating_add(1)..).next();
        later.map_or(Duration::ZERO, |(_, seen)| now.since(*seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_ages_only_once_a_later_one_is_active() {
        let mut ages = SegmentAges::default();
        for (ms, segments) in [(10, 1..=3), (20, 1..=3), (30, 2..=5)] {
            ages.observe(Mono::from_millis(ms), &segments);
        }
        let found = [2, 3, 4, 5].map(|segment| ages.age(Mono::from_millis(100), segment));
        assert_eq!(found, [90, 70, 70, 0].map(Duration::from_millis));
    }
}
