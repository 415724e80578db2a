//! The load program of `bench/run`. It runs one task against one store, with the generator and the
//! meter of `catena bench`, and prints the result as JSON.
//!
//! It starts no servers and compares nothing: processes, rounds and reports belong to the runner.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the clients use the clock, tasks and sockets"
)]

mod args;
mod operations;
mod stores;

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use catena_bench::Measurement;
use clap::Parser;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::args::{Args, Protocol, Task};
use crate::operations::{accounts, bystander, commands, floods, holders, puts, watch};
use crate::stores::Store;
use crate::stores::etcd::Etcd;
use crate::stores::resp::Resp;
use crate::stores::sdk::Sdk;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, Error>;

// One client thread: on a machine with two cores, the servers need the other.
#[tokio::main(worker_threads = 1)]
async fn main() -> ExitCode {
    let result = Box::pin(run(&Args::parse())).await;
    let Err(error) = result.and_then(|report| Ok(writeln!(std::io::stdout(), "{report}")?)) else {
        return ExitCode::SUCCESS;
    };
    eprintln!("load: {error}");
    ExitCode::FAILURE
}

async fn run(args: &Args) -> Result<Value> {
    match args.protocol {
        Protocol::Sdk => {
            let pool: Vec<Sdk> = stores::connect(args).await?;
            let report = match args.task {
                Task::Transfer => accounts::transfer(args, &pool).await,
                Task::Increments => {
                    let pool = Vec::from_iter(pool.iter().cloned().map(accounts::Increments));
                    accounts::transfer(args, &pool).await
                }
                Task::CheckAccounts => accounts::check(args, &pool[0]).await,
                Task::Bystander => bystander::measure(args, &pool[0], Some(&pool[0].0)).await,
                Task::Hold => Ok(holders::hold(args, holders::lock(&pool[0].0)).await),
                Task::FullScan => floods::full_scans(args, &pool).await,
                Task::Follow => floods::follow(args, &pool).await,
                _ => run_on_any_store(args, &pool).await,
            };
            // Open sessions would pile up in the servers from run to run.
            join_all(pool.into_iter().map(|sdk| sdk.0.close())).await;
            report
        }
        Protocol::Etcd => {
            let pool: Vec<Etcd> = stores::connect(args).await?;
            match args.task {
                Task::Update => puts::update(args, &pool).await,
                Task::HotPut => puts::hot_put(args, &pool).await,
                Task::Hold => Ok(holders::hold(args, holders::lease(pool[0].clone())).await),
                Task::Watch => watch::measure(args, &pool).await,
                Task::Transfer => accounts::transfer(args, &pool).await,
                _ => run_on_any_store(args, &pool).await,
            }
        }
        Protocol::Resp => {
            let pool: Vec<Resp> = stores::connect(args).await?;
            match args.task {
                Task::Commands => commands::from_templates(args, &pool).await,
                Task::Handoff => commands::handoff(args, pool[0].clone()).await,
                Task::Script => floods::scripts(args, &pool).await,
                _ => run_on_any_store(args, &pool).await,
            }
        }
    }
}

async fn run_on_any_store(args: &Args, pool: &[impl Store]) -> Result<Value> {
    match args.task {
        Task::Workload => {
            let measurement = catena_bench::measure(pool, &args.load(), &args.server_pids).await?;
            report(args, &measurement)
        }
        Task::Fill => {
            let (keys, values) = (args.keys(), args.values());
            let row = |position| {
                let index = args.order.index(position, args.keys.get());
                (keys.key(index), values.of(index))
            };
            stores::fill(args, pool, row).await
        }
        Task::Bystander => bystander::measure(args, &pool[0], None).await,
        Task::OpenAccounts => accounts::open(args, pool).await,
        _ => Err("this --protocol does not have this task: see --help".into()),
    }
}

/// Returns the result of a measurement, with CPU times per operation. A failed operation is cheaper
/// than a successful one, so a measurement with any has no result without `--overload`.
fn report(args: &Args, measurement: &Measurement) -> Result<Value> {
    let Measurement { totals, cpu, .. } = measurement;
    let failed = totals.errors + totals.unknown;
    if failed > 0 && !args.overload {
        let first = totals.first_error.as_deref().unwrap_or_default();
        return Err(format!("{failed} operations have failed, the first with: {first}").into());
    }
    let us_per_operation = |cpu: Duration| cpu.as_secs_f64() * 1e6 / totals.succeeded.max(1) as f64;
    Ok(json!({
        "ops_per_s": totals.succeeded as f64 / measurement.elapsed.as_secs_f64(),
        "failed": failed,
        "p50_us": totals.latency_us(0.5),
        "p99_us": totals.latency_us(0.99),
        "server_cpu_us": cpu.servers.map(us_per_operation),
        "client_cpu_us": cpu.client.map(us_per_operation),
    }))
}
