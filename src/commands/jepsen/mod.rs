//! `catena jepsen`: the simulation, live runs, and recorded histories held to their specification.

mod live;
mod model;
mod scale;
mod sim;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use catena_input::{limits, text};
use catena_jepsen::check::report::Verdict;
use catena_jepsen::check::specification::{CheckResult, Specification};
use catena_jepsen::check::{self, Options};
use clap::Subcommand;

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena jepsen`.
#[derive(Debug, clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "\
Examples:
  catena jepsen sim --seeds 0..1000
  catena jepsen check --model catena history.jsonl"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Decide whether a history is linearizable
    #[command(after_help = "\
Reads our own format (JSON lines), EDN maps, and the log lines that Jepsen prints; the first line tells which.

Example:
  catena jepsen check --model catena history.jsonl

Exit status: 0 linearizable, 1 not linearizable, 2 an empty or malformed history or wrong usage, 6 undecided, which is no pass.")]
    Check {
        /// What the history is held to: register, kv-append, counter, catena, scan or bank
        #[arg(long, value_name = "MODEL")]
        model: Specification,
        /// Steps that the search may take before it says `undecided`
        #[arg(long, value_name = "N")]
        steps_max: Option<u64>,
        /// The history; `-` is stdin
        #[arg(value_parser = crate::cli::arguments::path())]
        file: PathBuf,
    },
    /// Run the simulation: production replicas under faults, every choice drawn from a seed
    #[command(after_help = "\
Examples:
  catena jepsen sim --seeds 0..10000
  catena jepsen sim --hours 2 --faults crash,partition,empty-disk
  catena jepsen sim --trace 42
  catena jepsen sim --list-faults

Exit status: 0 only if every seed held, 1 if one did not, 2 wrong usage.")]
    Sim(sim::SimArgs),
    /// Run a cluster of real processes under load and faults, and judge what its clients saw
    Live(live::LiveArgs),
    /// Measure what masters need for many nodes and chains: real masters, and nodes without data
    #[command(alias = "crowd")]
    Scale(scale::CrowdArgs),
    /// Search the model of the protocol's rules exhaustively
    #[command(after_help = "\
Examples:
  catena jepsen model                       every scenario; the longest takes minutes and gigabytes
  catena jepsen model --scenarios tiny,lease
  catena jepsen model --mutation no-debt    leave a rule out, and see what breaks

Exit status: 0 if every property holds everywhere (with --mutation: if each was noticed), 1 if not, 2 wrong usage.")]
    Model(model::ModelArgs),
}

/// Runs one command; the verdict is the exit status.
pub(crate) fn run(args: Args, output: &mut Output) -> Result<ExitCode, Failure> {
    let (model, steps_max, file) = match args.command {
        Command::Sim(args) => return sim::run(args, output),
        Command::Live(args) => return live::run(args, output),
        Command::Scale(args) => return scale::run(&args, output),
        Command::Model(args) => return model::run(args, output),
        Command::Check {
            model,
            steps_max,
            file,
        } => (model, steps_max, file),
    };
    let mut options = Options::default();
    if let Some(steps_max) = steps_max {
        options.limits.steps_max = steps_max;
    }
    let what = format!("jepsen check {}", file.display());
    let text = read(&file).map_err(|why| {
        Failure::usage(
            what.as_str(),
            why.to_string(),
            "name a readable history of UTF-8 text, or - for stdin",
        )
    })?;
    let report = check::run_file(&text, model, &options).map_err(|why| {
        Failure::usage(
            what.as_str(),
            why.to_string(),
            "`catena jepsen check --help` names the formats and models",
        )
    })?;
    if matches!(&report, CheckResult::Keys(report) if report.keys == 0 && report.steps == 0) {
        return Err(Failure::usage(
            what,
            "the history has no operation that this model checks, so there is nothing to check",
            "check that the run recorded its events, and that --model fits them",
        ));
    }
    if output.is_json() {
        output.json(&report.to_json())?;
    } else {
        output.line(report.to_text().trim_end().as_bytes())?;
    }
    output.flush()?;
    Ok(ExitCode::from(match report.verdict() {
        Verdict::Linearizable => 0,
        Verdict::NotLinearizable => 1,
        Verdict::Undecided => 6,
    }))
}

fn read(file: &Path) -> std::io::Result<String> {
    match file.as_os_str() == "-" {
        true => text::read(std::io::stdin().lock(), limits::HISTORY),
        false => text::read_file(file, limits::HISTORY),
    }
}
