//! Samples of the enumerations that test the floor, and scripts that need the masters.

use catena_jepsen::sim::{Fault, Faults, Setup, Trace};

use super::assert_passes;

/// The number of seeds of `--faults lost-disk`.
const LOST_DISK_SEEDS: u64 = 2_838;
/// The number of seeds of `--faults rolling`.
const ROLLING_SEEDS: u64 = 1_728;

fn only(kind: Fault) -> Setup {
    Setup {
        faults: Faults::only([kind]),
        ..Setup::new(0)
    }
}

fn script(commands: &str) -> Trace {
    Trace::from_script(&format!("> {}", commands.replace("; ", "\n> ")))
}

/// Two of three members pause, and the third, which the spare cannot reach, loses its disk.
fn lose_the_last_member(min_copies: usize) -> Trace {
    script(&format!(
        "nodes 1,2,3,4; masters 3 3; run 3500; op rest; op min-copies {min_copies}; at 1 put a 1; \
         run 200; pause 2; pause 3; partition 1-4; at 1 put a 2; run 6000; destroy 1; end"
    ))
}

#[test]
fn one_lost_disk_loses_an_acknowledged_write_only_without_a_floor() {
    let rule = lose_the_last_member(1).first_violation(None);
    assert_eq!(rule, Some("a lost disk loses no acknowledged write"));
    let transcript = lose_the_last_member(2).transcript(None);
    assert!(transcript.contains("Recover"), "{transcript}");
    assert!(transcript.ends_with("every rule held\n"), "{transcript}");
}

#[test]
fn the_floor_of_a_shard_that_is_being_merged_holds_for_the_merged_one() {
    let merge = script(
        "nodes 1,2,3; masters 3 3; run 3500; op rest; op min-copies 2; op split m; run 2000; \
         delay 1 300; s2 op merge; run 100; s2 op min-copies 3 here; run 5000; crash 3; run 3000; \
         at 1 put x 1",
    );
    let transcript = merge.transcript(None);
    let refusal = "shard 1 has too few copies to accept writes: 2 of the 3";
    assert!(transcript.contains(refusal), "{transcript}");
}

#[test]
fn shards_with_different_floors_do_not_merge() {
    let merge = script(
        "nodes 1,2,3; masters 3 3; run 3500; op rest; op split m; run 2000; \
         s2 op min-copies 3 here; run 100; s2 op merge; run 3000",
    );
    let transcript = merge.transcript(None);
    assert!(transcript.contains("another min_copies"), "{transcript}");
    assert!(!transcript.contains("is sealed"), "{transcript}");
}

/// All seeds take hours of CPU time: `catena jepsen sim --faults lost-disk`.
#[test]
#[ignore = "slow"]
fn no_acknowledged_write_is_lost_with_a_disk_after_some_patterns() {
    let stride = if catena_testkit::require::is_long_run() {
        61
    } else {
        251
    };
    let summary = assert_passes((1..LOST_DISK_SEEDS).step_by(stride), &only(Fault::LostDisk));
    let moments = summary.faults[&Fault::LostDisk];
    assert!(moments > 4 * summary.seeds, "{}", summary.to_text());
}

/// The strides are odd, so that both gates and both downtimes have their turns.
#[test]
#[ignore = "slow"]
fn some_rolling_operations_that_obey_a_gate_keep_two_copies() {
    let stride = if catena_testkit::require::is_long_run() {
        73
    } else {
        433
    };
    let summary = assert_passes((0..ROLLING_SEEDS).step_by(stride), &only(Fault::Rolling));
    let lost_disks = summary.faults[&Fault::LostDisk];
    assert!(lost_disks >= 9 * summary.seeds, "{}", summary.to_text());
}

#[test]
#[ignore = "slow"]
fn a_disk_that_is_lost_during_a_merge_leaves_a_complete_copy_and_a_merge_that_ends() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    for seed in [2211, 2665] {
        assert_passes(seed..seed + 1, &only(Fault::LostDisk));
    }
}
