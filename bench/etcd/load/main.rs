//! The client of `bench/run etcd`. It runs one load against any server of etcd's API, and prints the
//! result as JSON. The first error or wrong response ends it without a result.
//!
//! It has a package of its own, so that building it compiles neither the servers nor the
//! dependencies of tests.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the client uses the clock, tasks and sockets"
)]

mod grpc;
mod kv;
mod meter;
mod program;
mod random;
mod watch;

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::process::ExitCode;

use clap::{Parser, ValueEnum};

use crate::grpc::Connection;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Runs one load against etcd's API. It overwrites the keys with the prefix /bench/.
#[derive(Clone, Debug, Parser)]
#[command(after_help = "Example:\n  etcd-load fill --endpoints 127.0.0.1:2379")]
struct Args {
    load: Load,
    /// Comma-separated IP:PORT addresses, without TLS
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<SocketAddr>,
    /// Clients, each with one call in flight; or watchers, each with a stream
    #[arg(long, default_value = "1")]
    clients: NonZeroUsize,
    /// Keys, which are divided among the clients
    #[arg(long, default_value = "100000")]
    keys: NonZeroUsize,
    /// Size of each random value
    #[arg(long, default_value = "1024")]
    value_bytes: u32,
    /// Length of the measurement, after the warm-up
    #[arg(long, default_value = "2")]
    seconds: NonZeroU32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Load {
    /// Write every key once, which the other loads need
    Fill,
    /// Kubernetes' update: compare `mod_revision`, then put, else get
    Update,
    /// A put
    Put,
    /// A put of the same key by all clients
    HotPut,
    /// A linearizable read of one key
    Range,
    /// One put at a time, timed until each watcher has it
    Watch,
}

async fn run(args: &Args) -> Result<()> {
    let connections = Connection::open_shared(&args.endpoints, args.clients.get());
    let connections = connections.await?.into_iter().cycle();
    let clients = Vec::from_iter(connections.take(args.clients.get()));
    program::report(&match args.load {
        Load::Watch => watch::run(args, clients).await?.report()?,
        _ => kv::run(args, clients).await?,
    })
}

fn main() -> ExitCode {
    program::run(run(&Args::parse()))
}
