//! One fault after each step of a merge. Every script ends with the checks of a random run.

use catena_jepsen::sim::Trace;

/// The right shard has a TTL, a session and records that no engine has applied.
const SETUP: &str = "nodes 1,2; chain 1,2; at 1 open; at 1 batch put a 1 + put x 1; split m; \
                     run 100; at 1 batch live y 1 60000; at 1 incr n 1 @1/0/1; s2 merge";
/// One round of steps. The write is refused until the merge is complete.
const ROUND: &str = "persist 1; deliver 1->2 all; persist 2; deliver 2->1 all; apply 1 lazy; \
                     apply 2 lazy; at 1 incr x 1";
/// The rounds until the merged shard has committed a write.
const ROUNDS: usize = 9;

const FAULTS: [&str; 12] = [
    "crash 1; restart 1",
    "crash 2; restart 2",
    "crash 1,2; restart 1,2",
    "crash 1 keep 1; crash 2 keep 1; restart 1,2",
    "apply 1 first 1; apply 2 first 1; crash 1,2 keep; restart 1,2",
    "apply 1; apply 2; crash 1,2; restart 1,2",
    "crash 1; restart 1 damaged",
    "crash 2; restart 2 damaged",
    "crash 2; empty 2; restart 2",
    "crash 1 keep; s2 config 2; run 1200",
    "pause 2; s2 config 1; run 1200",
    "s2 config 1,2 to 2",
];

/// Checks one in `stride` of the pairs of a step and a fault.
fn assert_survives_faults(stride: usize) {
    let steps = Vec::from_iter(
        [ROUND; ROUNDS]
            .into_iter()
            .flat_map(|round| round.split("; ")),
    );
    let cases = (0..=steps.len()).flat_map(|done| FAULTS.map(|fault| (done, fault)));
    for (done, fault) in cases.step_by(stride) {
        let commands = [
            &[SETUP],
            &steps[..done],
            &[fault, "at 1 incr n 1 @1/0/1; end"],
        ]
        .concat();
        let script = format!("> {}", commands.join("; ").replace("; ", "\n> "));
        let trace = Trace::from_script(&script);
        assert_eq!(trace.first_violation(None), None, "\n{script}");
    }
}

#[test]
fn the_steps_reach_a_write_in_the_merged_shard() {
    let script = format!("{SETUP}; {}", [ROUND; ROUNDS].join("; "));
    let trace = Trace::from_script(&format!("> {}", script.replace("; ", "\n> ")));
    let transcript = trace.transcript(None);
    let (_, merged) = transcript
        .split_once("2 takes over shard 2")
        .expect(&transcript);
    assert!(merged.contains("Incremented"), "{transcript}");
}

#[test]
fn a_merge_survives_a_fault_after_some_steps() {
    assert_survives_faults(25);
}

#[test]
#[ignore = "slow"]
fn a_merge_survives_a_fault_after_each_step() {
    assert_survives_faults(if catena_testkit::require::is_long_run() {
        1
    } else {
        5
    });
}
