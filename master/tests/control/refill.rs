//! Properties of the way back to a complete chain: who joins when, the floor, and the alarms.

use std::collections::BTreeSet;

use catena_master::control::limits;
use catena_master::state::{
    Applied, ChainStep, Change, Command, Controller, Evidence, Removal, WallMs,
};
use catena_proto::ids::{Incarnation, NodeId, ShardId};
use catena_proto::level::Level;
use proptest::prelude::*;

use crate::control::properties::{Fault, fault, heal, inject};
use crate::control::world::{STEP_MS, World};

fn world(nodes: u64, shards: usize, min_copies: usize) -> World {
    let mut world = World::at_level(&Vec::from_iter(1..=nodes), 3, shards, Level::NEWEST);
    let shard = None;
    world.propose(Change::SetMinCopies { shard, min_copies });
    world.run(3_000);
    world
}

fn is_complete(world: &World) -> bool {
    world.state.shards().all(|(_, r)| r.in_sync().len() >= 3)
}

/// Runs until every chain has three members in sync. Returns the time that took, in milliseconds.
fn run_until_complete(world: &mut World, ms_max: u64) -> u64 {
    let began = world.now;
    while !is_complete(world) {
        assert!(
            world.now - began < ms_max,
            "{}{}",
            world.transcript,
            world.status()
        );
        world.run(STEP_MS);
    }
    world.now - began
}

/// Crashes node 3 for a second, and returns the time from its restart until the chain is complete.
fn crash_and_return(world: &mut World, meanwhile: impl FnOnce(&mut World)) -> u64 {
    world.kill(NodeId::new(3));
    world.run(1_000);
    world.start(NodeId::new(3), false);
    let restarted = world.now;
    meanwhile(world);
    run_until_complete(world, 60_000);
    world.now - restarted
}

/// Returns a world in which the penalty of node 3 is longer than the time that it must be sound.
fn with_crashing_node() -> World {
    let mut world = world(3, 1, 2);
    for _ in 0..8 {
        crash_and_return(&mut world, |_| {});
    }
    world
}

#[test]
fn a_node_that_crashes_after_every_return_costs_little_time_and_still_returns() {
    let mut world = with_crashing_node();
    for _ in 0..8 {
        let waited = crash_and_return(&mut world, |_| {});
        assert!((45_000..50_000).contains(&waited), "{}", world.transcript);
    }
}

/// The disk looks sound while the node is in no chain.
#[test]
fn a_disk_that_is_slow_only_under_load_holds_up_its_chain_for_a_small_share_of_the_time() {
    let (mut world, node) = (world(3, 1, 2), NodeId::new(3));
    world.write_rate(100);
    let (mut slow_ms, warm_up_ms, measured_ms) = (0, 200_000, 500_000);
    for elapsed in (0..warm_up_ms + measured_ms).step_by(STEP_MS as usize) {
        let is_member = world.chains()[0].contains(&3);
        world.slow_log(node, if is_member { 300 } else { 1 });
        slow_ms += STEP_MS * u64::from(is_member && elapsed >= warm_up_ms);
        world.run(STEP_MS);
    }
    let is_small = (1..measured_ms * 7 / 100).contains(&slow_ms);
    assert!(is_small, "{slow_ms} ms\n{}", world.transcript);
}

#[test]
fn returning_members_do_not_wait_for_the_full_copies_of_other_chains() {
    let mut world = world(3, 40, 2);
    world.add(4, "");
    world.copying(NodeId::new(4), true, false);
    world.kill(NodeId::new(3));
    world.run(15_000);
    let learners = |world: &World| world.state.config().expect("created").learners.len();
    assert_eq!(learners(&world), limits::transfers_max(4));
    world.start(NodeId::new(3), false);
    run_until_complete(&mut world, 4_000);
    assert_eq!(learners(&world), 0);
}

/// Node 9 is empty, and so the best place for every shard. Small shards all go there.
#[test]
fn the_large_shards_of_a_lost_node_are_refilled_from_many_nodes_to_many_at_once() {
    for (shard_mib, targets_wanted) in [(1024, 7..=8), (4, 1..=1)] {
        let nodes = Vec::from_iter((1..=8).map(|node| (node, "")));
        let mut world = World::spread(&nodes, 8, 3, 32, Level::NEWEST);
        world.traffic.shard_bytes = shard_mib << 20;
        world.run(10_000);
        world.add(9, "");
        for node in 1..=9 {
            world.copying(NodeId::new(node), true, false);
        }
        world.kill(NodeId::new(3));
        world.run(15_000);
        let config = world.state.config().expect("created");
        let (mut sources, mut targets) = (BTreeSet::new(), BTreeSet::new());
        for chain in config
            .chains
            .values()
            .filter(|chain| chain.members.len() < 3)
        {
            let learner = config.learners_of(chain.shard).first();
            targets.insert(learner.expect("no refill waits").node);
            sources.extend(chain.tail().map(|tail| tail.node));
        }
        assert!(
            sources.len() >= 3 && targets_wanted.contains(&targets.len()),
            "from {sources:?} to {targets:?}: {:?}",
            world.chains()
        );
    }
}

/// The full copies never end, so 16 of the 40 short chains keep the budget.
#[test]
fn the_chains_with_the_fewest_copies_do_not_wait_for_the_others() {
    for min_copies in [1, 2] {
        let mut world = world(3, 40, min_copies);
        for spare in [4, 5] {
            world.add(spare, "");
            world.copying(NodeId::new(spare), true, false);
        }
        world.kill(NodeId::new(3));
        world.run(15_000);
        let followed = |world: &World, shard: &u64| {
            let config = world.state.config().expect("created");
            !config.learners_of(ShardId::new(*shard)).is_empty()
        };
        let waiting = Vec::from_iter((1..=40).filter(|shard| !followed(&world, shard)));
        assert_eq!(waiting.len(), 24);
        world.kill(NodeId::new(1));
        world.run(5_000);
        // Only a chain below its floor is free of all budgets.
        let begun = waiting.iter().filter(|s| followed(&world, s)).count();
        assert_eq!(
            begun,
            if min_copies == 2 { 24 } else { 0 },
            "{}",
            world.transcript
        );
    }
    let mut world = world(3, 40, 1);
    world.add(4, "");
    world.copying(NodeId::new(4), true, false);
    world.kill(NodeId::new(3));
    world.run(15_000);
    let last = ShardId::new(40);
    world.remove(last, NodeId::new(1));
    world.run(300);
    let config = world.state.config().expect("created");
    assert_eq!(config.learners_of(last).len(), 1, "{}", world.transcript);
}

#[test]
fn many_short_chains_raise_few_alarms_which_end_with_the_refill() {
    let mut world = world(3, 200, 3);
    let before = world.state.events().last().expect("events").no;
    world.kill(NodeId::new(3));
    world.run(7_000);
    let alarms = world.alarms();
    assert!(
        alarms.len() == 9 && alarms.contains("floor of other shards"),
        "{alarms:?}"
    );
    world.start(NodeId::new(3), false);
    run_until_complete(&mut world, 5_000);
    assert!(world.alarms().is_empty(), "{:?}", world.alarms());
    let events = world.state.events().filter(|event| event.no > before);
    assert_eq!(events.filter(|event| event.action == "alarm").count(), 9);
}

/// The leader may have decided on the removal before the floor was raised.
#[test]
fn the_state_machine_refuses_a_voluntary_removal_below_the_floor() {
    let (world, shard) = (world(3, 1, 3), ShardId::new(1));
    let epoch = world.state.config().expect("created").chains[&shard].epoch;
    let remove = |by| {
        let evidence = Evidence::Lives {
            fellow: NodeId::new(1),
            epoch,
            incarnation: Incarnation::new(101),
        };
        let node = NodeId::new(3);
        world.state.clone().apply(&Command {
            at: WallMs(0),
            by,
            cause: "a test".into(),
            change: Change::ReconfigureChain {
                shard,
                expected_epoch: epoch,
                step: ChainStep::Remove(vec![Removal { node, evidence }]),
            },
        })
    };
    for by in [Controller::Operator, Controller::System] {
        let is_refused =
            matches!(remove(by), Applied::Refused(why) if why.to_string().contains("its floor"));
        assert!(is_refused);
    }
    assert!(matches!(
        remove(Controller::Membership),
        Applied::Changed(_)
    ));
}

#[test]
fn a_member_that_stops_just_as_it_gets_in_sync_is_removed_with_valid_evidence() {
    let mut world = world(4, 2, 1);
    let faults = [
        Fault::Port(1, true),
        Fault::Cut(2, 3),
        Fault::Run(800),
        Fault::Run(2400),
        Fault::Leave(3),
    ];
    faults.iter().for_each(|fault| inject(&mut world, fault));
    // The world fails if the state machine refuses a proposal.
    world.run(100);
    assert!(
        world.transcript.contains("confirm-in-sync shard 1 node 3"),
        "{}",
        world.transcript
    );
    let chain = &world.state.config().expect("created").chains[&ShardId::new(1)];
    assert_eq!(chain.position(NodeId::new(3)), None, "{}", world.transcript);
}

/// Checks the chains that have a running in-sync member, a minute after the last fault.
fn assert_refilling_or_alarmed(world: &World) {
    let (config, alarms) = (world.state.config().expect("created"), world.alarms());
    let story = || format!("{}{}", world.transcript, world.status());
    for (shard, chain) in &config.chains {
        let record = world.state.shard(*shard).expect("a record");
        if chain.members.len() >= 3 || !record.in_sync().iter().any(|n| world.is_usable(*n)) {
            continue;
        }
        let is_raised = |topic| alarms.contains(format!("{topic} of shard {shard}").as_str());
        let has_learner = !config.learners_of(*shard).is_empty();
        if config.floors.is_below(chain) {
            assert!(is_raised("floor"), "{}", story());
            let is_free = |node: &NodeId| {
                world.is_usable(*node)
                    && chain.position(*node).is_none()
                    && !world.state.must_leave(*shard, *node)
            };
            let waits = !has_learner && world.ids().iter().any(is_free);
            assert!(!waits || world.state.is_paused("membership"), "{}", story());
        } else if chain.members.len() == 1 {
            assert!(is_raised("copies"), "{}", story());
        } else {
            // The chain may have lost its member only recently, as a consequence of the faults.
            let subject = format!("shard {shard} ");
            let last = world
                .state
                .events()
                .rfind(|e| e.action == "remove-member" && e.subject.starts_with(&subject));
            let is_recent = last.is_some_and(|event| world.wall().0.abs_diff(event.at.0) < 35_000);
            assert!(
                has_learner || is_recent || is_raised("length"),
                "{}",
                story()
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: catena_testkit::require::sample(72), ..ProptestConfig::default() })]

    /// The rules check the floor at every step.
    #[test]
    fn short_chains_refill_or_raise_an_alarm_and_no_voluntary_step_breaks_the_floor(
        min_copies in 1..=3_usize,
        faults in prop::collection::vec(fault(4), 1..30),
    ) {
        let mut world = world(4, 2, min_copies);
        faults.iter().for_each(|fault| inject(&mut world, fault));
        world.run(60_000);
        assert_refilling_or_alarmed(&world);
        heal(&mut world);
        world.run(5_000);
        // M3: a chain may have lost every in-sync member.
        if world.state.shards().all(|(_, record)| !record.in_sync().is_empty()) {
            run_until_complete(&mut world, 60_000);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: catena_testkit::require::sample(18), ..ProptestConfig::default() })]

    #[test]
    fn a_repaired_node_returns_within_a_minute_despite_new_leaders_and_clock_jumps(
        upsets in prop::collection::vec((1..12_u64, prop::option::of(-20_000..20_000_i64)), 1..4),
    ) {
        let mut world = with_crashing_node();
        let waited = crash_and_return(&mut world, |world| {
            for (seconds, jump) in &upsets {
                world.run(seconds * 1_000);
                match jump {
                    Some(seconds) => world.shift_wall(seconds * 1_000),
                    None => world.new_leader(),
                }
            }
        });
        let has_jump = upsets.iter().any(|(_, jump)| jump.is_some());
        assert!(waited <= 60_000 && (has_jump || waited >= 45_000), "{}", world.transcript);
    }
}
