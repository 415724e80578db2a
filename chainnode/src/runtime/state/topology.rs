//! The node's replicas and its newest cluster config, with the routing lookups over both.
//!
//! Only the driver adds replicas and only the config store replaces the config.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, KeyRange, NodeInfo};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::load::ShardLoad;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::meter::{Meter, Scope};
use crate::replica::Replica;
use crate::runtime::base::clock;

/// A replica with its lock, and the per-shard state that the runtime keeps for it.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) id: ShardId,
    pub(crate) replica: RwLock<Replica>,
    /// Signaled when the commit point or the epoch changes or the log is truncated, to wake waiting
    /// reads and watches.
    pub(crate) moved: watch::Sender<Seq>,
    /// Applied writes that the expiry index's garbage collector has not counted yet.
    pub(crate) index_garbage: AtomicU64,
    /// Unix time in milliseconds at which this process first saw the replica fenced, if it is.
    pub(crate) fenced_since_ms: AtomicU64,
    /// True if a client has read since the last lease round.
    has_been_read: AtomicBool,
    pub(crate) meter: Meter,
}

impl Shard {
    pub(crate) fn new(id: ShardId, replica: Replica) -> Self {
        let moved = watch::Sender::new(replica.commit());
        Self {
            id,
            replica: RwLock::new(replica),
            moved,
            index_garbage: AtomicU64::new(0),
            fenced_since_ms: AtomicU64::new(clock::wall_ms()),
            has_been_read: AtomicBool::new(false),
            meter: Meter::default(),
        }
    }

    /// Records a client's read. The self-probe does not count.
    pub(crate) fn mark_read(&self) {
        // The flag is usually set already. Skipping the store avoids contention on its cache line.
        if !self.has_been_read.load(Ordering::Relaxed) {
            self.has_been_read.store(true, Ordering::Relaxed);
        }
    }

    /// Returns true if a client has read since the last call.
    pub(crate) fn take_read_mark(&self) -> bool {
        self.has_been_read.swap(false, Ordering::Relaxed)
    }

    /// Returns the size and rates of the shard's locked replica, without samples.
    pub(crate) fn load(&self, replica: &Replica) -> Option<ShardLoad> {
        let load = self.meter.load(scope_of(replica)?)?;
        Some(ShardLoad {
            shard: self.id,
            ..load
        })
    }
}

/// Returns the scope in which a replica is measured; `None` unless it is a synced member.
pub(crate) fn scope_of(replica: &Replica) -> Option<Scope<'_>> {
    Some(Scope {
        range: &replica.synced_chain()?.range,
        is_head: replica.is_head(),
    })
}

/// The replica table and the cluster config of a node.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) shards: RwLock<BTreeMap<ShardId, Arc<Shard>>>,
    /// The newest cluster config, used for routes and addresses. A replica's epoch comes from the
    /// replica's own chain config, not from here.
    pub(crate) config: RwLock<Arc<ClusterConfig>>,
    /// The origin of the newest config: `none`, `disk`, `snapshot`, `push` or `peer`.
    pub(crate) config_source: Mutex<&'static str>,
    /// The latest result of [`Self::effective_position`].
    effective: Mutex<ConfigPosition>,
}

impl Topology {
    pub(crate) fn new(config: ClusterConfig, source: &'static str) -> Self {
        Self {
            shards: RwLock::default(),
            config: RwLock::new(Arc::new(config)),
            config_source: Mutex::new(source),
            effective: Mutex::default(),
        }
    }

    pub(crate) fn config(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.config.read())
    }

    pub(crate) fn shard(&self, shard: ShardId) -> Option<Arc<Shard>> {
        self.shards.read().get(&shard).cloned()
    }

    /// Returns the newest known config of the chain that holds `key`.
    pub(crate) fn chain_of(&self, key: &[u8]) -> Option<ChainConfig> {
        let chain = self.config().chain_of(key).cloned()?;
        Some(self.newest_chain(chain))
    }

    /// Returns `chain`, or the local replica's config of it if that is newer.
    pub(crate) fn newest_chain(&self, chain: ChainConfig) -> ChainConfig {
        let local = self
            .shard(chain.shard)
            .and_then(|s| s.replica.read().chain().cloned());
        local
            .filter(|local| local.epoch > chain.epoch)
            .unwrap_or(chain)
    }

    /// Returns the newest known configs of the chains that cover a range, in key order.
    ///
    /// Fails if the known chains leave a gap, as on a new or emptied node: keys that the node knows
    /// nothing about must not be reported as absent.
    pub(crate) fn chains_covering(&self, range: &KeyRange) -> Result<Vec<ChainConfig>, Refusal> {
        let config = self.config();
        let chains = config.chains.values();
        let mut chains: Vec<ChainConfig> = chains
            .filter(|chain| chain.range.overlap(range).is_some())
            .map(|chain| self.newest_chain(chain.clone()))
            .collect();
        chains.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        if covers(&chains, range) {
            return Ok(chains);
        }
        let why = "this node does not know the chains for the whole range yet; try another node";
        Err(Refusal::new(Reason::NotReady, why))
    }

    pub(crate) fn nodes_of(&self, chain: &ChainConfig) -> Vec<NodeInfo> {
        let config = self.config();
        chain
            .members
            .iter()
            .filter_map(|m| config.nodes.get(&m.node).cloned())
            .collect()
    }

    /// Attaches the newest config of a shard's chain to a refusal.
    pub(crate) fn with_route(&self, shard: ShardId, refusal: Refusal) -> Refusal {
        let known = self.config().chains.get(&shard).cloned();
        match known {
            Some(chain) => {
                let chain = self.newest_chain(chain);
                let nodes = self.nodes_of(&chain);
                refusal.route(chain, nodes)
            }
            None => refusal,
        }
    }

    /// Returns the newest config position whose chains are all in force on this node's replicas.
    ///
    /// This is a lower bound: a config that was superseded before it was fully in force is never
    /// returned.
    pub(crate) fn effective_position(&self, me: NodeId) -> ConfigPosition {
        let config = self.config();
        let local = self.shards.read();
        let in_force = config.chains.values().all(|chain| {
            let replica = local.get(&chain.shard);
            if replica.is_none() && chain.position(me).is_none() {
                return true;
            }
            let epoch = replica.and_then(|s| s.replica.read().chain().map(|c| c.epoch));
            epoch.is_some_and(|epoch| epoch >= chain.epoch)
        });
        drop(local);
        let mut effective = self.effective.lock();
        if in_force && config.position > *effective {
            *effective = config.position;
        }
        *effective
    }
}

/// Returns true if `chains`, sorted by range, cover every key of `range`.
fn covers(chains: &[ChainConfig], range: &KeyRange) -> bool {
    let mut next = Some(&range.start);
    for chain in chains {
        match next {
            Some(key) if chain.range.start > *key => return false,
            Some(_) => next = chain.range.end.as_ref(),
            None => return true,
        }
    }
    match (next, &range.end) {
        (None, _) => true,
        (Some(next), Some(end)) => next >= end,
        (Some(_), None) => false,
    }
}
