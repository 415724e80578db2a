//! The requests that the node serves: by its cluster's config, and by a fence that it has seen.

use std::sync::atomic::{AtomicBool, Ordering};

use catena_proto::ids::Seq;
use catena_proto::standby::{ClusterMode, StandbyConfig};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The mode of a node, and the facts behind it.
#[derive(Debug, Default)]
pub(crate) struct NodeMode {
    /// The config, and the time of the newest valid fence; 0 if there is none.
    facts: Mutex<(StandbyConfig, u64)>,
    /// True in a standby. Every request reads it.
    is_standby: AtomicBool,
    /// The same, for the listeners.
    announced: watch::Sender<bool>,
    /// The follower's progress as last read, if this node of a standby has that row.
    pub(crate) progress: Mutex<Option<FollowerProgress>>,
    /// The time at which the node has found an invalid fence in the store, and its fault.
    pub(crate) ignored_fence: Mutex<Option<(u64, String)>>,
}

/// The part of a follower's progress that a node reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowerProgress {
    /// The time of the staged cut; 0 during a load.
    pub(crate) cut_ms: u64,
    /// The time from which the lag counts.
    pub(crate) since_ms: u64,
    pub(crate) lag_max_ms: u64,
    pub(crate) why: String,
    /// True if the node heads the row's chain, and so raises the alarm.
    pub(crate) is_head: bool,
}

impl NodeMode {
    pub(crate) fn get(&self) -> ClusterMode {
        let (config, fence_ms) = *self.facts.lock();
        config.mode_with_fence(fence_ms)
    }

    #[inline]
    pub(crate) fn is_standby(&self) -> bool {
        self.is_standby.load(Ordering::Relaxed)
    }

    /// Returns the position at which the cluster was promoted, or zero.
    pub(crate) fn promoted_seq(&self) -> Seq {
        self.facts.lock().0.promoted_seq
    }

    /// Returns a flag that is true while the cluster is a standby.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.announced.subscribe()
    }

    /// Returns the time of the fence that no admin has lifted, if the node has seen one.
    pub(crate) fn fence_ms(&self) -> Option<u64> {
        let (config, fence_ms) = *self.facts.lock();
        Some(fence_ms).filter(|at_ms| *at_ms > config.lifted_fence_ms)
    }

    /// Returns true if a fence of this time has neither been seen nor lifted.
    pub(crate) fn is_new_fence(&self, at_ms: u64) -> bool {
        let (config, fence_ms) = *self.facts.lock();
        at_ms > fence_ms.max(config.lifted_fence_ms)
    }

    /// Records a valid fence. The caller passes it on to the replicas.
    pub(crate) fn fence(&self, at_ms: u64) {
        self.facts.lock().1 = at_ms;
    }

    pub(crate) fn configure(&self, config: StandbyConfig) {
        let is_standby = config.mode == ClusterMode::Standby;
        self.facts.lock().0 = config;
        if self.is_standby.swap(is_standby, Ordering::Relaxed) != is_standby {
            self.announced.send_replace(is_standby);
        }
    }
}
