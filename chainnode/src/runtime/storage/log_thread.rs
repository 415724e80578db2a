//! The log thread: group commit without a delay.
//!
//! It drains its queue, appends everything in one write, syncs once, and says
//! so in one message a shard. While it syncs, the next batch gathers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::record::Group;
use catena_proto::time::Mono;
use catena_wal::{DiskError, LogError, LogOptions, ReadError, RealDisk, SpaceLimit};
use tokio::sync::oneshot;

use super::disk_space::LogSpace;
use super::epoch_file::Witness;
use crate::node_log::{Batch, NodeLog};
use crate::repair::Volume;
use crate::replica::{Input, LogRead, Persist};
use crate::runtime::base::clock;
use crate::runtime::base::inbox::Inbox;
use crate::runtime::peer::liveness::LinkHealth;
use crate::runtime::state::shared::{Fatal, Shared, Work};

/// What the log thread is asked to do.
#[derive(Debug)]
pub(crate) enum LogWork {
    /// Make something durable.
    Persist(ShardId, Persist),
    /// Read back for a follower.
    Read(ShardId, LogRead),
    /// Read back for a watch.
    ReadBack(ReadBack),
    /// A fellow asks how long one waits here.
    Pulse(Arc<LinkHealth>),
}

/// Records that somebody outside of the chain wants to see again.
#[derive(Debug)]
pub(crate) struct ReadBack {
    pub(crate) shard: ShardId,
    /// Records after this position.
    pub(crate) after: Seq,
    /// Bytes, about, but at least one group.
    pub(crate) bytes_max: usize,
    pub(crate) answer: oneshot::Sender<Result<Vec<Group>, ReadError>>,
}

/// The queue of the log thread: batches in order.
#[derive(Debug)]
pub(crate) struct LogQueue(Inbox<Vec<LogWork>>);

impl LogQueue {
    /// An empty queue. What is in it is bounded by what replicas may have uncommitted.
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

/// A full disk is looked at again after this long.
const ROOM_EVERY: Duration = Duration::from_millis(200);
/// The same while nobody has needed a new segment for some time: far less than it takes to fill one.
const ROOM_EVERY_IDLE: Duration = Duration::from_millis(500);
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The log is trimmed at most this often.
const TRIM_EVERY: Duration = Duration::from_secs(1);
/// The same while trimming is the log's only source of room.
const TRIM_EVERY_TIGHT: Duration = Duration::from_millis(100);
pub(crate) const SPARE_NAME: &str = "spare.new";
/// Where segments last no longer than this, large groups make them, each of which hides what its sync costs; the zeros
/// of a filled one would be a third of all that the disk has to write.
const USED_FAST: Duration = Duration::from_secs(1);

pub(crate) struct LogThread {
    pub(crate) shared: Arc<Shared>,
    pub(crate) queue: Arc<LogQueue>,
    pub(crate) log: NodeLog<RealDisk>,
    pub(crate) witness: Witness,
}

impl LogThread {
    /// Works until the queue is closed, or the disk fails.
    pub(crate) fn run(mut self) {
        let mut taken = Vec::new();
        let mut trimmed = clock::now();
        let mut trim_every = TRIM_EVERY_TIGHT;
        while self.queue.0.take(&mut taken, Some(trim_every)) {
            trim_every = match self.shared.space.is_tight() {
                true => TRIM_EVERY_TIGHT,
                false => TRIM_EVERY,
            };
            self.limit_space();
            let done = self.work(taken.drain(..).flatten().collect());
            let done = done.and_then(|()| {
                if clock::now().since(trimmed) >= trim_every {
                    trimmed = clock::now();
                    self.trim()?;
                }
                Ok(())
            });
            match done {
                Ok(()) => {}
                // The node is stopping. No record that was still waiting has been acknowledged.
                Err(LogError::Full { .. }) if self.shared.stopping.load(Ordering::SeqCst) => return,
                Err(why) => {
                    tracing::error!(%why, "the log failed; the process ends with status 4");
                    self.shared.die(Fatal::Disk);
                    return;
                }
            }
        }
    }

    fn work(&mut self, batch: Vec<LogWork>) -> Result<(), LogError> {
        let mut asked = Vec::with_capacity(batch.len());
        let (mut reads, mut wanted, mut asking) = (Vec::new(), Vec::new(), Vec::new());
        for work in batch {
            match work {
                LogWork::Persist(shard, persist) => asked.push((shard, persist)),
                LogWork::Read(shard, read) => reads.push((shard, read)),
                LogWork::ReadBack(read) => wanted.push(read),
                LogWork::Pulse(link) => asking.push(link),
            }
        }
        let mut asked = &asked[..];
        while !asked.is_empty() {
            let batch = self.append(asked)?;
            asked = &asked[batch.len()..];
            let bytes = batch.records().map(|(_, amount)| amount.bytes);
            self.shared.metrics.logged(bytes.sum());
            self.shared.repairs.note_writes(&batch);
            let (groups, metas) = (batch.len(), batch.metas().clone());
            let begun = clock::now();
            let told = self.shared.disk.during(|| self.log.sync(batch))?;
            let metrics = &self.shared.metrics;
            metrics
                .sync_seconds
                .observe(clock::now().since(begun).as_secs_f64());
            metrics.sync_groups.observe(groups as f64);
            if !metas.is_empty() && !self.shared.held.folder.is_log_used() {
                // Before the replica acts on it: a log without it is a lost one from now on (C4).
                self.shared.held.folder.mark_log_used().map_err(|why| {
                    LogError::Open(format!("the folder's identity cannot be written: {why}"))
                })?;
            }
            self.tell(told);
            for (shard, meta) in &metas {
                self.witness.keep(*shard, meta);
            }
        }
        for link in asking {
            link.pulse.logged(clock::now());
        }
        for (shard, read) in reads {
            self.read(shard, read);
        }
        for read in wanted {
            let found = self.log.read(read.shard, read.after, read.bytes_max);
            // Whoever asked may have gone.
            let _ = read.answer.send(found);
        }
        Ok(())
    }

    fn tell(&self, told: Vec<(ShardId, Input)>) {
        if !told.is_empty() {
            self.shared.inbox.push(Work::Inputs(told));
        }
    }

    /// Appends as much of `asked` as fits, waiting until some of it does: a full disk loses nothing.
    fn append(&mut self, asked: &[(ShardId, Persist)]) -> Result<Batch, LogError> {
        let mut is_stalled = false;
        loop {
            match self.shared.disk.during(|| self.log.append_prefix(asked)) {
                Err(LogError::Full { .. }) if !self.shared.stopping.load(Ordering::SeqCst) => {
                    if std::mem::replace(&mut is_stalled, true) {
                        self.shared.space.log_stalled.store(true, Ordering::Relaxed);
                        std::thread::sleep(TRIM_EVERY_TIGHT);
                    }
                    self.limit_space();
                    self.trim()?;
                }
                done => {
                    self.shared
                        .space
                        .log_stalled
                        .store(false, Ordering::Relaxed);
                    return done;
                }
            }
        }
    }

    /// Limits the log to the setting in force, or to less while the disk is short of space.
    fn limit_space(&mut self) {
        let plan = self.shared.space.plan();
        let setting = self.shared.settings.get().log_retained_bytes;
        self.log.limit_space(SpaceLimit {
            retained_bytes: plan.log_retained_bytes.min(setting),
            may_grow: plan.log_may_grow,
        });
    }

    fn read(&self, shard: ShardId, read: LogRead) {
        let groups = self.log.read(shard, read.after, read.bytes_max);
        let groups = groups.unwrap_or_else(|why| {
            tracing::warn!(shard = shard.get(), %why, "a follower wants what the log cannot give");
            Vec::new()
        });
        if read.learner {
            for group in &groups {
                let amount = Volume::of_records(group.first, group.last, group.records.len());
                self.shared.copied(shard, amount);
            }
        }
        let input = Input::LogRead {
            link: read.link,
            groups,
        };
        self.shared.tell(shard, input);
    }

    fn trim(&mut self) -> Result<(), LogError> {
        let floors: BTreeMap<ShardId, Seq> = self
            .shared
            .shards
            .read()
            .iter()
            .map(|(id, shard)| (*id, shard.replica.read().log_floor()))
            .collect();
        let told = self.shared.disk.during(|| self.log.trim(&floors))?;
        self.tell(told);
        publish_usage(&self.shared, &self.log);
        Ok(())
    }
}

/// Publishes the log's size to the metrics and to the disk space monitor.
pub(crate) fn publish_usage(shared: &Shared, log: &NodeLog<RealDisk>) {
    let usage = shared.disk.during(|| log.usage());
    let total = i64::try_from(usage.total_bytes).unwrap_or(i64::MAX);
    shared.metrics.log_bytes.set(total);
    *shared.space.log.lock() = LogSpace {
        // A spare's room is a little less than its size, which is a multiple of this.
        bytes: (usage.total_bytes + usage.room_bytes - usage.segment_left_bytes)
            .next_multiple_of(1 << 20),
        room_bytes: usage.room_bytes,
    };
}

/// Keeps a file ready to become the next segment, so that no append waits for one to be made.
pub(crate) fn keep_spare(shared: &Shared, folder: PathBuf, options: LogOptions) {
    let (Ok(reserving), Ok(filling)) = (RealDisk::open(&folder), RealDisk::open(&folder)) else {
        return;
    };
    let (mut reserving, mut filling) = (reserving, filling.with_zero_fill());
    // When the latest one was there.
    let mut ready_at: Option<Mono> = None;
    while !shared.stopping.load(Ordering::SeqCst) {
        let disk = match ready_at {
            Some(at) if clock::now().since(at) < USED_FAST => &mut reserving,
            _ => &mut filling,
        };
        let made = match shared.space.plan().log_may_grow {
            true => catena_wal::make_spare(disk, SPARE_NAME, options.segment_bytes),
            false => Ok(false),
        };
        let full = matches!(made, Err(DiskError::Full { .. }));
        shared.space.spare_failed.store(full, Ordering::Relaxed);
        match made {
            Ok(true) => ready_at = Some(clock::now()),
            Ok(false) | Err(DiskError::Full { .. }) => {}
            Err(why) => {
                tracing::error!(%why, "the log's next segment cannot be made; the process ends with status 4");
                shared.die(Fatal::Disk);
                return;
            }
        }
        let is_idle = clock::now().since(ready_at.unwrap_or(shared.started)) >= IDLE_AFTER;
        std::thread::sleep(if is_idle && !full {
            ROOM_EVERY_IDLE
        } else {
            ROOM_EVERY
        });
    }
}
