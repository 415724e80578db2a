//! `catena jepsen model`: the exhaustive search of the rules, also at the bounds that are too long for every build.

#![allow(
    clippy::disallowed_methods,
    reason = "it says how long each search took"
)]

use std::process::ExitCode;
use std::time::Instant;

use catena_jepsen::model::{Limits, Mutation, Report, Scenario, check, format_steps};

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena jepsen model`.
#[derive(Debug, clap::Args)]
pub(crate) struct ModelArgs {
    /// Search only these scenarios, separated by commas
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = scenario)]
    scenarios: Vec<Scenario>,
    /// Leave out this rule, in the scenario that is known to notice; or `all`, one after the other
    #[arg(long, value_name = "NAME", conflicts_with = "scenarios")]
    mutation: Option<String>,
}

fn scenario(name: &str) -> Result<Scenario, String> {
    let names = || Scenario::ALL.iter().map(|s| s.name).collect::<Vec<_>>();
    Scenario::named(name).ok_or_else(|| format!("there are: {}", names().join(", ")))
}

/// Searches; the exit status is 0 only if the rules hold everywhere, or every weakened rule was noticed.
pub(crate) fn run(args: ModelArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    let Some(wanted) = args.mutation else {
        let all = match args.scenarios.is_empty() {
            true => Scenario::ALL.to_vec(),
            false => args.scenarios,
        };
        let mut held = true;
        for scenario in all {
            held &= search(scenario, None, output)?.complete;
        }
        return Ok(status(held));
    };
    let mutations: Vec<Mutation> = Mutation::ALL
        .iter()
        .copied()
        .filter(|m| wanted == "all" || m.name() == wanted)
        .collect();
    if mutations.is_empty() {
        let names: Vec<&str> = Mutation::ALL.iter().map(|m| m.name()).collect();
        return Err(Failure::usage(
            format!("jepsen model --mutation {wanted}"),
            "no rule is left out by that name",
            format!("there are: {}", names.join(", ")),
        ));
    }
    let mut caught = true;
    for mutation in mutations {
        if let Some(scenario) = Scenario::named(mutation.scenario()) {
            caught &= search(scenario, Some(mutation), output)?.broken.is_some();
        }
    }
    Ok(status(caught))
}

fn status(good: bool) -> ExitCode {
    match good {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(1),
    }
}

/// One search and its line; below it, how a property broke.
fn search(
    scenario: Scenario,
    mutation: Option<Mutation>,
    output: &mut Output,
) -> Result<Report, Failure> {
    let began = Instant::now();
    let report = check(scenario.bounds, mutation, Limits::default());
    let seconds = began.elapsed().as_secs_f64();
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
        let left_out = mutation.map_or(String::new(), |m| format!(" without {}", m.name()));
        let found = rule.map_or("every property holds".to_owned(), |rule| {
            format!("broken: {rule}")
        });
        output.line(
            format!(
                "{}{left_out}: {} states, depth {}, {seconds:.1} s: {found}",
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
