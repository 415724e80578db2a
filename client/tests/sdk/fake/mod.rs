//! An in-process fake cluster that serves the gRPC API on loopback, with scripted faults.
//!
//! All nodes share one state, so nothing is replicated. Each node has its own runtime, and stopping
//! it is as abrupt as killing a process.

#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    reason = "each test uses only some helpers"
)]
#![allow(clippy::disallowed_methods, reason = "a fake of the runtime")]

mod service;
mod world;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use catena_client::{Client, Options};
use catena_proto::config::*;
use catena_proto::ids::*;
use catena_testkit::{ports, wait_until};

pub use world::{Fault, World};

/// A running fake cluster.
pub struct Cluster {
    pub world: Arc<Mutex<World>>,
    nodes: Vec<Option<tokio::runtime::Runtime>>,
}

impl Cluster {
    /// Starts nodes `1..=nodes`, with the key space split at `split_keys`. Every chain has all
    /// nodes, with node 1 as head.
    pub fn start(nodes: usize, split_keys: &[&'static str]) -> Self {
        let listeners: Vec<_> = (0..nodes)
            .map(|_| std::net::TcpListener::bind(ports::free()).expect("loopback"))
            .collect();
        let infos: Vec<NodeInfo> = listeners
            .iter()
            .enumerate()
            .map(|(at, listener)| NodeInfo {
                node: NodeId::new(at as u64 + 1),
                disk: DiskId::new(at as u128 + 1),
                addr: listener.local_addr().expect("bound").to_string(),
                http: String::new(),
                zone: String::new(),
            })
            .collect();
        let mut starts = vec![""];
        starts.extend(split_keys);
        let chains = starts.iter().enumerate().map(|(at, start)| ChainConfig {
            shard: ShardId::new(at as u64 + 1),
            epoch: Epoch::new(1),
            range: KeyRange {
                start: Bytes::from_static(start.as_bytes()),
                end: starts.get(at + 1).map(|s| Bytes::from_static(s.as_bytes())),
            },
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            version_target: Default::default(),
            members: infos
                .iter()
                .map(|info| Member {
                    node: info.node,
                    disk: info.disk,
                    joined_epoch: Epoch::new(1),
                })
                .collect(),
        });
        let world = Arc::new(Mutex::new(World::new(chains.collect(), infos)));
        let nodes = listeners
            .into_iter()
            .enumerate()
            .map(|(at, listener)| Some(serve(&world, at as u64 + 1, listener)))
            .collect();
        Self { world, nodes }
    }

    pub fn world(&self) -> std::sync::MutexGuard<'_, World> {
        self.world.lock().expect("the lock is not poisoned")
    }

    pub fn addr(&self, node: u64) -> String {
        self.world().addr(node)
    }

    pub fn endpoints(&self) -> Vec<String> {
        (1..=self.nodes.len())
            .map(|n| self.addr(n as u64))
            .collect()
    }

    pub async fn client(&self, options: Options) -> Client {
        Client::connect(self.endpoints(), options)
            .await
            .expect("the cluster is running")
    }

    /// Kills a node: its connections break and its port refuses new ones.
    pub fn kill(&mut self, node: u64) {
        if let Some(runtime) = self.nodes[node as usize - 1].take() {
            runtime.shutdown_background();
        }
    }

    /// Restarts a node on its old address.
    pub fn restart(&mut self, node: u64) {
        let addr = self.addr(node);
        let mut listener = None;
        wait_until("the port is closed", || {
            listener = std::net::TcpListener::bind(&addr).ok();
            listener.is_some()
        });
        let listener = listener.expect("a listener");
        self.nodes[node as usize - 1] = Some(serve(&self.world, node, listener));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 1..=self.nodes.len() {
            self.kill(node as u64);
        }
    }
}

fn serve(
    world: &Arc<Mutex<World>>,
    node: u64,
    listener: std::net::TcpListener,
) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("fake-node")
        .enable_all()
        .build()
        .expect("a runtime");
    listener.set_nonblocking(true).expect("a socket");
    runtime.spawn(service::serve(
        Arc::clone(world),
        NodeId::new(node),
        listener,
    ));
    runtime
}
