//! Catena beside what people would pick instead: etcd, and Redis with every write synced on three replicas.
//!
//! All are started here, three replicas each, and measured in turns by the same loop, so that what disturbs this
//! machine disturbs everybody. Ratios are what counts.
//!
//! ```text
//! cargo build --release && cargo run --release -p catena-client --example peers -- --catena target/release/catena \
//!     --etcd /usr/bin/etcd --redis /usr/bin/redis-server --out docs/performance
//! ```

#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a program that starts processes, reads the clock and tells people what it found"
)]

mod etcd;
mod gaps;
mod load;
mod pace;
mod plot;
mod results;
mod servers;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use gaps::Victim;
use load::{Load, Work, measure, preload};
use results::{Point, Results};
use servers::{Servers, System};

/// Whatever went wrong: the program ends with it.
type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Ports from here on must be free: 20 for each system.
const PORT: u16 = 24_700;
/// Parts of the peak rate at which latencies are taken for the plots.
const PARTS: [f64; 5] = [0.1, 0.25, 0.5, 0.75, 0.9];
/// Between two rounds: after large values all of them merge or rewrite files, and the next load would pay for that.
const REST: Duration = Duration::from_secs(10);
/// The open loop in the tables.
const HALF: &str = "put at half of the peak rate";
/// Clients of an open loop: as many operations can be under way.
const OPEN_CLIENTS: usize = 1_024;

#[derive(Debug, Parser)]
struct Args {
    /// The `catena` binary, of a release build
    #[arg(long)]
    catena: Option<PathBuf>,
    /// The `etcd` binary
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The `redis-server` binary
    #[arg(long)]
    redis: Option<PathBuf>,
    /// Times that everything is measured; the table has minimum, median and maximum
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Length of one measurement
    #[arg(long, default_value_t = 3.0, value_name = "S")]
    seconds: f64,
    /// How many different keys
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Leave out the plots, which take as long again
    #[arg(long)]
    no_plots: bool,
    /// Measure instead how long nobody's write is acknowledged after one process was killed, so many times each
    #[arg(long, value_name = "N")]
    gaps: Option<usize>,
    /// Write `results.json` and the plots into this folder
    #[arg(long)]
    out: Option<PathBuf>,
}

/// What is measured of each system, and its name in the table.
fn loads(args: &Args) -> Vec<(&'static str, Load)> {
    let load = |work, clients, connections, value_bytes| Load {
        work,
        clients,
        connections,
        value_bytes,
        keys: args.keys,
        first_key: if value_bytes > 100 { args.keys } else { 0 },
        length: Duration::from_secs_f64(args.seconds),
        rate: None,
    };
    vec![
        ("put, 1 client", load(Work::Put, 1, 1, 100)),
        ("put, 256 clients", load(Work::Put, 256, 8, 100)),
        (
            "put, 256 clients, a connection each",
            load(Work::Put, 256, 0, 100),
        ),
        ("get, 1 client", load(Work::Get, 1, 1, 100)),
        ("get, 256 clients", load(Work::Get, 256, 8, 100)),
        (
            "get, 256 clients, a connection each",
            load(Work::Get, 256, 0, 100),
        ),
        (HALF, load(Work::Put, OPEN_CLIENTS, 8, 100)),
        ("put of 4 KiB, 64 clients", load(Work::Put, 64, 8, 4 << 10)),
        (
            "put of 64 KiB, 64 clients",
            load(Work::Put, 64, 8, 64 << 10),
        ),
    ]
}

// One thread for the clients: the machines at hand have two cores, and the servers need the other.
#[tokio::main(worker_threads = 1)]
async fn main() -> Result<(), Failed> {
    let args = Args::parse();
    if let Some(runs) = args.gaps {
        return gaps_of_all(&args, runs).await;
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
        return Err("name a binary at least: --catena, --etcd, --redis".into());
    }
    for servers in &all {
        until_it_serves(servers, args.keys).await?;
    }
    let mut results = Results::default();
    // Large values come last: all systems go on merging and rewriting them long after, which is no part of the other loads.
    let (small, large): (Vec<_>, Vec<_>) = loads(&args)
        .into_iter()
        .partition(|(_, load)| load.first_key == 0);
    rounds(&all, &args, &small, Duration::ZERO, &mut results).await?;
    if !args.no_plots {
        for work in [Work::Put, Work::Get] {
            for servers in &all {
                for part in PARTS {
                    let figures = at_part(servers, &args, &results, work, part).await?;
                    let system = servers.system;
                    results.points.push(Point {
                        work,
                        system,
                        figures,
                    });
                }
            }
        }
    }
    rounds(&all, &args, &large, REST, &mut results).await?;
    print!("{}\n{}", results.table(), results.ratios());
    if let Some(out) = &args.out {
        std::fs::create_dir_all(out)?;
        std::fs::write(out.join("results.json"), results.json(args.runs)?)?;
        if !args.no_plots {
            std::fs::write(out.join("put.svg"), plot::svg(&results.points, Work::Put))?;
            std::fs::write(out.join("get.svg"), plot::svg(&results.points, Work::Get))?;
        }
    }
    Ok(())
}

/// Each load on each system in turn, round after round, with a rest between them.
async fn rounds(
    all: &[Servers],
    args: &Args,
    loads: &[(&'static str, Load)],
    rest: Duration,
    results: &mut Results,
) -> Result<(), Failed> {
    for run in 1..=args.runs {
        if run > 1 {
            tokio::time::sleep(rest).await;
        }
        for &(name, load) in loads {
            for servers in all {
                let figures = match name {
                    HALF => at_part(servers, args, results, Work::Put, 0.5).await?,
                    _ => measure(servers, load).await?,
                };
                eprintln!(
                    "{run}/{}  {name:36} {:7} {:>9.0}/s  p50 {:>8.1} us",
                    args.runs,
                    servers.system.name(),
                    figures.per_second,
                    figures.p50_us
                );
                results.add(name, servers.system, figures);
            }
        }
    }
    Ok(())
}

/// Prints the gaps of each kind of loss, as median, minimum and maximum.
async fn gaps_of_all(args: &Args, runs: usize) -> Result<(), Failed> {
    println!("| killed | longest gap, ms: median (min–max) |\n|---|--:|");
    for (what, system, binary, victim) in [
        (
            "Catena's head",
            System::Catena,
            &args.catena,
            Victim::Member(0),
        ),
        (
            "its middle member",
            System::Catena,
            &args.catena,
            Victim::Member(1),
        ),
        ("its tail", System::Catena, &args.catena, Victim::Member(2)),
        ("etcd's leader", System::Etcd, &args.etcd, Victim::Leader),
    ] {
        let Some(binary) = binary else { continue };
        let gaps = gaps::all(system, binary, PORT, victim, runs).await?;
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

/// Writes every key; a system that has just started may refuse for some seconds.
async fn until_it_serves(servers: &Servers, keys: u64) -> Result<(), Failed> {
    const TRIES: usize = 20;
    for _ in 1..TRIES {
        if preload(servers, 1, 1).await.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    preload(servers, keys, 100).await
}

/// An open loop at a part of what the closed one of 256 clients reached.
async fn at_part(
    servers: &Servers,
    args: &Args,
    results: &Results,
    work: Work,
    part: f64,
) -> Result<load::Figures, Failed> {
    let peak = match work {
        Work::Put => "put, 256 clients",
        Work::Get => "get, 256 clients",
    };
    let load = Load {
        work,
        clients: OPEN_CLIENTS,
        connections: 8,
        value_bytes: 100,
        keys: args.keys,
        first_key: 0,
        length: Duration::from_secs_f64(args.seconds),
        rate: Some(part * results.median(peak, servers.system, |f| f.per_second)),
    };
    measure(servers, load).await
}
