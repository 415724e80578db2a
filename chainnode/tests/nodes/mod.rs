//! In-process nodes on loopback, and builders for the configs that a master would push to them.
#![allow(
    clippy::disallowed_methods,
    reason = "these tests run real nodes: threads, files, sockets, time-outs"
)]

pub(crate) mod pipe;

use std::net::SocketAddr;
use std::path::PathBuf;

use catena_chainnode::engine::EngineKind;
use catena_chainnode::runtime::{Node, NodeConfig, NodeOptions, RunningNode, StartError, data_dir};
use catena_proto::access::Identity;
use catena_proto::config::{
    ChainConfig, ChainPhase, ClusterConfig, ConfigPosition, Delta, DeltaItem, KeyRange, Member,
    NodeInfo,
};
use catena_proto::ids::{
    ClusterId, ConfigVersion, DiskId, Epoch, Generation, MasterId, NodeId, ShardId,
};
use catena_proto::{snapshot, wire};
use catena_security::{Peer, Security};
use catena_snapshots::SnapshotStore;
use catena_testkit::{Certificates, eventually_some, ports};
use tonic::transport::{Channel, Endpoint};

pub(crate) const CLUSTER: ClusterId = ClusterId::new(0xca7);
pub(crate) const SHARD: ShardId = ShardId::new(1);

pub(crate) const fn at(version: u64) -> ConfigPosition {
    ConfigPosition {
        generation: Generation::new(1),
        version: ConfigVersion::new(version),
    }
}

/// Initialized data directories, and the nodes that run on them.
pub(crate) struct Nodes {
    dir: tempfile::TempDir,
    disks: Vec<DiskId>,
    addrs: Vec<(SocketAddr, SocketAddr)>,
    pub(crate) running: Vec<Option<RunningNode>>,
    engine: EngineKind,
    /// True to put each node into a zone of its own.
    with_zones: bool,
    /// The masters that nodes are started with.
    pub(crate) masters: Vec<SocketAddr>,
    pub(crate) with_store: bool,
    /// The CA, if the nodes require TLS.
    certificates: Option<Certificates>,
    /// The credentials of the test's own connections: those of node 99, or none.
    pub(crate) outsider: Security,
    /// The key of a master, which signs access tables.
    pub(crate) signer: Security,
}

impl Nodes {
    pub(crate) fn new(count: u64) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(dir.path().join("store")).expect("the store");
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let format = |n| {
            let node_dir = dir.path().join(format!("node-{n}"));
            data_dir::format(&node_dir, CLUSTER, NodeId::new(n)).expect("formatted")
        };
        Self {
            disks: (1..=count).map(format).collect(),
            addrs: (0..count).map(|_| (any, any)).collect(),
            running: (0..count).map(|_| None).collect(),
            dir,
            engine: EngineKind::Memory,
            with_zones: true,
            masters: Vec::new(),
            with_store: false,
            certificates: None,
            signer: Security::default(),
            outsider: Security::default(),
        }
    }

    /// Starts three nodes without a master, and takes the chain 1, 2, 3 from `creating` to
    /// `serving`.
    pub(crate) async fn serving(engine: EngineKind) -> Self {
        let members = [1, 2, 3];
        let mut nodes = Self {
            engine,
            with_zones: false,
            with_store: true,
            ..Self::new(3)
        };
        for n in members {
            nodes.start(n).await;
        }
        nodes.publish(&nodes.state(1, &members, 1));
        nodes.until_replicas(|replica| replica.in_sync).await;
        nodes.publish(&nodes.state(2, &members, 2));
        nodes.until_replicas(|replica| replica.serving_reads).await;
        nodes
    }

    /// Starts nodes that require TLS, enforce authorization and have no master, and waits until
    /// they have a config in which the chain of `members` is being created.
    pub(crate) async fn secured(count: u64, members: &[u64]) -> Self {
        let certificates = Certificates::new(CLUSTER);
        let mut nodes = Self {
            with_store: true,
            outsider: certificates.security(Identity::Node(NodeId::new(99))),
            signer: certificates.security(Identity::Master(1.into())),
            certificates: Some(certificates),
            ..Self::new(count)
        };
        for n in 1..=count {
            nodes.start(n).await;
        }
        nodes.publish_signed(&nodes.state(1, members, 1)).await;
        for n in members {
            nodes
                .until(*n, |status| {
                    status.replicas.iter().any(|replica| replica.in_sync)
                })
                .await;
        }
        nodes
    }

    /// Makes the chain of [`Self::secured`] serve.
    pub(crate) async fn start_serving(&self, members: &[u64]) {
        self.publish_signed(&self.state(2, members, 2)).await;
        for n in members {
            self.until(*n, |status| status.replicas[0].serving_reads)
                .await;
        }
    }

    /// Writes a config to the snapshot store as a master does, and waits until all nodes have it.
    async fn publish_signed(&self, state: &ClusterConfig) {
        let store = SnapshotStore::open(&format!("file://{}", self.store().display()));
        let master = self.security(Identity::Master(MasterId::new(1)));
        let store = store.expect("a store").with_security(master);
        store.write(state).await.expect("written");
        for n in 1..=self.disks.len() as u64 {
            self.until(n, |status| version(status) == state.position.version.get())
                .await;
        }
    }

    fn security(&self, me: Identity) -> Security {
        let certificates = self.certificates.as_ref();
        certificates.map_or_else(Security::default, |ca| ca.security(me))
    }

    fn zone(&self, n: u64) -> String {
        if self.with_zones {
            format!("zone-{n}")
        } else {
            String::new()
        }
    }

    pub(crate) fn dir(&self, n: u64) -> PathBuf {
        self.dir.path().join(format!("node-{n}"))
    }

    pub(crate) fn store(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    /// Starts node `n` on its data directory, at its previous address if it had one.
    pub(crate) async fn start(&mut self, n: u64) {
        let at = n as usize - 1;
        if self.addr(n).port() == 0 {
            self.addrs[at] = (ports::free(), ports::free());
        }
        let (listen, http) = self.addrs[at];
        let mut options = NodeOptions::default();
        options.security = self.security(Identity::Node(NodeId::new(n)));
        let config = NodeConfig {
            cluster: CLUSTER,
            node: NodeId::new(n),
            dir: self.dir(n),
            listen,
            http,
            advertise: None,
            http_advertise: None,
            zone: self.zone(n),
            masters: self.masters.iter().map(ToString::to_string).collect(),
            snapshot_store: (self.with_store).then(|| format!("file://{}", self.store().display())),
            engine: self.engine,
            speaks: catena_proto::level::ProtocolRange::of_this_build("test"),
        };
        // A shutdown returns after five seconds even if a slow disk still holds the directory.
        let start = async || match Node::start_with(config.clone(), options.clone()).await {
            Err(StartError::Folder(data_dir::DataDirError::InUse { .. })) => None,
            started => Some(started.expect("started")),
        };
        let node = eventually_some("a released data directory", start).await;
        self.running[at] = Some(node);
    }

    pub(crate) async fn stop(&mut self, n: u64) {
        let node = self.running[n as usize - 1].take().expect("it runs");
        node.shutdown().await;
    }

    pub(crate) fn addr(&self, n: u64) -> SocketAddr {
        self.addrs[n as usize - 1].0
    }

    pub(crate) fn http(&self, n: u64) -> SocketAddr {
        self.addrs[n as usize - 1].1
    }

    pub(crate) fn disk(&self, n: u64) -> DiskId {
        self.disks[n as usize - 1]
    }

    pub(crate) fn info(&self, n: u64) -> NodeInfo {
        let (addr, http) = self.addrs[n as usize - 1];
        NodeInfo {
            node: NodeId::new(n),
            disk: self.disk(n),
            addr: addr.to_string(),
            http: http.to_string(),
            zone: self.zone(n),
        }
    }

    /// Returns a chain of `members` over the whole key space. It is serving from epoch 2.
    pub(crate) fn chain(&self, members: &[u64], epoch: u64) -> ChainConfig {
        let member = |n: &u64| Member {
            node: NodeId::new(*n),
            disk: self.disk(*n),
            joined_epoch: Epoch::new(1),
        };
        ChainConfig {
            shard: SHARD,
            epoch: Epoch::new(epoch),
            range: KeyRange::all(),
            phase: match epoch {
                1 => ChainPhase::Creating,
                _ => ChainPhase::Serving,
            },
            recovered: Epoch::ZERO,
            version_target: Default::default(),
            members: members.iter().map(member).collect(),
        }
    }

    /// Returns a config at `version` with all started nodes and one chain.
    pub(crate) fn state(&self, version: u64, members: &[u64], epoch: u64) -> ClusterConfig {
        let mut config = ClusterConfig::empty(CLUSTER);
        config.position = at(version);
        for n in 1..=self.disks.len() as u64 {
            if self.addr(n).port() != 0 {
                config.nodes.insert(NodeId::new(n), self.info(n));
            }
        }
        config.chains.insert(SHARD, self.chain(members, epoch));
        config
    }

    /// Returns the delta from an empty config to `state`.
    pub(crate) fn first_delta(&self, state: &ClusterConfig) -> Delta {
        ClusterConfig::empty(CLUSTER).delta_to(state)
    }

    /// Writes a config to the snapshot store.
    pub(crate) fn publish(&self, state: &ClusterConfig) {
        let staging = self.store().join("beside");
        std::fs::write(&staging, snapshot::encode(state)).expect("written");
        let name = snapshot::name(state.position);
        std::fs::rename(staging, self.store().join(name)).expect("renamed");
    }

    /// Connects to a node, unless it does not respond.
    pub(crate) async fn channel(&self, n: u64) -> Option<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr(n)));
        let (endpoint, peer) = (endpoint.expect("an address"), Peer::Node(NodeId::new(n)));
        catena_transport::connect(&endpoint, &self.outsider, peer)
            .await
            .ok()
    }

    /// Returns a node's status, or `None` if it does not respond.
    pub(crate) async fn status(&self, n: u64) -> Option<wire::NodeStatusResponse> {
        let channel = self.channel(n).await?;
        let mut admin = wire::admin_client::AdminClient::new(channel);
        let status = admin.node_status(wire::NodeStatusRequest::default()).await;
        Some(status.ok()?.into_inner())
    }

    /// Waits until a node's status matches `wanted`.
    pub(crate) async fn until(
        &self,
        n: u64,
        wanted: impl Fn(&wire::NodeStatusResponse) -> bool,
    ) -> wire::NodeStatusResponse {
        let what = format!("node {n} reaches the expected state");
        eventually_some(&what, async || self.status(n).await.filter(&wanted)).await
    }

    /// Returns the status of a node's only replica, or `None` if the node does not respond.
    pub(crate) async fn replica(&self, n: u64) -> Option<wire::ReplicaStatus> {
        self.status(n).await?.replicas.pop()
    }

    /// Waits until the only replica of node `n` matches `wanted`.
    pub(crate) async fn until_replica(
        &self,
        n: u64,
        wanted: impl Fn(&wire::ReplicaStatus) -> bool,
    ) {
        self.until(n, |status| status.replicas.last().is_some_and(&wanted))
            .await;
    }

    /// Waits until the replica of every running node matches `wanted`.
    pub(crate) async fn until_replicas(&self, wanted: impl Fn(&wire::ReplicaStatus) -> bool) {
        for (n, node) in (1..).zip(&self.running) {
            if node.is_some() {
                self.until_replica(n, &wanted).await;
            }
        }
    }
}

/// Returns the version of a node's config.
pub(crate) fn version(status: &wire::NodeStatusResponse) -> u64 {
    let position = status.config.as_ref().and_then(|c| c.position);
    position.map_or(0, |p| p.version)
}

/// Returns a delta between two versions.
pub(crate) fn delta(base: u64, to: u64, items: Vec<DeltaItem>) -> Delta {
    Delta {
        cluster: CLUSTER,
        base: if base == 0 {
            ConfigPosition::default()
        } else {
            at(base)
        },
        to: at(to),
        items,
    }
}
