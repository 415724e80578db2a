//! The cluster's protocol level rises once every process supports it, and never falls.

use catena_master::control::raise_level_without_nodes;
use catena_master::state::{Change, Command, Controller, MasterState, WallMs};
use catena_proto::config::Settings;
use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::level::Level;

use crate::control::world::World;

const OLD: Level = Level::RELEASE_0_1;
const NEW: Level = Level::RELEASE_0_2;

#[test]
fn the_level_rises_once_every_process_supports_it() {
    let last = NodeId::new(3);
    let mut world = World::new(&[1, 2, 3], 3, 1);
    world.restart_with_level(last, OLD);
    world.run(8_000);
    assert_eq!(world.raised(NEW), None, "node 3 cannot read it");
    world.restart_with_level(last, NEW);
    world.run(200);
    assert_eq!(
        world.raised(NEW),
        None,
        "its release is unknown until it reports"
    );
    world.run(8_000);
    assert_eq!(world.raised(OLD), None, "a master cannot read it");
    assert_eq!(world.raised(NEW), Some(NEW));

    let switch = |paused| Change::SwitchController {
        name: "rollout".to_owned(),
        paused,
    };
    world.propose(switch(true));
    assert_eq!(world.raised(NEW), None, "an operator may want to roll back");
    world.propose(switch(false));
    world.propose(Change::RaiseLevel {
        level: NEW,
        is_replicas_unknown: false,
    });
    assert_eq!(world.raised(NEW), None, "the level is already raised");
    world.propose(Change::RaiseLevel {
        level: OLD,
        is_replicas_unknown: false,
    });
    let config = world.state.config().expect("created");
    assert_eq!(config.level, NEW, "it never falls");
}

#[test]
fn a_node_of_an_older_release_holds_the_level() {
    for older in (Level::RELEASE_0_2.get()..Level::NEWEST.get()).map(Level::new) {
        let last = NodeId::new(3);
        let mut world = World::new(&[1, 2, 3], 3, 1);
        world.restart_with_level(last, older);
        world.run(8_000);
        assert_eq!(world.raised(Level::NEWEST), Some(older));
        world.propose(Change::RaiseLevel {
            level: older,
            is_replicas_unknown: false,
        });
        assert_eq!(world.raised(Level::NEWEST), None);
        world.restart_with_level(last, Level::NEWEST);
        world.run(8_000);
        assert_eq!(world.raised(Level::NEWEST), Some(Level::NEWEST));
    }
}

#[test]
fn the_first_user_of_a_cluster_without_nodes_does_not_lock_out_nodes_of_0_3() {
    let command = |change| Command {
        at: WallMs(0),
        by: Controller::System,
        cause: "a test".into(),
        change,
    };
    let mut state = MasterState::new();
    state.apply(&command(Change::CreateCluster {
        cluster: ClusterId::new(7),
        split_keys: Vec::new(),
        replicas: 3,
        nodes: 0,
        settings: Settings::default(),
    }));
    let raise = |state: &MasterState, masters| raise_level_without_nodes(state, masters, WallMs(0));
    assert_eq!(raise(&state, Level::RELEASE_0_2), None);
    state.apply(&raise(&state, Level::NEWEST).expect("the level rises"));
    assert_eq!(state.config().expect("created").level, Level::RELEASE_0_3);
    assert_eq!(raise(&state, Level::NEWEST), None);
}
