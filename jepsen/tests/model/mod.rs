//! Tests of the protocol model: its properties hold in every scenario, every mutation is detected,
//! and its traces replay cleanly on the production replica.

use std::collections::BTreeSet;

use catena_chainnode::sim;
use catena_jepsen::model::{
    Bounds, Limits, Mutation, Rules, Scenario, check, floor, format_steps, merge, recovery,
    scenario, script, split, stamp, standby, transaction, turn,
};
use catena_proto::rng::Rng;
use stateright::Model;

/// The state limit of these tests. Larger scenarios are searched partially.
const STATES_MAX: usize = 1_000_000;

const LIMITS: Limits = Limits {
    states_max: Some(STATES_MAX),
    depth_max: None,
    threads: 1,
};

#[test]
#[ignore = "slow"]
fn the_rules_hold_in_every_scenario() {
    for scenario in Scenario::ALL {
        // These four exceed the limit; `docs/internals/model-checking.md` has their full sizes.
        let long = ["three", "spare", "deletion", "adoption-rollback"].contains(&scenario.name);
        let is_brief = long && !catena_testkit::require::is_long_run();
        let states_max = Some(if is_brief {
            STATES_MAX / 10
        } else {
            STATES_MAX
        });
        let report = check(
            scenario.bounds,
            None,
            Limits {
                states_max,
                ..LIMITS
            },
        );
        assert!(report.broken.is_none(), "{}: {report}", scenario.name);
        assert!(
            report.complete || long,
            "{}: {} states",
            scenario.name,
            report.states
        );
    }
}

#[test]
fn the_tiny_bounds_are_searched_completely() {
    let report = check(Bounds::TINY, None, Limits::default());
    assert!(report.broken.is_none(), "{report}");
    assert!(report.complete && report.states > 20_000, "{report}");
}

#[test]
#[ignore = "slow"]
fn every_mutation_is_caught_in_its_scenario() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    for mutation in Mutation::ALL {
        let report = check(scenario(*mutation), Some(*mutation), Limits::default());
        assert!(
            report.broken.is_some(),
            "{} was not caught in {}: {report}",
            mutation.name(),
            mutation.scenario()
        );
    }
}

#[test]
fn counterexamples_are_deterministic() {
    let once = || check(scenario(Mutation::NoDebt), Some(Mutation::NoDebt), LIMITS);
    let (first, second) = (once(), once());
    assert_eq!(first, second);
    let (property, steps) = first.broken.expect("caught");
    assert_eq!(property, "R2, R3: no stale read");
    assert!(
        format_steps(&steps).starts_with("  1. node 1 "),
        "{}",
        format_steps(&steps)
    );
}

#[test]
fn mutation_and_scenario_names_resolve() {
    for mutation in Mutation::ALL {
        assert_eq!(Mutation::named(mutation.name()), Some(*mutation));
        assert!(
            Scenario::named(mutation.scenario()).is_some(),
            "{mutation:?}"
        );
        assert!(!mutation.rule().is_empty());
    }
    assert_eq!(Mutation::named("no-such"), None);
}

/// Replays seeded random walks through the scenarios on production replicas, under the simulator's
/// oracle.
#[test]
fn traces_of_the_model_are_clean_on_the_production_replica() {
    for seed in 0..600_usize {
        let scenario = Scenario::ALL[seed % Scenario::ALL.len()];
        // A silent disk rollback triggers L2's alarm by design; a golden scenario covers it.
        if scenario.bounds.rollbacks > 0 {
            continue;
        }
        let rules = Rules {
            bounds: scenario.bounds,
            mutation: None,
        };
        let mut state = rules.init_states().pop().expect("a first state");
        let mut steps = Vec::new();
        let mut rng = Rng::new(seed as u64);
        for _ in 0..40 {
            let mut actions = Vec::new();
            rules.actions(&state, &mut actions);
            if actions.is_empty() {
                break;
            }
            let step = actions.swap_remove(rng.index(actions.len()));
            state = rules.next_state(&state, step).expect("an enabled step");
            steps.push(step);
        }
        let text = script(scenario.bounds, &steps);
        let played = sim::play(&text, None).expect("a script");
        assert_eq!(
            played.violation, None,
            "{}, seed {seed}\n{}",
            scenario.name, played.transcript
        );
    }
}

/// `CATENA_TEST_SLOW=1` adds the scenarios that take from seconds to minutes.
#[test]
fn the_rules_of_a_split_hold_in_every_scenario() {
    let runs_all = catena_testkit::require::is_long_run();
    let scenarios = split::Scenario::ALL.iter();
    for scenario in scenarios.filter(|scenario| runs_all || !scenario.is_slow) {
        let report = split::check(scenario.bounds, None, Limits::default());
        assert!(report.complete, "{}: {report}", scenario.name);
    }
}

#[test]
fn every_mutation_of_a_split_is_caught_and_every_property_catches_one() {
    let mut violated = BTreeSet::new();
    for &mutation in split::Mutation::ALL {
        let name = mutation.name();
        assert_eq!(Mutation::named(name), None, "both models have {name}");
        let scenario = split::Scenario::named(mutation.scenario()).expect("a scenario");
        let report = split::check(scenario.bounds, Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{name} was not caught: {report}");
        violated.extend(report.broken.map(|(property, _)| property));
    }
    let rules = split::Rules {
        bounds: split::Scenario::ALL[0].bounds,
        mutation: None,
    };
    assert_eq!(
        violated,
        rules.properties().iter().map(|p| p.name).collect()
    );
}

#[test]
#[ignore = "slow"]
fn the_rules_of_recoveries_after_a_split_hold_in_every_scenario() {
    let runs_all = catena_testkit::require::is_long_run();
    let scenarios = recovery::Scenario::ALL.iter();
    for scenario in scenarios.filter(|scenario| runs_all || !scenario.is_slow) {
        let report = recovery::check(scenario.bounds, None, Limits::default());
        assert!(report.complete, "{}: {report}", scenario.name);
    }
}

#[test]
fn every_mutation_of_a_recovery_is_caught_and_every_property_catches_one() {
    let mut violated = BTreeSet::new();
    for &mutation in recovery::Mutation::ALL {
        let name = mutation.name();
        let scenario = recovery::Scenario::named(mutation.scenario()).expect("a scenario");
        let report = recovery::check(scenario.bounds, Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{name} was not caught: {report}");
        violated.extend(report.broken.map(|(property, _)| property));
    }
    let rules = recovery::Rules {
        bounds: recovery::Scenario::ALL[0].bounds,
        mutation: None,
    };
    let properties = rules.properties();
    assert_eq!(violated, properties.iter().map(|p| p.name).collect());
}

#[test]
#[ignore = "slow"]
fn the_rules_of_transactions_hold_in_every_scenario() {
    let runs_all = catena_testkit::require::is_long_run();
    let scenarios = transaction::Scenario::ALL.iter();
    for scenario in scenarios.filter(|scenario| runs_all || !scenario.is_slow) {
        let report = transaction::check(scenario.bounds, None, Limits::default());
        assert!(report.complete, "{}: {report}", scenario.name);
    }
}

#[test]
#[ignore = "slow"]
fn every_mutation_of_a_transaction_is_caught_and_every_property_catches_one() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut violated = BTreeSet::new();
    for &mutation in transaction::Mutation::ALL {
        let name = mutation.name();
        let scenario = transaction::Scenario::named(mutation.scenario()).expect("a scenario");
        let report = transaction::check(scenario.bounds, Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{name} was not caught: {report}");
        violated.extend(report.broken.map(|(property, _)| property));
    }
    let rules = transaction::Rules {
        bounds: transaction::Scenario::ALL[0].bounds,
        mutation: None,
    };
    let properties = rules.properties();
    assert_eq!(violated, properties.iter().map(|p| p.name).collect());
}

#[test]
#[ignore = "slow"]
fn the_rules_of_merges_hold_in_every_scenario() {
    let runs_all = catena_testkit::require::is_long_run();
    let scenarios = merge::Scenario::ALL.iter();
    for scenario in scenarios.filter(|scenario| runs_all || !scenario.is_slow) {
        let report = merge::check(scenario.bounds, None, Limits::default());
        assert!(report.complete, "{}: {report}", scenario.name);
    }
}

#[test]
#[ignore = "slow"]
fn every_mutation_of_a_merge_is_caught_and_every_property_catches_one() {
    let mut violated = BTreeSet::new();
    for &mutation in merge::Mutation::ALL {
        let name = mutation.name();
        let scenario = merge::Scenario::named(mutation.scenario()).expect("a scenario");
        let report = merge::check(scenario.bounds, Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{name} was not caught: {report}");
        violated.extend(report.broken.map(|(property, _)| property));
    }
    let rules = merge::Rules {
        bounds: merge::Scenario::ALL[0].bounds,
        mutation: None,
    };
    let properties = rules.properties();
    assert_eq!(violated, properties.iter().map(|p| p.name).collect());
}

#[test]
fn the_rules_of_the_floor_hold_in_every_scenario() {
    let runs_all = catena_testkit::require::is_long_run();
    let scenarios = floor::Scenario::ALL.iter();
    for scenario in scenarios.filter(|scenario| runs_all || !scenario.is_slow) {
        let report = floor::check(scenario.bounds, None, Limits::default());
        assert!(report.complete, "{}: {report}", scenario.name);
    }
}

#[test]
fn every_mutation_of_the_floor_is_caught_and_every_property_catches_one() {
    let mut violated = BTreeSet::new();
    for &mutation in floor::Mutation::ALL {
        let name = mutation.name();
        let scenario = floor::Scenario::named(mutation.scenario()).expect("a scenario");
        let report = floor::check(scenario.bounds, Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{name} was not caught: {report}");
        violated.extend(report.broken.map(|(property, _)| property));
    }
    let rules = floor::Rules {
        bounds: floor::Scenario::ALL[0].bounds,
        mutation: None,
    };
    let properties = rules.properties();
    assert_eq!(violated, properties.iter().map(|p| p.name).collect());
}

#[test]
fn a_floor_on_commits_deadlocks_a_split_and_a_merge() {
    let mutation = Some(floor::Mutation::FloorOnCommits);
    for name in ["floor-split", "floor-merge"] {
        let scenario = floor::Scenario::named(name).expect("a scenario");
        let report = floor::check(scenario.bounds, mutation, Limits::default());
        let violated = report.broken.as_ref().map(|(property, _)| *property);
        assert_eq!(violated, Some("progress"), "{name}: {report}");
    }
}

#[test]
fn the_rules_of_turns_hold_in_every_scenario() {
    for scenario in turn::Scenario::ALL {
        let report = turn::check(scenario.bounds, None, Limits::default());
        assert!(report.complete, "{}: {report}", scenario.name);
    }
}

#[test]
fn every_mutation_of_a_turn_is_caught_and_every_property_catches_one() {
    let mut violated = BTreeSet::new();
    for &mutation in turn::Mutation::ALL {
        let name = mutation.name();
        let scenario = turn::Scenario::named(mutation.scenario()).expect("a scenario");
        let report = turn::check(scenario.bounds, Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{name} was not caught: {report}");
        violated.extend(report.broken.map(|(property, _)| property));
    }
    let rules = turn::Rules {
        bounds: turn::Scenario::ALL[0].bounds,
        mutation: None,
    };
    let properties = rules.properties();
    assert_eq!(violated, properties.iter().map(|p| p.name).collect());
}

#[test]
fn the_rule_of_stamps_holds_and_every_mutation_is_caught() {
    let report = stamp::check(None, Limits::default());
    assert!(report.complete && report.broken.is_none(), "{report}");
    for &mutation in stamp::Mutation::ALL {
        let report = stamp::check(Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{}: {report}", mutation.name());
    }
}

#[test]
fn the_rule_of_followers_holds_and_every_mutation_is_caught() {
    let report = standby::check(None, Limits::default());
    assert!(report.complete && report.broken.is_none(), "{report}");
    for &mutation in standby::Mutation::ALL {
        let report = standby::check(Some(mutation), Limits::default());
        assert!(report.broken.is_some(), "{}: {report}", mutation.name());
    }
}
