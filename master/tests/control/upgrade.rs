//! The cluster's protocol level rises once every process supports it, and never falls.

use catena_master::state::Change;
use catena_proto::ids::NodeId;
use catena_proto::level::Level;

use crate::world::World;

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
    world.propose(Change::RaiseLevel { level: NEW });
    assert_eq!(world.raised(NEW), None, "the level is already raised");
    world.propose(Change::RaiseLevel { level: OLD });
    let config = world.state.config().expect("created");
    assert_eq!(config.level, NEW, "it never falls");
}

#[test]
fn a_node_of_the_previous_release_holds_the_level() {
    let last = NodeId::new(3);
    let mut world = World::new(&[1, 2, 3], 3, 1);
    world.restart_with_level(last, Level::RELEASE_0_2);
    world.run(8_000);
    let level = world.raised(Level::NEWEST).expect("level 2 is possible");
    assert_eq!(level, Level::RELEASE_0_2);
    world.propose(Change::RaiseLevel { level });
    assert_eq!(world.raised(Level::NEWEST), None);
    world.restart_with_level(last, Level::NEWEST);
    world.run(8_000);
    assert_eq!(world.raised(Level::NEWEST), Some(Level::NEWEST));
}
