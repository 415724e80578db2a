//! The driver as the [`Host`] of its replicas, which need each other during a split.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::level::Level;

use super::Driver;
use crate::replica::{Handover, Host, Input, Recovered, Replica, Startup};
use crate::runtime::base::clock;
use crate::space::disk::runtime::shared::SpaceLevel;
use crate::space::quota::{Limit, QuotaInput};

impl Host for Driver {
    fn query<T>(&self, query: impl Fn(ShardId, &Replica) -> Option<T>) -> Vec<T> {
        let shards = self.shards.values();
        let found = shards.filter_map(|shard| query(shard.id, &shard.replica.read()));
        found.collect()
    }

    fn query_one<T>(&self, shard: ShardId, query: impl FnOnce(&Replica) -> T) -> Option<T> {
        self.shards
            .get(&shard)
            .map(|hosted| query(&hosted.replica.read()))
    }

    fn start_replica(&mut self, shard: ShardId, found: (Recovered, Startup)) -> Vec<Handover> {
        self.start(shard, found)
    }

    fn configure_replica(&mut self, shard: ShardId) {
        let config = self.ctx.topology.config();
        let space = self.ctx.space.plan();
        self.pass_floor(shard, &config);
        for input in [
            Input::Room(self.memory_per_replica()),
            Input::Quota(QuotaInput::Limits(Limit::all_of(&config))),
            Input::ReserveRoom(self.reserve_room_bytes),
            Input::ReadOnly(space.level == SpaceLevel::Full),
            Input::LogFull(space.log_full),
        ] {
            self.step(shard, input);
        }
    }

    fn step_replica(&mut self, shard: ShardId, input: Input) {
        self.step(shard, input);
    }

    fn listed_chain(&self, key: &[u8]) -> Option<ChainConfig> {
        let topology = &self.ctx.topology;
        let shard = topology.listed_shard(key)?;
        topology.config().chains.get(&shard).cloned()
    }

    fn level(&self) -> Level {
        self.ctx.topology.config().level
    }

    fn admits_peer_config(&self, from: NodeId, replica: &Replica) -> bool {
        let fence = *self.ctx.restore_fence.lock();
        fence.admits_peer_config(clock::now(), from, replica.newest_config())
    }
}
