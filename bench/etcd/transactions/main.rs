//! The client of `bench/run transactions`. It runs one load against Catena through the SDK, or
//! against etcd, and prints the result as JSON. The first error ends it without a result.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the client uses the clock, tasks and sockets"
)]

mod accounts;
mod catena;
mod etcd;
#[path = "../load/grpc.rs"]
mod grpc;
#[path = "../load/meter.rs"]
mod meter;
#[path = "../load/program.rs"]
mod program;
#[path = "../load/random.rs"]
mod random;

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::process::ExitCode;
use std::time::Instant;

use bytes::Bytes;
use clap::{Parser, ValueEnum};
use futures::future::{join_all, try_join_all};

use crate::accounts::Accounts;
use crate::grpc::{CONNECTIONS_PER_ENDPOINT, Connection};
use crate::meter::Meter;
use crate::program::report;
use crate::random::Random;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Runs one load of transactions. It overwrites the keys with the prefix bench/.
#[derive(Debug, Parser)]
#[command(after_help = "Example:\n  transaction-load fill --endpoints 127.0.0.1:7001")]
struct Args {
    load: Load,
    /// Comma-separated IP:PORT addresses, without TLS
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<SocketAddr>,
    /// Use etcd's API, which has the loads fill and transfer
    #[arg(long)]
    etcd: bool,
    /// Clients, each with one operation in flight
    #[arg(long, default_value = "1")]
    clients: NonZeroUsize,
    /// Length of the measurement, after the warm-up
    #[arg(long, default_value = "2")]
    seconds: NonZeroU32,
    #[command(flatten)]
    accounts: Accounts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Load {
    /// Set every balance to 0, which the other loads need
    Fill,
    /// Check that the balances add up to 0
    Check,
    /// A put of 100 bytes
    Put,
    /// A linearizable read of a balance
    Get,
    /// A batch of two such puts
    Puts,
    /// A transfer as one batch of two increments
    Increments,
    /// A transfer that reads both balances, and writes them if neither has changed
    Transfer,
}

/// Accounts per write of `fill`, which is below etcd's limit of operations.
const FILL_PUTS: usize = 100;

/// One client of a store. Clones share its connections.
trait Store: Clone {
    /// Sets the balances of accounts of one shard to 0.
    async fn open_accounts(&mut self, accounts: &[Bytes]) -> Result<()>;

    /// Runs one operation of `load` on one or both accounts.
    async fn operate(&mut self, load: Load, pair: [Bytes; 2], random: &mut Random) -> Result<()>;
}

async fn measure(args: &Args, stores: Vec<impl Store>) -> Result<Meter> {
    let is_fill = args.load == Load::Fill;
    let meter = &Meter::start((!is_fill).then_some(args.seconds.get()))?;
    let clients = stores.into_iter().cycle().take(args.clients.get());
    let clients = clients.enumerate().map(|(number, mut store)| async move {
        if is_fill {
            for shard in (number..args.accounts.shards.get()).step_by(args.clients.get()) {
                for part in args.accounts.of_shard(shard).chunks(FILL_PUTS) {
                    let began = Instant::now();
                    store.open_accounts(part).await?;
                    meter.record(began, Instant::now())?;
                }
            }
            return Result::Ok(());
        }
        let mut random = Random::new()?;
        while let Some(began) = meter.begin() {
            let pair = args.accounts.pair(&mut random);
            store.operate(args.load, pair, &mut random).await?;
            meter.record(began, Instant::now())?;
        }
        Ok(())
    });
    try_join_all(clients).await?;
    Ok(meter.clone())
}

async fn run(args: &Args) -> Result<()> {
    args.accounts.check()?;
    if args.etcd {
        let connections = Connection::open_shared(&args.endpoints, args.clients.get()).await?;
        return report(&measure(args, connections).await?.report()?);
    }
    if args.load == Load::Check {
        return catena::check(&catena::connect(&args.endpoints).await?, &args.accounts).await;
    }
    let shared = 0..CONNECTIONS_PER_ENDPOINT.min(args.clients.get());
    let clients = try_join_all(shared.map(|_| catena::connect(&args.endpoints))).await?;
    report(&measure(args, clients.clone()).await?.report()?)?;
    join_all(clients.into_iter().map(catena_client::Client::close)).await;
    Ok(())
}

fn main() -> ExitCode {
    program::run(run(&Args::parse()))
}
