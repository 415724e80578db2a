//! The scale test: measures the cost of the control plane with many nodes (`catena jepsen scale`).
//!
//! The masters are real processes. The nodes are fake: each has its own connection and
//! subscription, boots from the snapshot store, applies pushes and reports like a storage node.
//! They hold no data, so a thousand fit in one process.
//!
//! | module | job |
//! |---|---|
//! | `fake_node` | applies configs and builds reports (pure) |
//! | `subscription` | one node's connection to the leader, with reconnects |
//! | `store` | the snapshot store, parsed once for all nodes |
//! | `traffic` | message and byte counters |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: runs the connections, timers and tasks of many nodes"
)]

mod fake_node;
mod store;
mod subscription;
mod traffic;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use catena_proto::ids::{ClusterId, ConfigVersion, DiskId, NodeId};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use fake_node::FakeNode;
use store::Store;
use traffic::Meter;
pub use traffic::Traffic;

/// Number of zones that the nodes are spread over, as in a real cluster of this size.
const ZONES: u64 = 3;

/// State shared by all fake nodes.
#[derive(Debug)]
struct FleetContext {
    masters: Vec<String>,
    store: Store,
    meter: Meter,
    progress: Vec<NodeProgress>,
    /// Makes every node disconnect and reconnect.
    disconnect_all: Notify,
}

/// The progress of one node, published for callers that wait for the whole fleet.
#[derive(Debug, Default)]
struct NodeProgress {
    version: AtomicU64,
    /// Number of serving chains that the node heads.
    heads: AtomicU64,
}

/// A fleet of fake nodes, which run until it is dropped.
#[derive(Debug)]
pub struct FakeFleet {
    shared: Arc<FleetContext>,
    /// The nodes' tasks, which are aborted when this set is dropped.
    _nodes: JoinSet<()>,
}

impl FakeFleet {
    /// Starts `nodes` fake nodes at once. They look for the leader among `masters` (`host:port`)
    /// and read full configs from the snapshot store in the directory `store`.
    #[must_use]
    pub fn start(cluster: ClusterId, nodes: u64, masters: Vec<String>, store: PathBuf) -> Self {
        let shared = Arc::new(FleetContext {
            masters,
            store: Store::new(cluster, store),
            meter: Meter::default(),
            progress: (0..nodes).map(|_| NodeProgress::default()).collect(),
            disconnect_all: Notify::new(),
        });
        let mut running = JoinSet::new();
        for id in 1..=nodes {
            let zone = format!("zone-{}", id % ZONES);
            let disk = DiskId::new(u128::from(id));
            let node = FakeNode::new(cluster, NodeId::new(id), disk, zone);
            running.spawn(subscription::run(node, Arc::clone(&shared)));
        }
        Self {
            shared,
            _nodes: running,
        }
    }

    /// Returns the lowest and the highest config version among the nodes.
    #[must_use]
    pub fn versions(&self) -> (ConfigVersion, ConfigVersion) {
        let progress = self.shared.progress.iter();
        let versions = progress.map(|node| node.version.load(Ordering::Relaxed));
        let (lowest, highest) = versions.fold((u64::MAX, 0), |(lowest, highest), version| {
            (lowest.min(version), highest.max(version))
        });
        (ConfigVersion::new(lowest), ConfigVersion::new(highest))
    }

    /// Returns the number of chains whose head knows that they are serving.
    #[must_use]
    pub fn serving(&self) -> u64 {
        let progress = self.shared.progress.iter();
        progress
            .map(|node| node.heads.load(Ordering::Relaxed))
            .sum()
    }

    /// Drops every subscription at once, like a brief network outage.
    pub fn disconnect_all(&self) {
        self.shared.disconnect_all.notify_waiters();
    }

    /// Returns the traffic since the previous call.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.shared.meter.take()
    }
}
