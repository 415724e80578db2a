//! The number of replicas across restores of the masters, and beside stops.

use catena_master::state::{Change, MasterState, ReplicasState, WallMs};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::level::Level;

use crate::control::world::World;

const AWAY: NodeId = NodeId::new(3);

/// Restores the masters from a snapshot of a time at which node 3 was out of its chain.
fn restored_from_short_snapshot(level: Level) -> World {
    let mut world = World::at_level(&[1, 2, 3], 3, 1, level);
    world.write_rate(100);
    world.kill(AWAY);
    world.run(5_000);
    assert_eq!(world.chains(), [[1, 2]]);
    let snapshot = (**world.state.config().expect("created")).clone();
    let mut state = MasterState::from_config(snapshot);
    state = state.restored(WallMs(5)).expect("it has a chain");
    world.restore(state);
    world.start(AWAY, false);
    world.run(200_000);
    world
}

#[test]
fn a_snapshot_of_short_chains_has_the_number_of_replicas() {
    let world = restored_from_short_snapshot(Level::NEWEST);
    assert_eq!(world.chains(), [[1, 2, 3]], "{}", world.transcript);
    assert!(world.alarms().is_empty(), "{}", world.transcript);
}

#[test]
fn an_old_snapshot_costs_no_replica_and_raises_an_alarm_until_the_number_is_set() {
    let mut world = restored_from_short_snapshot(Level::RELEASE_0_6);
    let level = Level::NEWEST;
    world.propose(Change::RaiseLevel {
        level,
        is_replicas_unknown: true,
    });
    world.run(200_000);
    assert_eq!(world.state.replicas_state(), ReplicasState::Unknown);
    assert!(world.alarms().contains("replicas"), "{}", world.transcript);
    assert!(world.has_replica(AWAY), "{}", world.transcript);
    world.propose(Change::SetReplicas { replicas: 3 });
    world.run(20_000);
    assert_eq!(world.chains(), [[1, 2, 3]]);
    assert!(world.alarms().is_empty(), "{}", world.transcript);
}

#[test]
fn a_node_that_a_lower_number_does_not_need_is_no_longer_awaited() {
    let mut world = World::at_level(&[1, 2, 3], 3, 1, Level::NEWEST);
    let lost = |world: &World| {
        let config = world.state.config().expect("created");
        config.lost_members_of(ShardId::new(1)).to_vec()
    };
    world.kill(AWAY);
    world.run(5_000);
    assert_eq!(lost(&world), [AWAY]);
    world.propose(Change::SetReplicas { replicas: 2 });
    assert_eq!(lost(&world), []);
}
