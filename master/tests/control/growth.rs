//! Scaling and placement in a closed loop with noisy reports: a cluster grows by starting nodes,
//! and then comes to rest.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use catena_master::state::{Change, ScalingChange};
use catena_proto::ids::NodeId;
use catena_proto::rng::Rng;
use catena_testkit::require::is_long_run;
use proptest::prelude::*;

use crate::control::traffic::KEYS;
use crate::control::world::World;

/// The actions with which the controllers split a shard or begin to rebalance.
const STEPS: &[&str] = &["split", "move-member", "order"];

/// Returns three saturated nodes with one shard, with automatic splitting on.
fn saturated(seed: u64, zone: fn(u64) -> &'static str) -> World {
    let mut world = World::zoned(
        &[1, 2, 3].map(|node| (node, zone(node))),
        3,
        1,
        catena_proto::level::Level::OLDEST,
    );
    world.propose(Change::SetScaling(ScalingChange {
        enabled: Some(true),
        ..ScalingChange::default()
    }));
    world.traffic.rng = Rng::new(seed);
    world.traffic.capacity = 2_000.0;
    world.traffic.noise = 0.3;
    world.traffic.bytes = 30 << 20;
    world
}

fn start(world: &mut World, nodes: RangeInclusive<u64>, zone: fn(u64) -> &'static str) {
    for node in nodes {
        world.add(node, zone(node));
        world.run(1_000);
    }
}

/// Runs the world, and asserts that no controller takes a step.
#[track_caller]
fn assert_rests(world: &mut World, seconds: u64, seed: u64) {
    let steps = world.count(STEPS);
    world.run(seconds * 1_000);
    world.print_layout();
    assert_eq!(
        world.count(STEPS),
        steps,
        "seed {seed}\n{}",
        world.transcript
    );
}

/// Runs the world until no controller has taken a step for two minutes. Returns false if that does
/// not happen. Noise may carry a value across a nearby threshold at any time, so the steps die out
/// rather than end at a fixed time.
fn settles(world: &mut World) -> bool {
    let mut quiet_s = 0;
    (0..150).any(|_| {
        let steps = world.count(STEPS);
        world.run(10_000);
        quiet_s = if world.count(STEPS) == steps {
            quiet_s + 10
        } else {
            0
        };
        quiet_s >= 120
    })
}

#[test]
#[ignore = "slow"]
fn throughput_grows_with_six_and_nine_nodes_and_the_cluster_then_rests() {
    // The split key comes from samples, and misses the middle with a standard deviation of 2 %. The
    // larger half limits the throughput, so one seed may be three deviations off, but not the mean.
    let mut with_six = Vec::new();
    // With seed 7, a move evens out the data slightly more than the load.
    // With seed 28, the best move by gain alone leaves one member behind.
    for seed in (0..48).filter(|seed| is_long_run() || [1, 7, 28].contains(seed)) {
        let zone: fn(u64) -> &'static str = match seed % 2 {
            0 => |_| "",
            _ => |node| ["a", "b", "c"][node as usize % 3],
        };
        let mut world = saturated(seed, zone);
        world.traffic.head_cost = [1.2, 1.8, 2.5][seed as usize % 3];
        world.traffic.bytes <<= seed % 4;
        assert_rests(&mut world, 30, seed);
        let of_three = world.throughput();
        for (nodes, factor, shards, moves) in [(4..=6, 1.78, 2, 3), (7..=9, 2.7, 4, 9)] {
            start(&mut world, nodes, zone);
            world.run(60_000);
            let grown = world.throughput() / of_three;
            if shards == 2 {
                with_six.push(grown);
            }
            // A new head follows a minute later if the zones dictated the order of a chain.
            world.run(60_000);
            assert_rests(&mut world, 70, seed);
            let chains = &world.state.config().expect("created").chains;
            let groups = chains.values().map(|chain| {
                let members = chain.members.iter().map(|member| member.node);
                members.collect::<BTreeSet<NodeId>>()
            });
            let groups = groups.collect::<BTreeSet<_>>().len();
            assert!(
                grown >= factor
                    && (chains.len(), world.count(&["move-member"])) == (shards, moves)
                    && groups == factor.round() as usize,
                "seed {seed}: {grown:.2} times the throughput\n{}",
                world.transcript
            );
        }
    }
    let mean = with_six.iter().sum::<f64>() / with_six.len() as f64;
    assert!(mean >= 1.9, "{with_six:?}");
}

#[test]
fn any_number_of_new_nodes_gets_a_share_of_the_load() {
    for nodes in if is_long_run() { 4..=15 } else { 5..=5 } {
        let mut world = saturated(nodes, |_| "");
        world.run(20_000);
        let of_three = world.throughput();
        start(&mut world, 4..=nodes, |_| "");
        assert!(settles(&mut world), "no rest\n{}", world.transcript);
        world.print_layout();
        let efficiency = world.throughput() / (of_three * nodes as f64 / 3.0);
        assert!(
            efficiency > 0.8 && world.count(&["split"]) < nodes as usize,
            "{nodes} nodes: {efficiency:.2} of a proportional throughput\n{}",
            world.transcript
        );
    }
}

/// Returns idle nodes with one shard of `gibibytes`, which is too large above 1 GiB.
fn oversized(nodes: &[u64], gibibytes: u64) -> World {
    let mut world = World::new(nodes, 3, 1);
    world.propose(Change::SetScaling(ScalingChange {
        enabled: Some(true),
        shard_bytes_max: Some(1 << 30),
        ..ScalingChange::default()
    }));
    world.traffic.bytes = gibibytes << 30;
    world
}

#[test]
fn a_shard_that_is_too_large_is_split_before_it_moves() {
    // The budget spreads these splits over three minutes, and moves are due after one.
    let mut world = oversized(&[1, 2, 3, 4, 5, 6], 12);
    assert!(settles(&mut world), "no rest\n{}", world.transcript);
    let mut moved = BTreeSet::new();
    for event in world.state.events() {
        let shard = event.subject.split(' ').nth(1);
        match event.action.as_str() {
            "move-member" => drop(moved.insert(shard)),
            "split" => assert!(!moved.contains(&shard), "{}", world.transcript),
            _ => {}
        }
    }
    assert!(!moved.is_empty());
}

#[test]
fn a_short_chain_is_refilled_before_it_is_split_unless_no_node_can_join() {
    for (nodes, first) in [(&[1, 2, 3, 4][..], "append-member"), (&[1, 2, 3], "split")] {
        let mut world = oversized(nodes, 0);
        world.run(10_000);
        // The chain waits for a member that is only silent, before it takes a spare.
        world.stop(NodeId::new(3), true);
        world.traffic.bytes = 3 << 29;
        world.run(60_000);
        let actions = world.state.events().map(|event| event.action.as_str());
        let steps = Vec::from_iter(actions.filter(|it| ["append-member", "split"].contains(it)));
        assert!(steps.contains(&"split"), "{}", world.transcript);
        assert_eq!(steps[0], first, "{}", world.transcript);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if is_long_run() { 48 } else { 3 }, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn any_steady_workload_comes_to_rest_with_its_zones_and_groups_intact(
        seed in any::<u64>(),
        nodes in 3..=8_u64,
        (first, keys) in (0..KEYS / 2, 1_000..KEYS / 2),
        (hot_percent, read_percent) in (prop_oneof![Just(0), 0..100_u32], 0..100_u32),
        gibibytes in prop_oneof![Just(0), 0..20_u64],
        keeps_groups in any::<bool>(),
    ) {
        let zone = |node| ["a", "b", "c"][node as usize % 3];
        let mut world = saturated(seed, zone);
        world.traffic.requested = first..first + keys;
        world.traffic.hot_share = f64::from(hot_percent) / 100.0;
        world.traffic.read_share = f64::from(read_percent) / 100.0;
        world.traffic.bytes = gibibytes << 30;
        if keeps_groups {
            world.propose(Change::AddKeepTogether { pattern: "user/*/".into() });
        }
        start(&mut world, 4..=nodes, zone);
        prop_assert!(settles(&mut world), "no rest\n{}", world.transcript);
        let config = world.state.config().expect("created");
        prop_assert!(config.chains.len() <= 20, "too many shards\n{}", world.transcript);
        for chain in config.chains.values() {
            let zones: BTreeSet<_> = chain.members.iter().map(|m| zone(m.node.get())).collect();
            prop_assert_eq!(zones.len(), 3, "{}", world.transcript);
            let divided = world.state.keep_together().group_of(&chain.range.start);
            prop_assert_eq!(divided, None);
        }
    }
}

/// Runs the world while the capacity of all nodes wanders between a fifth and twice its usual
/// value, as that of machines whose neighbors take their CPU time.
fn run_unsteadily(world: &mut World, seconds: u64, rng: &mut Rng) {
    let usual = world.traffic.capacity;
    let mut factor = 1.0_f64;
    for _ in 0..seconds {
        factor = (factor * [0.5, 0.8, 1.25, 2.0][rng.index(4)]).clamp(0.2, 2.0);
        world.traffic.capacity = usual * factor;
        world.run(1_000);
    }
    world.traffic.capacity = usual;
}

#[test]
#[ignore = "slow"]
fn a_load_that_swings_causes_no_needless_split() {
    // With these seeds, the load changes much while a shard moves.
    for seed in (0..24).filter(|seed| is_long_run() || [9, 10].contains(seed)) {
        let (mut world, mut rng) = (saturated(seed, |_| ""), Rng::new(!seed));
        world.traffic.capacity = 8_000.0;
        world.traffic.head_cost = 1.35;
        world.traffic.bytes = 12 << 20;
        world.run(20_000);
        let of_three = world.throughput();
        for (nodes, factor, splits_max) in [(4..=6, 1.85, 1), (7..=9, 2.7, 5)] {
            start(&mut world, nodes, |_| "");
            run_unsteadily(&mut world, 135, &mut rng);
            let grown = world.throughput() / of_three;
            // These swings slow the nodes themselves. Right after a split, that cannot be told from
            // a regression, and the split is undone.
            let is_undone = world.count(&["split-regression"]) > 0;
            assert!(
                (grown >= factor || is_undone) && world.count(&["split"]) <= splits_max,
                "seed {seed}: {grown:.2} times the throughput\n{}",
                world.transcript
            );
        }
    }
}
