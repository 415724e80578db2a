//! The changes of a cluster's mode.

use catena_master::state::{Applied, Change, Controller};
use catena_proto::standby::{ClusterMode, StandbyConfig};

use crate::state::access::run;
use crate::state::script::Script;

#[test]
fn a_mode_needs_level_7_and_replaces_only_the_one_that_its_sender_has_seen() {
    let mut script = Script::new();
    run(&mut script, "create 1; register 1; level 6");
    let set = |script: &mut Script, mode, seen| {
        let change = Change::SetStandby(StandbyConfig { mode, ..seen });
        script.checker.run(Controller::Operator, "a test", change)
    };
    let unset = StandbyConfig::default();
    assert!(matches!(
        set(&mut script, ClusterMode::Standby, unset),
        Applied::Refused(_)
    ));
    run(&mut script, "level 7");
    assert!(matches!(
        set(&mut script, ClusterMode::Standby, unset),
        Applied::Changed(_)
    ));
    assert!(matches!(
        set(&mut script, ClusterMode::Standby, unset),
        Applied::Kept
    ));
    assert!(matches!(
        set(&mut script, ClusterMode::ReadOnly, unset),
        Applied::Refused(_)
    ));
    let held = run(&mut script, "register 2")
        .config()
        .expect("a config")
        .standby;
    assert!(matches!(
        set(&mut script, ClusterMode::Open, held),
        Applied::Changed(_)
    ));
    script.checker.assert_every_version_catches_up();
}

#[test]
fn only_the_newest_follower_changes_anything_and_only_until_the_promotion() {
    let mut script = Script::new();
    run(&mut script, "create 1; register 1; level 7");
    let mut held = StandbyConfig::default();
    for (mode, newest, accepted) in [
        (ClusterMode::Standby, 1, [true, false]),
        (ClusterMode::Standby, 2, [false, true]),
        (ClusterMode::Open, 2, [false, false]),
    ] {
        let change = Change::SetStandby(StandbyConfig {
            mode,
            follower: newest,
            ..held
        });
        script.checker.run(Controller::Operator, "a test", change);
        let is_accepted = |follower| {
            let (name, paused) = ("scaling".to_owned(), follower == 1);
            let change = Box::new(Change::SwitchController { name, paused });
            let change = Change::OfFollower { follower, change };
            let applied = script.checker.run(Controller::Operator, "a test", change);
            !matches!(applied, Applied::Refused(_))
        };
        assert_eq!([1, 2].map(is_accepted), accepted);
        held = run(&mut script, "register 1")
            .config()
            .expect("a config")
            .standby;
    }
}
