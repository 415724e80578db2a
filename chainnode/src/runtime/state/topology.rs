//! The node's replicas and its newest cluster config. The lookups over both are in `routes`.
//!
//! Only the driver adds replicas and only the config store replaces the config.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_proto::call::StaleBound;
use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, KeyRange, NodeInfo};
use catena_proto::errors::Refusal;
use catena_proto::ids::{Epoch, NodeId, Seq, ShardId};
use catena_proto::load::ShardLoad;
use catena_proto::time::Mono;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::meter::{Meter, Scope};
use super::mode::NodeMode;
use super::recency::Recency;
use super::routes::{PeerRoutes, Start, StartIndex};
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
    /// The line in which watches wait for `moved`.
    pub(crate) watch_line: tokio::sync::Mutex<()>,
    /// Applied writes that the expiry index's garbage collector has not counted yet.
    pub(crate) index_garbage: AtomicU64,
    /// The number of applied engine batches with rows of Redis databases.
    pub(crate) redis_changes: AtomicU64,
    /// Unix time in milliseconds at which this process first saw the replica fenced, if it is.
    pub(crate) fenced_since_ms: AtomicU64,
    /// The position up to which every open prepare has outlasted the wait of a stale read.
    pub(crate) locks_stuck_to: AtomicU64,
    /// True if a client has read since the last lease round.
    has_been_read: AtomicBool,
    pub(crate) meter: Meter,
    /// The recovery epoch of the replica's newest config, which requests read without its lock.
    recovered: AtomicU64,
    /// The time at which the replica was created; `None` if it was recovered from disk.
    pub(super) created: Option<Mono>,
    /// The last time at which a merge has paused the replica or let it continue.
    pub(crate) pause_changed: Mutex<Option<Mono>>,
    /// The last time at which the replica has left an epoch.
    pub(crate) epoch_changed: Mutex<Option<Mono>>,
}

impl Shard {
    pub(crate) fn new(id: ShardId, replica: Replica) -> Self {
        let moved = watch::Sender::new(replica.commit());
        Self {
            id,
            created: replica.newest_config().is_none().then(clock::now),
            pause_changed: Mutex::default(),
            epoch_changed: Mutex::default(),
            recovered: AtomicU64::default(),
            replica: RwLock::new(replica),
            moved,
            watch_line: tokio::sync::Mutex::default(),
            index_garbage: AtomicU64::new(0),
            redis_changes: AtomicU64::new(0),
            fenced_since_ms: AtomicU64::new(clock::wall_ms()),
            locks_stuck_to: AtomicU64::new(0),
            has_been_read: AtomicBool::new(false),
            meter: Meter::default(),
        }
    }

    /// Returns the epoch of the chain's latest recovery (M3); zero if there was none.
    pub(crate) fn recovered(&self) -> Epoch {
        Epoch::new(self.recovered.load(Ordering::Acquire))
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
    pub(super) peer_routes: RwLock<PeerRoutes>,
    /// The index of `config`, which the first lookup in a new config builds.
    pub(super) start_index: RwLock<Option<Arc<StartIndex>>>,
    /// The latest result of [`Self::effective_position`].
    effective: Mutex<ConfigPosition>,
    /// The highest recovery epoch of any local replica.
    recovered_max: AtomicU64,
    pub(crate) recency: Recency,
    pub(crate) mode: NodeMode,
    /// True if a prefix is full or may soon be. Until then, a plain put takes no lock to find out.
    pub(crate) has_low_quota: AtomicBool,
}

impl Topology {
    pub(crate) fn new(config: ClusterConfig, source: &'static str) -> Self {
        let mode = NodeMode::default();
        mode.configure(config.standby);
        Self {
            mode,
            shards: RwLock::default(),
            config: RwLock::new(Arc::new(config)),
            config_source: Mutex::new(source),
            peer_routes: RwLock::default(),
            start_index: RwLock::default(),
            effective: Mutex::default(),
            recovered_max: AtomicU64::default(),
            recency: Recency::default(),
            has_low_quota: AtomicBool::default(),
        }
    }

    pub(crate) fn config(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.config.read())
    }

    pub(crate) fn shard(&self, shard: ShardId) -> Option<Arc<Shard>> {
        self.shards.read().get(&shard).cloned()
    }

    /// Publishes the recovery epoch of the newest config of `shard`'s replica.
    pub(crate) fn record_recovery(&self, shard: &Shard, recovered: Epoch) {
        shard.recovered.store(recovered.get(), Ordering::Release);
        self.recovered_max
            .fetch_max(recovered.get(), Ordering::Release);
    }

    /// Returns true if the local replica of `shard` was recovered after a route of this epoch.
    #[inline]
    pub(crate) fn is_recovered_since(&self, shard: ShardId, route: Epoch) -> bool {
        // Most nodes have seen no recovery, and take no lock.
        route.get() < self.recovered_max.load(Ordering::Acquire)
            && self
                .shards
                .read()
                .get(&shard)
                .is_some_and(|shard| route < shard.recovered())
    }

    pub(crate) fn nodes_of(&self, chain: &ChainConfig) -> Vec<NodeInfo> {
        let config = self.config();
        chain
            .members
            .iter()
            .filter_map(|m| config.nodes.get(&m.node).cloned())
            .collect()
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

/// Returns those of the sorted `starts` that lie in `range`, after its first key.
fn inside<'a>(starts: &'a [Start], range: &KeyRange) -> &'a [Start] {
    let rest = &starts[starts.partition_point(|(start, _)| *start <= range.start)..];
    &rest[..rest.partition_point(|(start, _)| range.contains(start))]
}

/// Retired shards as *aliases*, for the custom clients of a pipe.
///
/// Such a client may keep the route of a merged shard. The shard that holds its keys now executes
/// the requests, and its responses name the retired shard.
impl Topology {
    /// Returns true if a merge has ended `shard`, which some config supersedes. The alternative is
    /// a lost split (P9), whose history no shard continues.
    pub(crate) fn was_merged(&self, shard: ShardId) -> bool {
        let config = self.config();
        config.retired.contains_key(&shard)
            || config.merges.contains_key(&shard)
            || self.shard(shard).is_some_and(|local| {
                let replica = local.replica.read();
                replica.ownership().is_taken_over() || replica.seal().is_some()
            })
    }

    /// Returns true if an ended shard begins inside `chain`.
    fn has_aliases(&self, chain: &ChainConfig) -> bool {
        let index = self.start_index();
        let has_ended = |(_, shard): &Start| {
            self.own_chain(*shard)
                .is_some_and(|own| chain.supersedes(&own))
        };
        !inside(&index.retired, &chain.range).is_empty()
            || inside(&index.starts, &chain.range).iter().any(has_ended)
    }

    /// Makes the route of a refusal that of the shard `named`, if its chain has taken that over.
    pub(crate) fn rename_route(&self, refusal: &mut Refusal, named: ShardId) {
        let Some(chain) = refusal.chain.as_deref_mut() else {
            return;
        };
        let is_held = |shard: &ShardId| {
            self.chain(*shard)
                .is_some_and(|holder| holder.shard == chain.shard)
        };
        let alias = Some(named).filter(is_held);
        let alias = alias.and_then(|shard| Some((self.first_key(shard)?, shard)));
        if let Some((start, shard)) = alias.filter(|(start, _)| chain.range.contains(start)) {
            (chain.shard, chain.range.start) = (shard, start);
        }
    }

    /// Raises the position that a stale read of `shard` waits for, if that has aliases.
    ///
    /// Its client keeps one position for each alias, although a batch or a response may concern
    /// several. The local log has all that it can have seen.
    pub(crate) fn cover_aliases(&self, shard: ShardId, bound: &mut StaleBound) {
        let local = self.shard(shard).filter(|_| bound.lag_ms_max.is_none());
        let has_aliases = || {
            self.own_chain(shard)
                .is_some_and(|own| self.has_aliases(&own))
        };
        if let Some(local) = local.filter(|_| has_aliases()) {
            let replica = local.replica.read();
            // A read without any bound must not wait for a blocked chain.
            if bound.seen > Seq::ZERO || replica.read_view().admit(clock::now()).is_ok() {
                bound.seen = bound.seen.max(replica.last());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::errors::Reason;

    use super::*;
    use crate::runtime::state::routes::tests::{after_merges, chain, topology};

    #[test]
    fn a_route_takes_the_name_of_a_retired_shard_that_its_chain_holds() {
        let chains = [chain(1, 30, "", "t"), chain(7, 30, "t", "")];
        let topology = after_merges(&chains, &[(2, "m"), (3, "f"), (4, "m"), (5, "t")]);
        assert!(topology.has_aliases(&chains[0]) && !topology.has_aliases(&chains[1]));

        let route = |holder: usize, named| {
            let refusal = Refusal::new(Reason::WrongChain, "");
            let mut refusal = refusal.route(chains[holder].clone(), Vec::new());
            topology.rename_route(&mut refusal, ShardId::new(named));
            *refusal.chain.expect("the route stays")
        };
        assert_eq!(route(0, 1), chains[0]);
        assert_eq!(route(0, 3), chain(3, 30, "f", "t"));
        assert_eq!(route(0, 2), chain(2, 30, "m", "t"));
        assert_eq!(route(1, 5), chain(5, 30, "t", ""));
        assert_eq!(route(1, 4), chains[1]);
    }

    #[test]
    fn a_listed_shard_is_an_alias_once_a_peer_has_shown_its_merge() {
        let (topology, merged) = (topology(), chain(1, 9, "", ""));
        topology.learn(&merged);
        assert!(topology.has_aliases(&merged));
    }
}
