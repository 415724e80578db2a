//! Many nodes against real masters: what the control plane costs at scale (FAULTS 26, `catena jepsen crowd`).
//!
//! The masters are the production's, each a process. The nodes are light: each has a connection and a subscription of
//! its own, boots from the snapshot store, takes pushes and reports as a storage node does, and holds no data, so that
//! a thousand of them fit into one process.
//!
//! | file | knows |
//! |---|---|
//! | `light` | what a node makes of configs, and what it says (pure) |
//! | `subscription` | its connection: opened, lost, opened again |
//! | `store` | the snapshot store, read once for all |
//! | `traffic` | messages and bytes, second by second |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: connections, clocks and tasks of many nodes"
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

/// Zones that the nodes are spread over, as a cluster of this size would be.
const ZONES: u64 = 3;

/// What all light nodes share.
#[derive(Debug)]
struct Shared {
    masters: Vec<String>,
    store: Store,
    meter: Meter,
    standing: Vec<Standing>,
    /// Everybody hangs up and comes back.
    disconnect_all: Notify,
}

/// Where one node stands, for whoever waits for all of them.
#[derive(Debug, Default)]
struct Standing {
    version: AtomicU64,
    /// Chains that it heads and that serve.
    heads: AtomicU64,
}

/// Light nodes, for as long as this lives.
#[derive(Debug)]
pub struct FakeFleet {
    shared: Arc<Shared>,
    /// Dropping it ends them.
    _nodes: JoinSet<()>,
}

impl FakeFleet {
    /// Starts `nodes` nodes at once: they look for the leader among `masters` (`host:port`), and read bulk state from
    /// the snapshot store in the folder `store`.
    #[must_use]
    pub fn start(cluster: ClusterId, nodes: u64, masters: Vec<String>, store: PathBuf) -> Self {
        let shared = Arc::new(Shared {
            masters,
            store: Store::new(cluster, store),
            meter: Meter::default(),
            standing: (0..nodes).map(|_| Standing::default()).collect(),
            disconnect_all: Notify::new(),
        });
        let mut running = JoinSet::new();
        for id in 1..=nodes {
            let zone = format!("zone-{}", id % ZONES);
            let disk = DiskId::new(u128::from(id));
            let light = FakeNode::new(cluster, NodeId::new(id), disk, zone);
            running.spawn(subscription::run(light, Arc::clone(&shared)));
        }
        Self {
            shared,
            _nodes: running,
        }
    }

    /// The oldest and the newest version that any node holds.
    #[must_use]
    pub fn versions(&self) -> (ConfigVersion, ConfigVersion) {
        let standing = self.shared.standing.iter();
        let versions = standing.map(|node| node.version.load(Ordering::Relaxed));
        let (least, most) = versions.fold((u64::MAX, 0), |(least, most), version| {
            (least.min(version), most.max(version))
        });
        (ConfigVersion::new(least), ConfigVersion::new(most))
    }

    /// Chains whose head knows that they serve.
    #[must_use]
    pub fn serving(&self) -> u64 {
        let standing = self.shared.standing.iter();
        standing
            .map(|node| node.heads.load(Ordering::Relaxed))
            .sum()
    }

    /// Ends every subscription at once, as a network that breaks and is back does.
    pub fn disconnect_all(&self) {
        self.shared.disconnect_all.notify_waiters();
    }

    /// What went over the subscriptions since this was asked last.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.shared.meter.take()
    }
}
