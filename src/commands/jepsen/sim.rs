//! `catena jepsen sim`: runs a range of simulation seeds on all cores.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: uses threads, reads scripts, and may run for a fixed time"
)]

use std::num::NonZero;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use catena_chainnode::replica::MUTANTS;
use catena_jepsen::sim::{
    self, AnyMutant, ConfigSource, Failure as Finding, Fault, Faults, Outcome, SCHEDULES, Setup,
    Summary,
};
use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// The maximum number of failures that are shrunk and printed in full, which can take a minute
/// each. Later failures get one line each.
const DETAILED_FAILURES_MAX: u64 = 10;

/// Arguments of `catena jepsen sim`.
#[derive(Debug, clap::Args)]
pub(crate) struct SimArgs {
    /// Range of seeds to run; B is excluded
    #[arg(long, value_name = "A..B", default_value = "0..1000", value_parser = seeds)]
    seeds: Range<u64>,
    /// Run seeds from A upward for this many minutes, ignoring B
    #[arg(long, value_name = "N", conflicts_with = "hours")]
    minutes: Option<f64>,
    /// Run for this many hours, instead of --minutes
    #[arg(long, value_name = "N")]
    hours: Option<f64>,
    /// Steps per run before all faults are healed
    #[arg(long, value_name = "N", default_value_t = 3_000)]
    steps: u64,
    /// Comma-separated fault kinds, or `all` or `none`; `all,transactions` adds transactions across shards
    #[arg(long, value_name = "LIST", default_value = "all")]
    faults: Faults,
    /// Enable this deliberate bug, to check that it is detected; needs a build with the `mutants`
    /// feature
    #[arg(long, value_name = "NAME")]
    mutant: Option<AnyMutant>,
    /// Use three simulated masters in every run [default: chosen by the seed]
    #[arg(long)]
    masters: bool,
    /// Use an adversarial scripted config source instead of masters in every run
    #[arg(long, conflicts_with = "masters")]
    no_masters: bool,
    /// Stop at the first seed that fails
    #[arg(long)]
    fail_fast: bool,
    /// List the fault kinds
    #[arg(long)]
    list_faults: bool,
    /// List the mutants
    #[arg(long)]
    list_mutants: bool,
    /// Print the messages and events of one seed, up to the first violation
    #[arg(long, value_name = "SEED")]
    trace: Option<u64>,
    /// Replay a script, as printed by a failure: the lines that start with `> `
    #[arg(long, value_name = "FILE", conflicts_with = "trace", value_parser = crate::cli::arguments::path())]
    script: Option<std::path::PathBuf>,
}

impl SimArgs {
    fn setup(&self) -> Setup {
        let company = match (self.masters, self.no_masters) {
            (true, _) => Some(ConfigSource::Masters),
            (_, true) => Some(ConfigSource::Alone),
            _ => None,
        };
        Setup {
            steps: self.steps,
            company,
            faults: self.faults.clone(),
            mutant: self.mutant,
        }
    }

    /// Returns the time limit, if there is one.
    fn time(&self) -> Option<Duration> {
        let hours = self.hours.map(|hours| hours * 60.0);
        let minutes = self.minutes.or(hours)?;
        Duration::try_from_secs_f64(minutes * 60.0).ok()
    }
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text
        .split_once("..")
        .ok_or("expected a range of seeds, A..B")?;
    let number = |part: &str| {
        part.parse::<u64>()
            .map_err(|why| format!("{part:?}: {why}"))
    };
    let range = number(from)?..number(to)?;
    if range.is_empty() {
        return Err(format!("the range {text} is empty"));
    }
    Ok(range)
}

/// Runs the seeds. Exits with 0 only if all of them pass.
pub(crate) fn run(args: SimArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    if args.list_mutants || args.list_faults {
        return list(&args, output);
    }
    if let Some(mutant) = args.mutant.filter(|_| !MUTANTS) {
        return Err(Failure::usage(
            format!("jepsen sim --mutant {mutant}"),
            "this binary was built without the `mutants` feature",
            "cargo run --release --features mutants -- jepsen sim --mutant …",
        ));
    }
    // A failed assertion in a replica is caught and reported as a finding, so silence the panic.
    std::panic::set_hook(Box::new(|_| {}));
    if let Some(file) = &args.script {
        let text = catena_input::text::read_file(file, catena_input::limits::SCRIPT);
        let text = text.and_then(|text| match text.trim() {
            "" => Err(catena_input::text::invalid("the script is empty")),
            _ => Ok(text),
        });
        let text = text.map_err(|why| {
            let what = format!("jepsen sim --script {}", file.display());
            Failure::usage(what, why.to_string(), "pass a readable script")
        })?;
        // A failure prints its script indented.
        let text: String = text
            .lines()
            .map(|l| format!("{}\n", l.trim_start()))
            .collect();
        let transcript = sim::Trace::from_script(&text).transcript(args.mutant);
        output.line(transcript.trim_end().as_bytes())?;
        output.flush()?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(seed) = args.trace {
        let transcript = sim::trace(seed, &args.setup());
        output.line(transcript.trim_end().as_bytes())?;
        output.flush()?;
        return Ok(ExitCode::SUCCESS);
    }
    let summary = run_seeds(&args, output)?;
    if output.is_json() {
        output.json(&summary.to_json())?;
    } else {
        output.line(summary.to_text().as_bytes())?;
    }
    output.flush()?;
    Ok(match summary.failed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::from(1),
    })
}

fn list(args: &SimArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    if args.list_mutants {
        for schedule in SCHEDULES {
            let (name, about) = (schedule.mutant.name(), schedule.mutant.about());
            let breaks = schedule.breaks;
            if output.is_json() {
                let line = serde_json::json!({ "mutant": name, "about": about, "breaks": breaks });
                output.json(&line)?;
            } else {
                output.line(format!("{name:<34}{about}").as_bytes())?;
            }
        }
    }
    if args.list_faults {
        for kind in Fault::ALL {
            let (name, about) = (kind.name(), kind.about());
            if output.is_json() {
                output.json(&serde_json::json!({ "fault": name, "about": about }))?;
            } else {
                output.line(format!("{name:<18}{about}").as_bytes())?;
            }
        }
    }
    output.flush()?;
    Ok(ExitCode::SUCCESS)
}

/// The result of one seed.
type SeedResult = Result<Outcome, Box<Finding>>;

/// Runs the seeds on one thread per core. A seed's result does not depend on the thread.
fn run_seeds(args: &SimArgs, output: &mut Output) -> Result<Summary, Failure> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let setup = args.setup();
    let until = args.time().map(|time| Instant::now() + time);
    let bar = bar(args);
    let (next, failures) = (AtomicU64::new(args.seeds.start), AtomicU64::new(0));
    let stop = AtomicBool::new(false);
    let work = |done: mpsc::Sender<SeedResult>| {
        while !stop.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let over = match until {
                Some(until) => Instant::now() >= until,
                None => seed >= args.seeds.end,
            };
            if over {
                return;
            }
            let run = sim::simulate(seed, &setup).map_err(|finding| {
                stop.fetch_or(args.fail_fast, Ordering::Relaxed);
                if failures.fetch_add(1, Ordering::Relaxed) < DETAILED_FAILURES_MAX {
                    Box::new(finding.shrunk())
                } else {
                    finding
                }
            });
            if done.send(run).is_err() {
                return;
            }
        }
    };
    let mut summary = Summary::default();
    let mut printed = Ok(());
    std::thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        let work = &work;
        for _ in 0..cores {
            let sender = sender.clone();
            scope.spawn(move || work(sender));
        }
        drop(sender);
        for done in receiver {
            bar.inc(1);
            match done {
                Ok(outcome) => summary.record(&outcome),
                Err(finding) => {
                    summary.record_failure();
                    bar.set_message(format!("{} failed", summary.failed));
                    let in_full = summary.failed <= DETAILED_FAILURES_MAX;
                    printed = bar.suspend(|| print_finding(&finding, in_full, output));
                    if printed.is_err() {
                        // Stdout is closed.
                        stop.store(true, Ordering::Relaxed);
                        break;
                    }
                }
            }
        }
    });
    bar.finish_and_clear();
    printed.map(|()| summary)
}

fn bar(args: &SimArgs) -> ProgressBar {
    let (bar, template) = match args.time() {
        Some(_) => (
            ProgressBar::new_spinner(),
            "{elapsed_precise} {pos} seeds {msg}",
        ),
        None => {
            let count = args.seeds.end - args.seeds.start;
            let template = "{elapsed} [{wide_bar}] {pos}/{len} seeds {msg}";
            (ProgressBar::new(count), template)
        }
    };
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// Prints a line with the command that repeats a failure and, if `in_full`, its details.
fn print_finding(finding: &Finding, in_full: bool, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        output.json(&finding.to_json())?;
    } else {
        output.line(finding.to_string().as_bytes())?;
        if in_full {
            output.line(finding.details().as_bytes())?;
        }
    }
    output.flush()
}
