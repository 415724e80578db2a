//! `catena jepsen model`: runs the model checker, including the scenarios that are too slow for CI.

#![allow(
    clippy::disallowed_methods,
    reason = "reports the duration of each search"
)]

use std::process::ExitCode;
use std::time::Instant;

use catena_jepsen::model::{Limits, Mutation, Report, Scenario, check, format_steps};

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena jepsen model`.
#[derive(Debug, clap::Args)]
pub(crate) struct ModelArgs {
    /// Comma-separated scenarios to check [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = scenario)]
    scenarios: Vec<Scenario>,
    /// Disable this protocol rule, and check the scenario that should detect it; `all` tries each
    /// rule
    #[arg(long, value_name = "NAME", conflicts_with = "scenarios")]
    mutation: Option<String>,
}

fn scenario(name: &str) -> Result<Scenario, String> {
    let names = || Scenario::ALL.iter().map(|s| s.name).collect::<Vec<_>>();
    Scenario::named(name).ok_or_else(|| format!("choose one of: {}", names().join(", ")))
}

/// Runs the model checker. Exits with 0 only if all properties hold, or all mutations were
/// detected.
pub(crate) fn run(args: ModelArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    let Some(requested) = args.mutation else {
        let all = match args.scenarios.is_empty() {
            true => Scenario::ALL.to_vec(),
            false => args.scenarios,
        };
        let mut all_hold = true;
        for scenario in all {
            all_hold &= search(scenario, None, output)?.complete;
        }
        return Ok(status(all_hold));
    };
    let mutations: Vec<Mutation> = Mutation::ALL
        .iter()
        .copied()
        .filter(|m| requested == "all" || m.name() == requested)
        .collect();
    if mutations.is_empty() {
        let names: Vec<&str> = Mutation::ALL.iter().map(|m| m.name()).collect();
        return Err(Failure::usage(
            format!("jepsen model --mutation {requested}"),
            "unknown mutation",
            format!("choose one of: {}", names.join(", ")),
        ));
    }
    let mut all_detected = true;
    for mutation in mutations {
        if let Some(scenario) = Scenario::named(mutation.scenario()) {
            all_detected &= search(scenario, Some(mutation), output)?.broken.is_some();
        }
    }
    Ok(status(all_detected))
}

fn status(passed: bool) -> ExitCode {
    match passed {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(1),
    }
}

/// Checks one scenario, and prints a summary line and any counterexample.
fn search(
    scenario: Scenario,
    mutation: Option<Mutation>,
    output: &mut Output,
) -> Result<Report, Failure> {
    let started = Instant::now();
    let report = check(scenario.bounds, mutation, Limits::default());
    let seconds = started.elapsed().as_secs_f64();
    let (rule, steps) = match &report.broken {
        Some((rule, steps)) => (Some(*rule), format_steps(steps)),
        None => (None, String::new()),
    };
    if output.is_json() {
        output.json(&serde_json::json!({
            "scenario": scenario.name,
            "mutation": mutation.map(Mutation::name),
            "states": report.states,
            "depth": report.depth,
            "complete": report.complete,
            "broken": rule,
            "steps": steps.lines().map(str::trim).collect::<Vec<_>>(),
            "seconds": seconds,
        }))?;
    } else {
        let mutation_label =
            mutation.map_or(String::new(), |m| format!(" with mutation {}", m.name()));
        let found = rule.map_or("every property holds".to_owned(), |rule| {
            format!("violated: {rule}")
        });
        output.line(
            format!(
                "{}{mutation_label}: {} states, depth {}, {seconds:.1} s: {found}",
                scenario.name, report.states, report.depth
            )
            .as_bytes(),
        )?;
        if !steps.is_empty() {
            output.line(steps.trim_end().as_bytes())?;
        }
    }
    output.flush()?;
    Ok(report)
}
