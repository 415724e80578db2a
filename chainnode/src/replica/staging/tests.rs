//! A source that loses its disk, and a receiver that crashes, at each step of a staged transfer.

use catena_proto::ids::ShardId;

use super::{Install, Staging, StagingResult};
use crate::replica::Outputs;
use crate::sim::{World, execute};

const ROWS: &str = "min-copies 2; run 100; at 1 put a 1; at 1 put b 1; at 1 put x 1; at 1 put y 1; \
                    at 1 put z 1; run 100; crash 2";
/// Each lets node 2 take at most one step.
const STEPS: [&str; 6] = [
    "tick 100",
    "deliver 2->1 all",
    "deliver 1->2 all",
    "apply 2 lazy",
    "persist 2",
    "apply 2 first 0",
];

fn play(world: &mut World, script: &str) {
    for line in script.split("; ") {
        execute(world, line).expect("a valid command");
    }
}

fn take_steps(world: &mut World, count: usize) {
    for step in STEPS.iter().cycle().take(count) {
        play(world, step);
    }
}

/// Returns a chain of node 1, whose learner 2 has missed a merge.
fn missed_merge() -> World {
    let mut world = World::default();
    let script = format!(
        "shards m; nodes 1,2; chain 1,2; s2 chain 1,2; {ROWS}; s2 merge; s2 config 1; run 2500; \
         s2 merged; restart 2; offer 2; stabilize; learn 2"
    );
    play(&mut world, &script);
    world
}

/// Returns two chains of node 1. Node 2 has missed their split, and is a learner of the child.
fn missed_split() -> World {
    let mut world = World::default();
    let script = format!(
        "nodes 1,2; chain 1,2; {ROWS}; split m; config 1; s2 config 1; run 2500; restart 2; \
         offer 2; s2 offer 2; stabilize; s2 learn 2"
    );
    play(&mut world, &script);
    world
}

fn keys(world: &World) -> String {
    let keys = world.nodes[&2].disk.state.rows.keys();
    keys.map(|key| char::from(key[0])).collect()
}

/// Loses the source after each number of steps, and crashes node 2 at each step of its recovery.
fn check_each_step(start: fn() -> World, shard: u64) {
    let id = ShardId::new(shard);
    let has_file =
        |world: &mut World| world.within(id, |world| world.nodes[&2].disk.has_staged_copy());
    let mut recovered_copies = 0;
    for steps in 0..100 {
        // The strides have no common factor with the number of steps, so all pairs of kinds occur.
        for later_steps in (steps % 7..42).step_by(7) {
            let mut world = start();
            take_steps(&mut world, steps);
            let replica = world.replicas(2)[&id];
            let is_staged = replica.staged_copy().is_some();
            let is_complete = replica.has_complete_state();
            if is_complete && !has_file(&mut world) {
                return assert!(recovered_copies > 50, "{recovered_copies}");
            }
            // Without a copy, the masters would undo the merge, and need the old rows for that.
            if shard == 1 && !is_staged && !is_complete {
                assert_eq!(keys(&world), "abxyz", "{steps} steps");
                break;
            }
            recovered_copies += usize::from(is_staged);
            play(&mut world, &format!("destroy 1; s{shard} recover 2 lossy"));
            take_steps(&mut world, later_steps);
            play(
                &mut world,
                &format!("crash 2; restart 2; s{shard} offer 2; run 2500"),
            );
            let case = format!(
                "{steps} and {later_steps} steps: {}",
                world.take_transcript()
            );
            let status = world.replicas(2)[&id].status(world.now);
            assert!(status.in_sync && !has_file(&mut world), "{case}");
            assert_eq!(keys(&world), "abxyz", "{case}");
            assert_eq!(world.oracle.violation(), None, "{case}");
        }
    }
    panic!("the transfer does not end");
}

#[test]
#[ignore = "slow"]
fn a_node_that_has_missed_a_merge_has_all_rows_at_each_step() {
    check_each_step(missed_merge, 1);
}

#[test]
#[ignore = "slow"]
fn a_node_that_has_missed_a_split_has_all_rows_at_each_step() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    check_each_step(missed_split, 2);
}

#[test]
fn without_room_the_old_rows_stay_until_there_is_room_or_the_floor_is_lowered() {
    for remedy in ["room 2; run 60000", "min-copies 1; run 1000"] {
        let mut world = missed_merge();
        let status = |world: &World| {
            let replica = world.nodes[&2].replica.as_ref().expect("the node runs");
            (replica.has_complete_state(), replica.status(world.now).why)
        };
        play(&mut world, "full 2; run 2000");
        let (is_complete, why) = status(&world);
        assert!(!is_complete && why.contains("free disk space"), "{why}");
        assert_eq!(keys(&world), "abxyz");
        play(&mut world, remedy);
        assert_eq!(status(&world), (true, "following as a learner".to_owned()));
    }
}

#[test]
fn without_room_a_replica_that_lacks_acknowledged_writes_is_wiped() {
    let mut world = World::default();
    let script = format!(
        "nodes 1,2,3; chain 1,2,3; {ROWS}; config 1,3; run 2500; at 1 put c 1; at 1 del a; run 100; \
         crash 3; config 1; run 2500; trim 1 7; restart 2; offer 2; full 2; learn 2; run 2000"
    );
    play(&mut world, &script);
    assert_eq!(keys(&world), "bcxyz");
}

/// Takes steps until the staging of node 2 satisfies `is_reached`.
fn step_until(world: &mut World, is_reached: impl Fn(&Staging) -> bool) {
    for step in STEPS.iter().cycle().take(200) {
        if is_reached(&world.replicas(2)[&ShardId::new(1)].staging) {
            return;
        }
        play(world, step);
    }
    panic!("{}", world.take_transcript());
}

#[test]
fn a_read_that_lacks_descriptors_keeps_the_copy() {
    let mut world = missed_merge();
    step_until(&mut world, |staging| staging.install == Install::Reading(0));
    let (now, mut out) = (world.now, Outputs::default());
    let node = world.nodes.get_mut(&2).expect("a node");
    let replica = node.replica.as_mut().expect("it runs");
    replica.on_staging(now, StagingResult::ReadInterrupted, &mut out);
    assert!(replica.staging.has_complete() && replica.staging.is_idle());
    assert!(out.apply.is_empty() && out.events.is_empty());
}

#[test]
fn a_complete_copy_is_installed_in_a_later_epoch_without_a_second_transfer() {
    let mut world = missed_merge();
    step_until(&mut world, Staging::has_complete);
    assert!(
        world
            .take_transcript()
            .contains("2 starts a state transfer")
    );
    play(
        &mut world,
        "crash 2; config 1; run 2500; restart 2; offer 2; learn 2; run 2500",
    );
    let transcript = world.take_transcript();
    assert!(
        !transcript.contains("2 starts a state transfer"),
        "{transcript}"
    );
    assert!(world.replicas(2)[&ShardId::new(1)].has_complete_state());
}
