//! A simulated node as the [`Host`] of its replicas.
//!
//! Every node has a replica of each original shard. Like a real node, it starts one of a shard that
//! was split off only when it needs one.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Incarnation, NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::message::Body;

use super::world::{SETTINGS, Space, World};
use crate::replica::ReplicaSettings;
use crate::replica::{
    Handover, Host, Identity, Input, Outputs, Recovered, Refusal, Replica, Reply, Startup,
};

/// The timestamp of the records that a start logs. Other records of the simulation have none.
const START_WALL_MS: u64 = 77;

/// One node of a world.
pub(in crate::sim) struct NodeHost<'a>(pub(in crate::sim) &'a mut World, pub(in crate::sim) u64);

impl Host for NodeHost<'_> {
    fn query<T>(&self, query: impl Fn(ShardId, &Replica) -> Option<T>) -> Vec<T> {
        let replicas = self.0.replicas(self.1).into_iter();
        replicas
            .filter_map(|(shard, replica)| query(shard, replica))
            .collect()
    }

    fn query_one<T>(&self, shard: ShardId, query: impl FnOnce(&Replica) -> T) -> Option<T> {
        self.0.replica_in(shard, self.1).map(query)
    }

    fn start_replica(&mut self, shard: ShardId, mut found: (Recovered, Startup)) -> Vec<Handover> {
        found.1.wall_ms = Some(START_WALL_MS);
        let n = self.1;
        self.0.within(shard, |world| {
            let (mutant, now) = (world.mutant, world.clock(n));
            let settings = ReplicaSettings {
                mode: world.oracle.mode,
                ..SETTINGS
            };
            let node = world.node(n);
            found.1.staged = node.disk.staged.load();
            let id = Identity {
                node: NodeId::new(n),
                disk: node.disk_id,
                incarnation: Incarnation::new(node.incarnation),
                shard,
            };
            let mut out = Outputs::default();
            let mut replica = Replica::start(id, settings, found, mutant, now, &mut out);
            replica.limit_sessions(world.session_limits);
            world.node(n).replica = Some(replica);
            let handovers = std::mem::take(&mut out.handovers);
            world.handle_outputs(n, out);
            handovers
        })
    }

    fn configure_replica(&mut self, shard: ShardId) {
        self.0.pass_floor(shard, self.1);
        let node = self.0.node(self.1);
        let (space, is_log_full) = (node.space, node.device.reported_full);
        self.step_replica(shard, Input::ReserveRoom(space.reserve_room_bytes()));
        self.step_replica(shard, Input::ReadOnly(space != Space::Free));
        self.step_replica(shard, Input::LogFull(is_log_full));
    }

    fn step_replica(&mut self, shard: ShardId, input: Input) {
        self.0.step_in(shard, self.1, input);
    }

    fn listed_chain(&self, key: &[u8]) -> Option<ChainConfig> {
        // A node that gets a cluster config starts every chain that names it. Only after a recovery
        // or a merge does it need a chain that does not.
        let world = &self.0;
        if world.has_lost_writes {
            world.chain_of(world.shard_of(key)).cloned()
        } else {
            world.listings.get(&self.1)?.chain_at(key).cloned()
        }
    }

    fn level(&self) -> Level {
        Level::NEWEST
    }

    fn admits_peer_config(&self, from: NodeId, replica: &Replica) -> bool {
        let (fence, now) = (self.0.testimonies.get(&self.1), self.0.clock(self.1));
        fence.is_none_or(|fence| fence.admits_peer_config(now, from, replica.newest_config()))
    }
}

impl World {
    /// Handles an input for the selected shard, of which running node `n` has no replica.
    pub(in crate::sim) fn step_without_replica(&mut self, n: u64, input: Input) {
        let shard = self.shard();
        let chain = match &input {
            Input::Config(chain) => Some(chain).filter(|c| c.position(NodeId::new(n)).is_some()),
            Input::Learn(true) => self.chain.as_ref(),
            Input::Message { from, message } if let Body::Refuse(chain) = &message.body => {
                return NodeHost(self, n).start_announced(*from, chain);
            }
            Input::Submissions(requests) => {
                let refuse = |to| Reply::refused(to, Refusal::NotInCharge { shard });
                let mut out = Outputs::default();
                out.replies.extend(
                    requests
                        .iter()
                        .map(|submission| refuse(submission.request.reply_to)),
                );
                return self.handle_outputs(n, out);
            }
            _ => None,
        };
        if let Some(chain) = chain.cloned() {
            let mut host = NodeHost(self, n);
            host.start_empty(&chain);
            host.configure_replica(shard);
            host.step_replica(shard, input);
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::KeyRange;
    use catena_proto::ids::Epoch;

    use super::*;
    use crate::sim::execute;

    /// A node applies a cluster config chain by chain, so the left replica can start before the
    /// right one has become an orphan.
    #[test]
    fn a_recovery_of_a_merged_shard_does_not_build_on_the_rows_of_its_right_half() {
        let mut world = World::default();
        let script = "shards m; nodes 1; chain 1; s2 chain 1; nodes 2; s2 config 1,2 to 1; \
                      s2 offer 2; at 1 put x 1; run 1000";
        for line in script.split("; ") {
            execute(&mut world, line).expect("a valid command");
        }
        let (left, right) = (ShardId::new(1), ShardId::new(2));
        // A real node has no replica of a shard that has never named it.
        world.within(left, |world| world.node(2).replica = None);
        let held = world.replica_in(right, 2).and_then(Replica::newest_config);
        let mut merged = held.expect("a config").clone();
        (merged.shard, merged.range) = (left, KeyRange::all());
        (merged.epoch, merged.recovered) = (Epoch::new(20), Epoch::new(20));
        merged.members.remove(0);
        merged.members[0].joined_epoch = merged.epoch;
        let mut host = NodeHost(&mut world, 2);
        host.start_empty(&merged);
        host.step_replica(left, Input::Config(merged));
        assert_eq!(
            host.query_one(left, Replica::has_consistent_state),
            Some(false)
        );
    }

    /// A restore to a given time needs that timestamp, to tell on which side of the merge it lies.
    #[test]
    fn a_merge_record_that_a_start_logs_is_timestamped() {
        let mut world = World::default();
        // The crash comes between the merged config and the sync of the merge record.
        let script = "shards m; nodes 1; chain 1; s2 chain 1; run 100; s2 merge; s2 persist 1; \
                      persist 1; crash 1; restart 1; persist 1";
        for line in script.split("; ") {
            execute(&mut world, line).expect("a valid command");
        }
        let disk = world.disk_in(ShardId::new(1), 1).expect("a disk");
        let record = disk.expected_log.groups().last().expect("a record");
        assert!(record.merge().is_some());
        let timestamps = Vec::from_iter(record.views().map(|view| view.wall_ms()));
        assert_eq!(timestamps, [Some(START_WALL_MS)]);
    }
}
