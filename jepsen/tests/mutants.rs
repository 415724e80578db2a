//! Every planted bug is caught by its directed schedule, and the schedule is clean without the bug.
#![allow(missing_docs, reason = "a test")]

use catena_jepsen::sim::{AnyMutant, SCHEDULES, Schedule, Trace};

#[test]
fn every_planted_bug_has_a_schedule() {
    let scheduled: Vec<AnyMutant> = SCHEDULES.iter().map(|s| s.mutant).collect();
    assert_eq!(scheduled, AnyMutant::all());
}

/// The rule that the schedule breaks with this bug.
fn broken(schedule: &Schedule, mutant: Option<AnyMutant>) -> Option<&'static str> {
    Trace::from_script(schedule.script).first_violation(mutant)
}

#[test]
fn every_schedule_breaks_its_rule_with_the_bug_and_nothing_without() {
    let mut wrong = Vec::new();
    for schedule in SCHEDULES {
        let name = schedule.mutant;
        if let Some(rule) = broken(schedule, None) {
            wrong.push(format!("{name}: clean code breaks {rule}"));
        }
        match broken(schedule, Some(name)) {
            Some(rule) if rule.starts_with(schedule.breaks) => {}
            rule => wrong.push(format!("{name}: it breaks {rule:?}")),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The first shard keeps its rules here; what breaks is in the second one.
#[test]
fn what_breaks_in_another_shard_is_seen() {
    let script =
        "> shards k\n> nodes 1,2\n> chain 1,2\n> s2 chain 2,1\n> at 2 put z x\n> stabilize\n";
    let bug: AnyMutant = "ack-before-sync".parse().expect("a bug");
    let rule = Trace::from_script(script).first_violation(Some(bug));
    assert!(rule.is_some_and(|rule| rule.starts_with("acknowledged means durable")));
    assert_eq!(Trace::from_script(script).first_violation(None), None);
}
