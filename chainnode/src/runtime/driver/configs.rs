//! Passes a new cluster config to the replicas.

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ClusterConfig};
use catena_proto::ids::ShardId;

use super::Driver;
use crate::quota::{Limit, QuotaInput};
use crate::replica::{Host, Input};
use crate::runtime::peer::liveness;

impl Driver {
    /// Passes each chain config to its replica, which applies its own acceptance rule (C1).
    pub(super) fn on_config(&mut self, config: &ClusterConfig) {
        self.links.route(config);
        let recency = &self.ctx.topology.recency;
        recency.configure(&config.quotas, self.ctx.admission);
        let me = self.ctx.identity.node;
        for chain in config.chains.values() {
            let named = chain.position(me).is_some();
            let learns = config.learners.iter().any(|l| {
                l.shard == chain.shard && l.node == me && l.disk == self.ctx.identity.disk
            });
            if !self.shards.contains_key(&chain.shard) {
                if !named && !learns {
                    continue;
                }
                self.start_empty(chain);
            }
            self.pass_floor(chain.shard, config);
            self.step(chain.shard, Input::Learn(learns));
            self.pass_chain(chain, config);
        }
        self.pass_merge_plans(config);
        if self
            .shards
            .keys()
            .any(|shard| !config.chains.contains_key(shard))
        {
            self.stop_orphans();
        }
        let settings = self.ctx.settings.for_replica();
        self.step_all(|| Input::Settings(settings));
        let room = self.memory_per_replica();
        self.window
            .set_limits(room.pending, self.ctx.admission.writes_bytes());
        self.step_all(|| Input::Room(room));
        self.step_all(|| Input::Level(config.level));
        self.ctx.reads.storage.engine.set_level(config.level);
        self.step_all(|| Input::Quota(QuotaInput::Limits(Limit::all_of(&config.quotas))));
        self.ctx.quotas.configured.notify_one();
        self.on_disk_space();
        self.chains_changed = true;
    }

    /// Recomputes the set of peers from both the cluster config and the replicas' configs, since
    /// either may be newer.
    pub(super) fn update_peers(&self) {
        let config = self.ctx.topology.config();
        let me = self.ctx.identity;
        let mut found = BTreeSet::new();
        let mut add = |chain: &ChainConfig| {
            liveness::add_chain_peers(&mut found, chain, &config.learners, me.node, me.disk);
        };
        config.chains.values().for_each(&mut add);
        for shard in self.shards.values() {
            if let Some(chain) = shard.replica.read().chain() {
                add(chain);
            }
        }
        self.ctx.peers.set_peers(found);
        self.ctx.signals.report_wanted.notify_one();
    }

    /// Passes the floor of `shard` to its replica, unless that has it. The child of a split that
    /// `config` lacks gets its parent's floor instead, with its rows.
    pub(super) fn pass_floor(&mut self, shard: ShardId, config: &ClusterConfig) {
        let held = self.shards.get(&shard).map(|of| of.replica.read().floor());
        if held.is_some_and(|held| held.changed_at < config.floors.changed_at)
            && config.chains.contains_key(&shard)
        {
            self.step(shard, Input::Floor(config.floors.of(shard)));
        }
    }
}
