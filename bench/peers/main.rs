//! Measures Catena's performance goals beside etcd, Redis, Valkey and Kvrocks.
//!
//! Starts each system locally and measures them in alternating rounds with the load generator of
//! `catena bench`, so that noise on the machine affects all alike. Compare the ratios, not the
//! absolute numbers. `docs/performance.md` describes the method, and `--help` has examples.

#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a benchmark starts processes, reads the clock and prints its results"
)]

mod args;
mod gaps;
mod groups;
mod h2load;
mod load;
mod plot;
mod preload;
mod report;
mod systems;

use std::path::Path;
use std::process::ExitCode;

use args::{Args, Format};
use catena_bench::Workload;
use clap::Parser;
use groups::Run;
use report::results::Results;
use report::{goals, json, tables};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

/// Any error; it ends a group of measurements.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

// One client thread: on a machine with two cores, the servers need the other.
#[tokio::main(worker_threads = 1)]
async fn main() -> ExitCode {
    let result = tokio::select! {
        // Installs the signal handlers before any process starts.
        biased;
        // Dropping the other future stops its servers and removes their directories.
        result = interruption() => result,
        result = Box::pin(run(Args::parse())) => result,
    };
    if let Err(why) = result {
        eprintln!("error: {why}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Fails when a signal asks the program to stop.
async fn interruption() -> Result<(), BoxError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
    }
}

async fn run(mut args: Args) -> Result<(), BoxError> {
    args.drop_missing_binaries()?;
    // 256 separate clients of three servers need more than the usual 1,024 files.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    if let Some(runs) = args.gaps {
        return gaps::print(&args, runs).await;
    }
    if let Some(out) = &args.out {
        std::fs::create_dir_all(out).map_err(|why| format!("--out {}: {why}", out.display()))?;
    }
    let mut run = Run::new(&args);
    let failed = run.all_groups().await;
    let results = run.results;
    match args.output {
        Format::Markdown => print!("{}", tables::all(&results, &args)),
        Format::Json => println!("{:#}", json::all(&results, &args)),
    }
    if let Some(out) = &args.out {
        write_files(out, &results, &args)?;
    }
    if !failed.is_empty() {
        return Err(format!("the results are incomplete: {}", failed.join("; ")).into());
    }
    Ok(())
}

/// Writes `results.json`, and the plots that have data.
fn write_files(out: &Path, results: &Results, args: &Args) -> Result<(), BoxError> {
    let mut files = vec![(
        "results.json",
        Some(format!("{:#}\n", json::all(results, args))),
    )];
    if !args.no_plots {
        files.extend([
            (
                "put.svg",
                plot::latency::svg(&results.points, Workload::Put),
            ),
            (
                "get.svg",
                plot::latency::svg(&results.points, Workload::Get),
            ),
            (
                "goals.svg",
                plot::goals::svg(&goals::evaluate(results, args)),
            ),
            ("ycsb.svg", plot::ycsb::svg(results)),
        ]);
    }
    for (name, text) in files {
        let (path, Some(text)) = (out.join(name), text) else {
            continue;
        };
        std::fs::write(&path, text)
            .map_err(|why| format!("cannot write {}: {why}", path.display()))?;
    }
    Ok(())
}
