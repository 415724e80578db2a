//! Benchmarks Catena against etcd, and against Redis with every write fsynced on three replicas.
//!
//! Starts three replicas of each system locally and measures them in alternating runs with the load
//! generator of `catena bench`, so that noise on the machine affects all alike. Compare the ratios,
//! not the absolute numbers.
//!
//! ```text
//! cargo build --profile dist
//! cargo run --profile dist --example peers -- --catena target/dist/catena \
//!     --etcd /usr/bin/etcd --redis /usr/bin/redis-server --out docs/performance
//! ```

#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a benchmark starts processes, reads the clock and prints its results"
)]

mod etcd;
mod gaps;
mod load;
mod plot;
mod results;
mod servers;

use std::path::PathBuf;
use std::time::Duration;

use catena_bench::Workload;
use clap::Parser;
use gaps::Victim;
use load::{Sample, Scenario, measure, preload};
use results::{Point, Results};
use servers::{Servers, System};

/// Any error; it ends the program.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The first port to use. Each system needs 20 free ones.
const PORT: u16 = 24_700;
/// Fractions of the peak rate at which latency is measured for the plots.
const FRACTIONS: [f64; 5] = [0.1, 0.25, 0.5, 0.75, 0.9];
/// Pause between rounds with large values, so that compaction does not slow the next round.
const COOL_DOWN: Duration = Duration::from_secs(10);
/// The name of the open-loop scenario in the tables.
const HALF_RATE: &str = "put at half of the peak rate";
/// The number of clients in an open loop, which bounds the operations in flight.
const OPEN_CLIENTS: usize = 1_024;

#[derive(Debug, Parser)]
struct Args {
    /// The `catena` binary, built with `--profile dist`
    #[arg(long)]
    catena: Option<PathBuf>,
    /// The `etcd` binary
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The `redis-server` binary
    #[arg(long)]
    redis: Option<PathBuf>,
    /// Runs of each scenario; the tables show the minimum, median and maximum
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Length of one measurement in seconds
    #[arg(long, default_value_t = 3.0, value_name = "S")]
    seconds: f64,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Skip the plots, which double the running time
    #[arg(long)]
    no_plots: bool,
    /// Measure failover instead: the longest gap in writes after killing a process, N times per
    /// case
    #[arg(long, value_name = "N")]
    gaps: Option<usize>,
    /// Write `results.json` and the plots to this directory
    #[arg(long)]
    out: Option<PathBuf>,
}

/// Returns the scenarios with their names in the tables.
fn scenarios(args: &Args) -> Vec<(&'static str, Scenario)> {
    let scenario = |workload, clients, connections, value_bytes| Scenario {
        workload,
        clients,
        connections,
        value_bytes,
        keys: args.keys,
        first_key: if value_bytes > 100 { args.keys } else { 0 },
        duration: Duration::from_secs_f64(args.seconds),
        rate: None,
    };
    vec![
        ("put, 1 client", scenario(Workload::Put, 1, 1, 100)),
        ("put, 256 clients", scenario(Workload::Put, 256, 8, 100)),
        (
            "put, 256 clients, a connection each",
            scenario(Workload::Put, 256, 0, 100),
        ),
        ("get, 1 client", scenario(Workload::Get, 1, 1, 100)),
        ("get, 256 clients", scenario(Workload::Get, 256, 8, 100)),
        (
            "get, 256 clients, a connection each",
            scenario(Workload::Get, 256, 0, 100),
        ),
        (HALF_RATE, scenario(Workload::Put, OPEN_CLIENTS, 8, 100)),
        (
            "put of 4 KiB, 64 clients",
            scenario(Workload::Put, 64, 8, 4 << 10),
        ),
        (
            "put of 64 KiB, 64 clients",
            scenario(Workload::Put, 64, 8, 64 << 10),
        ),
    ]
}

// One client thread: on a machine with two cores, the servers need the other.
#[tokio::main(worker_threads = 1)]
async fn main() -> Result<(), BoxError> {
    let args = Args::parse();
    if let Some(runs) = args.gaps {
        return print_gaps(&args, runs).await;
    }
    let binaries = [
        (System::Catena, &args.catena),
        (System::Etcd, &args.etcd),
        (System::Redis, &args.redis),
    ];
    let mut all = Vec::new();
    for (at, (system, binary)) in binaries.into_iter().enumerate() {
        if let Some(binary) = binary {
            all.push(Servers::start(system, binary, PORT + 20 * at as u16)?);
        }
    }
    if all.is_empty() {
        return Err("pass at least one of --catena, --etcd and --redis".into());
    }
    for servers in &all {
        preload_when_ready(servers, args.keys).await?;
    }
    let mut results = Results::default();
    // Large values come last: compacting them takes long, and would distort the other scenarios.
    let (small, large): (Vec<_>, Vec<_>) = scenarios(&args)
        .into_iter()
        .partition(|(_, scenario)| scenario.first_key == 0);
    rounds(&all, &args, &small, Duration::ZERO, &mut results).await?;
    if !args.no_plots {
        for workload in [Workload::Put, Workload::Get] {
            for servers in &all {
                for fraction in FRACTIONS {
                    let sample = open_loop(servers, &args, &results, workload, fraction).await?;
                    let system = servers.system;
                    results.points.push(Point {
                        workload,
                        system,
                        sample,
                    });
                }
            }
        }
    }
    rounds(&all, &args, &large, COOL_DOWN, &mut results).await?;
    print!("{}\n{}", results.table(), results.ratios());
    if let Some(out) = &args.out {
        std::fs::create_dir_all(out)?;
        std::fs::write(out.join("results.json"), results.json(args.runs)?)?;
        if !args.no_plots {
            std::fs::write(
                out.join("put.svg"),
                plot::svg(&results.points, Workload::Put),
            )?;
            std::fs::write(
                out.join("get.svg"),
                plot::svg(&results.points, Workload::Get),
            )?;
        }
    }
    Ok(())
}

/// Runs each scenario on each system, for `--runs` rounds with a pause between them.
async fn rounds(
    all: &[Servers],
    args: &Args,
    scenarios: &[(&'static str, Scenario)],
    cool_down: Duration,
    results: &mut Results,
) -> Result<(), BoxError> {
    for run in 1..=args.runs {
        if run > 1 {
            tokio::time::sleep(cool_down).await;
        }
        for &(name, scenario) in scenarios {
            for servers in all {
                let sample = match name {
                    HALF_RATE => open_loop(servers, args, results, Workload::Put, 0.5).await?,
                    _ => measure(servers, scenario).await?,
                };
                eprintln!(
                    "{run}/{}  {name:36} {:7} {:>9.0}/s  p50 {:>8.1} us",
                    args.runs,
                    servers.system.name(),
                    sample.per_second,
                    sample.p50_us
                );
                results.add(name, servers.system, sample);
            }
        }
    }
    Ok(())
}

/// Prints the median, minimum and maximum gap for each kind of failure.
async fn print_gaps(args: &Args, runs: usize) -> Result<(), BoxError> {
    println!("| killed | longest gap, ms: median (min–max) |\n|---|--:|");
    for (what, system, binary, victim) in [
        (
            "Catena's head",
            System::Catena,
            &args.catena,
            Victim::Member(0),
        ),
        (
            "Catena's middle member",
            System::Catena,
            &args.catena,
            Victim::Member(1),
        ),
        (
            "Catena's tail",
            System::Catena,
            &args.catena,
            Victim::Member(2),
        ),
        ("etcd's leader", System::Etcd, &args.etcd, Victim::Leader),
    ] {
        let Some(binary) = binary else { continue };
        let gaps = gaps::measure(system, binary, PORT, victim, runs).await?;
        let ms = |at: usize| gaps.get(at).map_or(0, std::time::Duration::as_millis);
        println!(
            "| {what} | {} ({}–{}) |",
            ms(runs / 2),
            ms(0),
            ms(runs.saturating_sub(1))
        );
    }
    Ok(())
}

/// Writes every key, after waiting for a system that has just started to accept writes.
async fn preload_when_ready(servers: &Servers, keys: u64) -> Result<(), BoxError> {
    const TRIES: usize = 20;
    for _ in 1..TRIES {
        if preload(servers, 1).await.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    preload(servers, keys).await
}

/// Measures an open loop at a fraction of the throughput of the closed loop with 256 clients.
async fn open_loop(
    servers: &Servers,
    args: &Args,
    results: &Results,
    workload: Workload,
    fraction: f64,
) -> Result<Sample, BoxError> {
    let peak = match workload {
        Workload::Get => "get, 256 clients",
        _ => "put, 256 clients",
    };
    let scenario = Scenario {
        workload,
        clients: OPEN_CLIENTS,
        connections: 8,
        value_bytes: 100,
        keys: args.keys,
        first_key: 0,
        duration: Duration::from_secs_f64(args.seconds),
        rate: Some(fraction * results.median(peak, servers.system, |f| f.per_second)),
    };
    measure(servers, scenario).await
}
