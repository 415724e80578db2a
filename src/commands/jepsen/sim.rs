//! `catena jepsen sim`: seeds of the simulation, on all cores.

#![allow(
    clippy::disallowed_methods,
    reason = "it runs on every core, reads scripts, and may be bounded by time"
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

/// Failures that are shrunk and told in full; the others have their line only. One may take a minute.
const TOLD_MAX: u64 = 10;

/// Arguments of `catena jepsen sim`.
#[derive(Debug, clap::Args)]
pub(crate) struct SimArgs {
    /// Seeds to run, A..B without B
    #[arg(long, value_name = "A..B", default_value = "0..1000", value_parser = seeds)]
    seeds: Range<u64>,
    /// Go on through the seeds from A for so many minutes, whatever B is
    #[arg(long, value_name = "N", conflicts_with = "hours")]
    minutes: Option<f64>,
    /// The same in hours
    #[arg(long, value_name = "N")]
    hours: Option<f64>,
    /// Steps of a run before everything is healed
    #[arg(long, value_name = "N", default_value_t = 3_000)]
    steps: u64,
    /// Kinds of faults that a run may have, separated by commas; or `all`, or `none`
    #[arg(long, value_name = "LIST", default_value = "all")]
    faults: Faults,
    /// Plant this bug, to see that it is found (builds with the `mutants` feature)
    #[arg(long, value_name = "NAME")]
    mutant: Option<AnyMutant>,
    /// Let three masters decide about the chain in every run; else each seed decides whether they do
    #[arg(long)]
    masters: bool,
    /// Let a scripted source of configs, which likes bad moments, decide in every run
    #[arg(long, conflicts_with = "masters")]
    no_masters: bool,
    /// Stop at the first seed that fails
    #[arg(long)]
    fail_fast: bool,
    /// List the kinds of faults
    #[arg(long)]
    list_faults: bool,
    /// List the bugs that can be planted, and the rule that each breaks
    #[arg(long)]
    list_mutants: bool,
    /// Tell one seed's messages and events, up to the first broken rule
    #[arg(long, value_name = "SEED")]
    trace: Option<u64>,
    /// Play a script, as a failure prints it: lines that begin with `> `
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

    /// How long it goes on, if it is not the seeds that end it.
    fn time(&self) -> Option<Duration> {
        let hours = self.hours.map(|hours| hours * 60.0);
        let minutes = self.minutes.or(hours)?;
        Duration::try_from_secs_f64(minutes * 60.0).ok()
    }
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text
        .split_once("..")
        .ok_or("write a range of seeds as A..B")?;
    let number = |part: &str| {
        part.parse::<u64>()
            .map_err(|why| format!("{part:?}: {why}"))
    };
    let range = number(from)?..number(to)?;
    if range.is_empty() {
        return Err(format!("{text} holds no seed"));
    }
    Ok(range)
}

/// Runs the seeds; the exit status is 0 only if every one held.
pub(crate) fn run(args: SimArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    if args.list_mutants || args.list_faults {
        return list(&args, output);
    }
    if let Some(mutant) = args.mutant.filter(|_| !MUTANTS) {
        return Err(Failure::usage(
            format!("jepsen sim --mutant {mutant}"),
            "this build cannot plant bugs",
            "cargo run --release --features mutants -- jepsen sim --mutant …",
        ));
    }
    // A replica's failed assertion is a finding, and told as one.
    std::panic::set_hook(Box::new(|_| {}));
    if let Some(file) = &args.script {
        let text = catena_input::text::read_file(file, catena_input::limits::SCRIPT);
        let text = text.and_then(|text| match text.trim() {
            "" => Err(catena_input::text::invalid("the script is empty")),
            _ => Ok(text),
        });
        let text = text.map_err(|why| {
            let what = format!("jepsen sim --script {}", file.display());
            Failure::usage(what, why.to_string(), "name a readable script")
        })?;
        // What a failure prints is indented.
        let text: String = text
            .lines()
            .map(|l| format!("{}\n", l.trim_start()))
            .collect();
        let told = sim::Trace::from_script(&text).transcript(args.mutant);
        output.line(told.trim_end().as_bytes())?;
        output.flush()?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(seed) = args.trace {
        let told = sim::trace(seed, &args.setup());
        output.line(told.trim_end().as_bytes())?;
        output.flush()?;
        return Ok(ExitCode::SUCCESS);
    }
    let summary = on_all_cores(&args, output)?;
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

/// What a worker says of a seed.
type Done = Result<Outcome, Box<Finding>>;

/// Each core takes the next seed; a seed's run does not depend on which one does.
fn on_all_cores(args: &SimArgs, output: &mut Output) -> Result<Summary, Failure> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let setup = args.setup();
    let until = args.time().map(|time| Instant::now() + time);
    let bar = bar(args);
    let (next, told) = (AtomicU64::new(args.seeds.start), AtomicU64::new(0));
    let stop = AtomicBool::new(false);
    let work = |done: mpsc::Sender<Done>| {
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
                match told.fetch_add(1, Ordering::Relaxed) < TOLD_MAX {
                    true => Box::new(finding.shrunk()),
                    false => finding,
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
                    let in_full = summary.failed <= TOLD_MAX;
                    printed = bar.suspend(|| tell(&finding, in_full, output));
                    if printed.is_err() {
                        // Nobody reads any more.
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

/// One line a seed that fails, with the command that repeats it; what was seen stands below it.
fn tell(finding: &Finding, in_full: bool, output: &mut Output) -> Result<(), Failure> {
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
