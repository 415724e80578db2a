//! `catena jepsen model`: runs the model checker, including the scenarios that are too slow for CI.

#![allow(
    clippy::disallowed_methods,
    reason = "reports the duration of each search"
)]

use std::fmt::Display;
use std::process::ExitCode;
use std::time::Instant;

use catena_jepsen::model::{
    Limits, Report, floor, merge, recovery, split, stamp, standby, transaction, turn, {self},
};

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena jepsen model`.
#[derive(Debug, clap::Args)]
pub(crate) struct ModelArgs {
    /// Comma-separated scenarios to check [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = scenario)]
    scenarios: Vec<&'static str>,
    /// Disable this protocol rule, and check the scenario that should detect it; `all` tries each
    /// rule
    #[arg(long, value_name = "NAME", conflicts_with = "scenarios")]
    mutation: Option<String>,
}

/// Returns the names of the scenarios of all models.
fn scenario_names() -> Vec<&'static str> {
    let of_chain = model::Scenario::ALL.iter().map(|s| s.name);
    let of_split = split::Scenario::ALL.iter().map(|s| s.name);
    let of_recovery = recovery::Scenario::ALL.iter().map(|s| s.name);
    let of_transaction = transaction::Scenario::ALL.iter().map(|s| s.name);
    let of_merge = merge::Scenario::ALL.iter().map(|s| s.name);
    let of_floor = floor::Scenario::ALL.iter().map(|s| s.name);
    let of_turn = turn::Scenario::ALL.iter().map(|s| s.name);
    of_chain
        .chain(of_split)
        .chain(of_recovery)
        .chain(of_merge)
        .chain(of_floor)
        .chain(of_transaction)
        .chain(of_turn)
        .chain([stamp::SCENARIO, standby::SCENARIO])
        .collect()
}

/// Returns the name of each mutation of all models, and that of its scenario.
fn mutation_names() -> Vec<(&'static str, &'static str)> {
    let of_chain = model::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_split = split::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_recovery = recovery::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_transaction = transaction::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_merge = merge::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_floor = floor::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_stamp = stamp::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_standby = standby::Mutation::ALL
        .iter()
        .map(|m| (m.name(), m.scenario()));
    let of_turn = turn::Mutation::ALL.iter().map(|m| (m.name(), m.scenario()));
    of_chain
        .chain(of_split)
        .chain(of_recovery)
        .chain(of_merge)
        .chain(of_floor)
        .chain(of_transaction)
        .chain(of_turn)
        .chain(of_stamp)
        .chain(of_standby)
        .collect()
}

fn scenario(name: &str) -> Result<&'static str, String> {
    let names = scenario_names();
    let found = names.iter().copied().find(|known| *known == name);
    found.ok_or_else(|| format!("choose one of: {}", names.join(", ")))
}

/// Runs the model checker. Exits with 0 only if all properties hold, or all mutations were
/// detected.
pub(crate) fn run(args: ModelArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    let Some(requested) = args.mutation else {
        let all = if args.scenarios.is_empty() {
            scenario_names()
        } else {
            args.scenarios
        };
        let mut all_hold = true;
        for scenario in all {
            all_hold &= search(scenario, None, output)?;
        }
        return Ok(ExitCode::from(u8::from(!all_hold)));
    };
    let mut mutations = mutation_names();
    mutations.retain(|(name, _)| requested == "all" || *name == requested);
    if mutations.is_empty() {
        let names: Vec<&str> = mutation_names().into_iter().map(|(name, _)| name).collect();
        return Err(Failure::usage(
            format!("jepsen model --mutation {requested}"),
            "unknown mutation",
            format!("choose one of: {}", names.join(", ")),
        ));
    }
    let mut all_detected = true;
    for (mutation, scenario) in mutations {
        all_detected &= search(scenario, Some(mutation), output)?;
    }
    Ok(ExitCode::from(u8::from(!all_detected)))
}

/// Checks one scenario of any model. Returns true if its properties hold, or if the mutation is
/// detected.
fn search(scenario: &str, mutation: Option<&str>, output: &mut Output) -> Result<bool, Failure> {
    let (started, limits) = (Instant::now(), Limits::default());
    if let Some(found) = split::Scenario::named(scenario) {
        let weakened = mutation.and_then(split::Mutation::named);
        let report = split::check(found.bounds, weakened, limits);
        return print(scenario, mutation, &report, started, output);
    }
    if let Some(found) = recovery::Scenario::named(scenario) {
        let weakened = mutation.and_then(recovery::Mutation::named);
        let report = recovery::check(found.bounds, weakened, limits);
        return print(scenario, mutation, &report, started, output);
    }
    if let Some(found) = transaction::Scenario::named(scenario) {
        let weakened = mutation.and_then(transaction::Mutation::named);
        let report = transaction::check(found.bounds, weakened, limits);
        return print(scenario, mutation, &report, started, output);
    }
    if let Some(found) = merge::Scenario::named(scenario) {
        let weakened = mutation.and_then(merge::Mutation::named);
        let report = merge::check(found.bounds, weakened, limits);
        return print(scenario, mutation, &report, started, output);
    }
    if let Some(found) = floor::Scenario::named(scenario) {
        let weakened = mutation.and_then(floor::Mutation::named);
        let report = floor::check(found.bounds, weakened, limits);
        return print(scenario, mutation, &report, started, output);
    }
    if let Some(found) = turn::Scenario::named(scenario) {
        let weakened = mutation.and_then(turn::Mutation::named);
        let report = turn::check(found.bounds, weakened, limits);
        return print(scenario, mutation, &report, started, output);
    }
    if scenario == stamp::SCENARIO {
        let report = stamp::check(mutation.and_then(stamp::Mutation::named), limits);
        return print(scenario, mutation, &report, started, output);
    }
    if scenario == standby::SCENARIO {
        let report = standby::check(mutation.and_then(standby::Mutation::named), limits);
        return print(scenario, mutation, &report, started, output);
    }
    let Some(found) = model::Scenario::named(scenario) else {
        return Ok(false);
    };
    let weakened = mutation.and_then(model::Mutation::named);
    let report = model::check(found.bounds, weakened, limits);
    print(scenario, mutation, &report, started, output)
}

/// Prints a summary line and any counterexample, and returns the result of [`search`].
fn print(
    scenario: &str,
    mutation: Option<&str>,
    report: &Report<impl Display>,
    started: Instant,
    output: &mut Output,
) -> Result<bool, Failure> {
    let seconds = started.elapsed().as_secs_f64();
    let rule = report.broken.as_ref().map(|(rule, _)| *rule);
    let steps = report.steps_text();
    if output.is_json() {
        output.json(&serde_json::json!({
            "scenario": scenario,
            "mutation": mutation,
            "states": report.states,
            "depth": report.depth,
            "complete": report.complete,
            "broken": rule,
            "steps": steps.lines().map(str::trim).collect::<Vec<_>>(),
            "seconds": seconds,
        }))?;
    } else {
        let mutation_label = mutation.map_or(String::new(), |m| format!(" with mutation {m}"));
        let found = rule.map_or("every property holds".to_owned(), |rule| {
            format!("violated: {rule}")
        });
        output.line(
            format!(
                "{scenario}{mutation_label}: {} states, depth {}, {seconds:.1} s: {found}",
                report.states, report.depth
            )
            .as_bytes(),
        )?;
        if !steps.is_empty() {
            output.line(steps.trim_end().as_bytes())?;
        }
    }
    output.flush()?;
    Ok(mutation.map_or(report.complete, |_| rule.is_some()))
}
