//! A node's part in a pair of primary and standby: it reports the lag of a standby, and obeys the
//! fence that a promotion leaves in a primary's backup store. Neither needs a master.

#![allow(clippy::disallowed_methods, reason = "runtime: the file of a fence")]

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use catena_backup::ship::Shipper;
use catena_backup::standby::Progress;
use catena_daemon::atomic_file::replace;
use catena_proto::report::{CLUSTER_FENCED, STANDBY_LAG};
use catena_proto::standby::PROGRESS_KEY;
use catena_proto::wire;
use catena_security::Security;

use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::mode::{FollowerProgress, NodeMode};
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work};
use crate::runtime::storage::Storage;
use crate::runtime::storage::corruption::Alarm;
use crate::runtime::storage::read_pool::Lane;

/// The file in the data directory with the time of the newest fence. A restart without the store
/// must not open the cluster.
const FENCE_FILE: &str = "fence";
/// Name of the alarm of a node that has found an invalid fence.
const FENCE_IGNORED: &str = "FENCE_IGNORED";
/// The interval between two reads of a standby's progress.
const READ_EVERY: Duration = Duration::from_millis(100);

/// The parts of a node that both tasks use.
pub(crate) struct StandbyContext {
    pub(crate) security: Security,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) storage: Arc<Storage>,
}

/// Puts the fence in force that an earlier process has seen. Blocks.
pub(crate) fn load_fence(storage: &Storage, mode: &NodeMode) {
    let path = storage.data_dir.root().join(FENCE_FILE);
    if let Ok(text) = std::fs::read(&path) {
        // Only a fence creates the file, so a corrupt one stops writes too.
        let written_ms = || {
            let since = path
                .metadata()
                .ok()?
                .modified()
                .ok()?
                .duration_since(UNIX_EPOCH);
            u64::try_from(since.ok()?.as_millis()).ok()
        };
        let at_ms = String::from_utf8_lossy(&text)
            .parse()
            .ok()
            .or_else(written_ms);
        mode.fence(at_ms.unwrap_or_else(clock::wall_ms));
    }
}

impl StandbyContext {
    /// Looks for a fence once in each of the backup's intervals. Drop the future to stop.
    pub(crate) async fn obey_fences(&self, backup: &Shipper) {
        let (mode, mut rejected) = (&self.topology.mode, None);
        loop {
            // The backup reports a store that fails.
            let found = backup.read_fence().await.ok();
            let new = found.filter(|fence| mode.is_new_fence(fence.at_ms));
            if rejected
                .take_if(|old| Some(&*old) != new.as_ref())
                .is_some()
            {
                *mode.ignored_fence.lock() = None;
            }
            if let Some(fence) = new.filter(|_| rejected.is_none()) {
                let contents = fence.signed_contents(self.topology.config().cluster);
                match self.security.verify_fence(&contents, &fence.signature) {
                    Ok(()) => self.stop_writes(fence.at_ms).await,
                    Err(why) => {
                        tracing::error!(why, "ignoring the fence in the backup store");
                        *mode.ignored_fence.lock() = Some((clock::wall_ms(), why));
                        rejected = Some(fence);
                    }
                }
            }
            tokio::time::sleep(backup.interval()).await;
        }
    }

    async fn stop_writes(&self, at_ms: u64) {
        tracing::error!("refusing writes, because a standby has been promoted");
        let storage = Arc::clone(&self.storage);
        let saving = tokio::task::spawn_blocking(move || {
            let (dir, text) = (&storage.data_dir, at_ms.to_string());
            dir.reserve()
                .lend_to_file(|| replace(dir.root(), FENCE_FILE, text.as_bytes()))
        });
        self.topology.mode.fence(at_ms);
        self.inbox.push(Work::Mode);
        if let Ok(Err(why)) = saving.await {
            tracing::warn!(%why, "cannot store the fence; after a restart, it needs the store");
        }
    }

    /// Reads the follower's progress while the cluster is a standby. Drop the future to stop.
    pub(crate) async fn read_progress(&self) {
        let mode = &self.topology.mode;
        let mut is_standby = mode.subscribe();
        while is_standby.wait_for(|is| *is).await.is_ok() {
            let read = self.progress().await;
            *mode.progress.lock() = read;
            self.lifecycle.sleep(READ_EVERY).await;
        }
    }

    /// Returns `None` unless the node is a synced member of the row's chain.
    async fn progress(&self) -> Option<FollowerProgress> {
        let (key, config) = (PROGRESS_KEY.as_bytes(), self.topology.config());
        let shard = self.topology.shard(config.chain_of(key)?.shard)?;
        let is_head = {
            let replica = shard.replica.read();
            replica.synced_chain().map(|_| replica.is_head())?
        };
        let (storage, pool) = (Arc::clone(&self.storage), &self.storage.read_pool);
        let read = pool.run_background(Lane::Admin, move || storage.engine.view()?.get(key));
        let row = read.await.ok()?.ok()?;
        let stored = row.map_or(Ok(Progress::default()), |row| Progress::parse(row.value));
        let stored = stored.ok()?;
        let cut_ms = stored.promotable_ms().unwrap_or(0);
        let known = [cut_ms, stored.load_began_ms, config.standby.since_ms];
        Some(FollowerProgress {
            cut_ms,
            since_ms: known.into_iter().find(|ms| *ms > 0).unwrap_or(0),
            lag_max_ms: stored.lag_max_ms(),
            why: stored.why,
            is_head,
        })
    }
}

/// Returns the progress of a standby, if this node knows it.
pub(crate) fn status(mode: &NodeMode) -> Option<wire::StandbyProgress> {
    let progress = mode.progress.lock().clone().filter(|_| mode.is_standby())?;
    let lag_ms = clock::wall_ms().saturating_sub(progress.since_ms);
    Some(wire::StandbyProgress {
        cut_ms: progress.cut_ms,
        lag_ms,
        why: progress.why,
        is_late: lag_ms > progress.lag_max_ms,
    })
}

/// Returns the alarms of a late standby and of a fenced primary. They are not among those of a
/// report, which the masters take as doubts about the node's data.
pub(crate) fn alarms(mode: &NodeMode) -> impl Iterator<Item = Alarm> + use<> {
    let progress = mode.progress.lock().clone().filter(|read| read.is_head);
    let late = status(mode).filter(|status| status.is_late).zip(progress);
    let late = late.map(|(status, progress)| {
        let why = match (&*status.why, status.cut_ms) {
            ("", 0) => "it is loading a full copy, if its follower runs",
            ("", _) => "check that its follower runs, and the primary's backup",
            (why, _) => why,
        };
        Alarm {
            name: STANDBY_LAG,
            since_ms: progress.since_ms.saturating_add(progress.lag_max_ms),
            detail: format!("the standby is {} s behind: {why}", status.lag_ms / 1000),
        }
    });
    let fenced = mode.fence_ms().map(|since_ms| Alarm {
        name: CLUSTER_FENCED,
        since_ms,
        detail: "writes are refused, because a standby has been promoted: send the clients there, \
                 or run `catena standby resume` if it is not in use"
            .into(),
    });
    let ignored = mode.ignored_fence.lock().clone();
    let ignored = ignored.map(|(since_ms, why)| Alarm {
        name: FENCE_IGNORED,
        since_ms,
        detail: format!("a standby may have been promoted, but its fence is invalid: {why}"),
    });
    late.into_iter().chain(fenced).chain(ignored)
}
