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
//! | `outage` | the silent loss of a zone |
//! | `leader_search` | one node's search for the next leader after that |
//! | `store` | the snapshot store, parsed once for all nodes |
//! | `traffic` | message and byte counters |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: runs the connections, timers and tasks of many nodes"
)]

mod fake_node;
mod leader_search;
pub(crate) mod outage;
mod store;
mod subscription;
mod traffic;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_proto::ids::{ClusterId, ConfigVersion, DiskId, NodeId};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use fake_node::FakeNode;
use outage::LostZone;
pub use outage::ZoneOutage;
use store::Store;
use traffic::Meter;
pub use traffic::Traffic;

use crate::live::nemesis::pattern::zone_of;

/// State shared by all fake nodes.
#[derive(Debug)]
struct FleetContext {
    masters: Vec<String>,
    store: Store,
    meter: Meter,
    progress: Vec<NodeProgress>,
    /// Makes every node disconnect and reconnect.
    disconnect_all: Notify,
    lost: watch::Sender<Option<LostZone>>,
}

impl FleetContext {
    fn progress_of(&self, node: NodeId) -> Option<&NodeProgress> {
        self.progress.get(usize::try_from(node.get() - 1).ok()?)
    }
}

/// The progress of one node, published for callers that wait for the whole fleet.
#[derive(Debug, Default)]
struct NodeProgress {
    version: AtomicU64,
    /// Number of serving chains that the node heads, except those with a lost member.
    heads: AtomicU64,
    /// True if a zone is lost, and none of the node's chains has a member in it.
    is_repaired: AtomicBool,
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
            lost: watch::Sender::new(None),
        });
        let mut running = JoinSet::new();
        for id in 1..=nodes {
            let disk = DiskId::new(u128::from(id));
            let node = FakeNode::new(cluster, NodeId::new(id), disk, zone_of(id));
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
