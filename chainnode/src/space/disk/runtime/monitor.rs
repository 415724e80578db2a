//! The disk space monitor: measures the disk, steps the policy and publishes its plan
//! to the driver, the log thread and the apply thread. It decides nothing itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::reserve::is_full;
use super::shared::{DiskSpace, SpaceState};
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work};
use crate::runtime::storage::Storage;
use crate::space::disk::{Plan, Sample, SpaceLevel, SpacePolicy};

/// Interval between measurements. In this time even the fastest writer uses only a fraction of the
/// free space that the policy keeps as a margin.
const MEASURE_EVERY: Duration = Duration::from_millis(200);

/// The state that the monitor reads and updates.
pub(crate) struct MonitorContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) signals: Arc<ControlSignals>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space: Arc<SpaceState>,
}

/// The monitor of one node.
pub(crate) struct SpaceMonitor {
    ctx: MonitorContext,
    policy: SpacePolicy,
    /// The error of the latest attempt to resize the reserve.
    reserve_error: Option<std::io::Error>,
}

impl SpaceMonitor {
    pub(crate) fn new(ctx: MonitorContext, warn_bytes: Option<u64>, segment_bytes: u32) -> Self {
        Self {
            ctx,
            policy: SpacePolicy::new(clock::now(), warn_bytes, segment_bytes.into()),
            reserve_error: None,
        }
    }

    /// Measures until the node stops.
    pub(crate) fn run(mut self) {
        while !self.ctx.lifecycle.is_stopping() {
            std::thread::sleep(clock::until_next(MEASURE_EVERY));
            self.step();
            if self.ctx.space.measured().level != SpaceLevel::Ok {
                remove_replaced_data(&self.ctx);
            }
        }
    }

    /// Measures once and carries out the plan. Blocks on the disk.
    pub(crate) fn step(&mut self) {
        let ctx = &self.ctx;
        let (space, reserve) = (&ctx.space, ctx.storage.data_dir.reserve());
        // These come first, so that the sizes include the records and a step that has just ended.
        let applied_bytes = ctx.storage.backlog.applied_bytes();
        let stats = ctx.storage.engine.stats();
        let (engine, log) = (ctx.storage.engine.disk_usage(), *space.log.lock());
        let allocation_failed = self.reserve_error.as_ref().is_some_and(is_full)
            || space.spare_failed.load(Ordering::Relaxed)
            || space.flush_failed.load(Ordering::Relaxed);
        let further_heads = count_heads(ctx).saturating_sub(1);
        let resized = reserve.resize(|reserve_bytes| {
            // A file system that reports no size is full only when an allocation fails.
            let measured = reserve.file_system_bytes();
            let (free_bytes, total_bytes) = measured.unwrap_or((u64::MAX, u64::MAX));
            let sample = Sample {
                free_bytes,
                total_bytes,
                reserve_bytes,
                state_bytes: engine.disk_bytes,
                live_bytes: engine.live_bytes,
                headroom_bytes: engine.headroom_bytes,
                memtable_bytes: stats.memtable_bytes,
                is_in_compaction_step: stats.is_in_compaction_step,
                log_bytes: log.bytes,
                log_room_bytes: log.room_bytes,
                log_stalled: space.log_stalled.load(Ordering::Relaxed),
                allocation_failed,
                further_heads,
            };
            let plan = self.policy.step(clock::now(), &sample);
            let history_bytes = space.history_bytes.load(Ordering::Relaxed);
            let with_history = plan.log_retained_bytes.saturating_add(history_bytes);
            let spare = if plan.log_retained_bytes == 0 {
                0
            } else {
                with_history.saturating_sub(log.bytes)
            };
            space.history_bytes_max.store(spare, Ordering::Relaxed);
            publish_reserve(
                ctx,
                applied_bytes.saturating_add(plan.reserve_room_bytes),
                plan.head_bytes_max,
            );
            publish(ctx, measured.unwrap_or_default(), plan);
            plan.reserve_bytes
        });
        match resized {
            // Under a quota, only a reserve that is complete again shows that there is space.
            Ok(is_done) if !is_done || space.plan().is_compacting => {}
            Ok(_) => self.reserve_error = None,
            Err(why) => {
                if self.reserve_error.is_none() {
                    tracing::warn!(%why, "cannot resize the reserve file");
                }
                self.reserve_error = Some(why);
            }
        }
    }
}

/// Returns the number of nodes that admit writes to this one.
fn count_heads(ctx: &MonitorContext) -> u64 {
    let (config, me) = (ctx.topology.config(), ctx.identity.node);
    let chains = config.chains.values().filter(|c| c.position(me).is_some());
    let heads = chains.filter_map(|chain| Some(chain.members.first()?.node));
    BTreeSet::from_iter(heads).len() as u64
}

fn publish_reserve(ctx: &MonitorContext, spent_at: u64, head_bytes_max: u64) {
    let (space, backlog) = (&ctx.space, &ctx.storage.backlog);
    let before = space.reserve_room_bytes(backlog.added_bytes());
    space.head_bytes_max.store(head_bytes_max, Ordering::SeqCst);
    space.reserve_spent_at.store(spent_at, Ordering::SeqCst);
    if space.reserve_room_bytes(backlog.added_bytes()) != before {
        ctx.inbox.push(Work::DiskSpace);
    }
}

fn publish(ctx: &MonitorContext, (free_bytes, total_bytes): (u64, u64), plan: Plan) {
    let level = plan.level;
    let space = DiskSpace {
        free_bytes,
        total_bytes,
        level,
    };
    let (_, before) = std::mem::replace(&mut *ctx.space.latest.lock(), (space, plan));
    let admission = |plan: Plan| (plan.level, plan.log_full);
    if admission(before) != admission(plan) {
        ctx.inbox.push(Work::DiskSpace);
    }
    if before.level == level {
        return;
    }
    ctx.space
        .level_since_ms
        .store(clock::wall_ms(), Ordering::Relaxed);
    ctx.signals.report_wanted.notify_one();
    let is_full = level == SpaceLevel::Full;
    let flag = &ctx.space.lacks_descriptors;
    let lacks_descriptors = flag.fetch_and(is_full, Ordering::Relaxed);
    match (before.level, level) {
        (_, SpaceLevel::Full) if lacks_descriptors => {
            tracing::error!("no file descriptor is free: writes are refused");
        }
        (_, SpaceLevel::Full) => tracing::error!(
            free_bytes,
            "the disk is full: writes are refused; reads and deletes continue"
        ),
        (SpaceLevel::Full, _) => {
            tracing::info!(free_bytes, "the disk has room again: writes are accepted");
        }
        (_, SpaceLevel::Low) => tracing::warn!(free_bytes, "disk space is low"),
        (_, SpaceLevel::Ok) => tracing::info!(free_bytes, "disk space is no longer low"),
    }
}

/// Deletes the directories that were quarantined as corrupt or lost, once they cannot be the last
/// copy of a shard: this node has rebuilt every replica that a chain expects of it.
fn remove_replaced_data(ctx: &MonitorContext) {
    let (config, me) = (ctx.topology.config(), ctx.identity.node);
    let mut expected = config.chains.values().filter(|c| c.position(me).is_some());
    let is_rebuilt = expected.all(|chain| {
        let shard = ctx.topology.shard(chain.shard);
        shard.is_some_and(|shard| shard.replica.read().synced_chain().is_some())
    });
    if is_rebuilt && !config.chains.is_empty() {
        for path in ctx.storage.data_dir.remove_quarantined() {
            tracing::warn!(path = %path.display(), "disk space is low: deleted replaced data");
        }
    }
}
