//! Checks that each mutant's directed schedule violates its rule with the mutant, and no rule
//! without it.

use catena_jepsen::sim::{AnyMutant, SCHEDULES, Schedule, Trace};

#[test]
fn every_mutant_has_a_schedule() {
    let scheduled: Vec<AnyMutant> = SCHEDULES.iter().map(|s| s.mutant).collect();
    assert_eq!(scheduled, AnyMutant::all());
}

/// Returns the first rule that the schedule violates with `mutant`.
fn violation(schedule: &Schedule, mutant: Option<AnyMutant>) -> Option<&'static str> {
    Trace::from_script(schedule.script).first_violation(mutant)
}

#[test]
fn every_schedule_fails_with_its_mutant_and_passes_without() {
    let mut wrong = Vec::new();
    for schedule in SCHEDULES {
        let name = schedule.mutant;
        if let Some(rule) = violation(schedule, None) {
            wrong.push(format!("{name}: violates {rule} without the mutant"));
        }
        match violation(schedule, Some(name)) {
            Some(rule) if rule.starts_with(schedule.breaks) => {}
            rule => wrong.push(format!(
                "{name}: violates {rule:?} instead of the expected rule"
            )),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Only the second shard gets a write, so only its oracle can detect the mutant.
#[test]
fn a_violation_in_the_second_shard_is_detected() {
    let script =
        "> shards k\n> nodes 1,2\n> chain 1,2\n> s2 chain 2,1\n> at 2 put z x\n> stabilize\n";
    let mutant: AnyMutant = "ack-before-sync".parse().expect("a mutant");
    let rule = Trace::from_script(script).first_violation(Some(mutant));
    assert!(rule.is_some_and(|rule| rule.starts_with("acknowledged means durable")));
    assert_eq!(Trace::from_script(script).first_violation(None), None);
}
