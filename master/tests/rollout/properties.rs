//! Properties of rollouts under random faults: bad settings never spread, good ones survive noise,
//! and versions only rise.

use catena_master::state::rollout::RolloutPlan;
use catena_proto::ids::NodeId;
use proptest::prelude::*;

use crate::rollout::world::{Regression, World};

/// A random fault: its kind, and a number that selects the node and duration.
type Draw = (u8, u64);

fn inject(world: &mut World, (kind, n): Draw) {
    let id = NodeId::new(1 + n % 5);
    match kind {
        0 => world.kill(id),
        1 | 2 => world.start(id),
        3 => world.node(id).noise_ms = n % 400,
        4 => world.node(id).quiet ^= true,
        5 => world.new_leader(),
        6 => world.cut(true),
        7 | 8 => world.cut(false),
        _ => {}
    }
    world.run(1_000 * (1 + n % 12));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Faults and noise may hold up or end a rollout, but settings that break every node never get
    /// past the first.
    #[test]
    fn bad_settings_never_pass_the_first_wave(
        draws in prop::collection::vec((0..16_u8, any::<u64>()), 0..30),
        regression in prop::sample::select(vec![Regression::Slow(2_000), Regression::Fail(60), Regression::Crash(5)]),
    ) {
        let mut world = World::new(&[1, 2, 3, 4, 5], 3);
        world.regression = regression;
        world.begin(RolloutPlan::default());
        let good = world.state.config().expect("created").settings.clone();
        let mut newest = good.version;
        for draw in draws {
            inject(&mut world, draw);
            let config = world.state.config().expect("created");
            prop_assert!(config.settings.same_values(&good), "{}", world.transcript);
            prop_assert!(config.settings.version >= newest);
            newest = config.settings.version;
            let having = config.candidate.as_ref().map_or(0, |c| c.nodes.len());
            prop_assert!(having <= 1, "{having} nodes have it\n{}", world.transcript);
        }
    }

    /// Good settings finish on a busy machine where each node is occasionally slow for seconds.
    #[test]
    fn noise_does_not_roll_back_good_settings(noise in prop::collection::vec((0..5_u64, 0..6_000_u64), 20)) {
        let mut world = World::new(&[1, 2, 3, 4, 5], 3);
        world.begin(RolloutPlan {
            soak: std::time::Duration::from_secs(12),
            last_soak: std::time::Duration::from_secs(12),
            ..RolloutPlan::default()
        });
        for (n, millis) in noise {
            world.node(NodeId::new(1 + n)).noise_ms = millis;
            world.run(2_000);
            world.node(NodeId::new(1 + n)).noise_ms = 1;
            world.run(7_000);
        }
        world.run(120_000);
        prop_assert!(world.state.rollout().is_none());
        let ended = world.state.rollout_ended().expect("it ended");
        prop_assert_eq!(ended.how.as_str(), "done", "{}", world.transcript);
    }
}
