//! `catena bench`: parses the flags, and sets up the clients and the load.

use std::path::PathBuf;
use std::time::Duration;

use catena_bench::sdk::{measure, preload};
use catena_bench::{
    Content, Distribution, Load, Order, PRELOAD_WORKERS, Values, Window, Workload, process_stats,
};
use catena_client::{Client, Options, ReadFrom};
use catena_proto::limits;
use tokio::task::JoinError;

use super::report::Report;
use super::{idle, servers};
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::runtime::{run_multi_threaded, run_single_threaded};

/// Minimum timeout of a write under `--gap`, which has to outlast the outage that it measures.
const GAP_TIMEOUT_MIN: Duration = Duration::from_secs(60);
/// The time under load before the measurement starts; see [`Load::warm_up`].
const WARM_UP: Duration = Duration::from_secs(1);
/// A worker's pause after an error; see [`Load::error_backoff`]. It is much shorter than any outage
/// that `--gap` is meant to measure.
const ERROR_BACKOFF: Duration = Duration::from_millis(1);

/// Arguments of `catena bench`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The benchmark overwrites keys in the cluster: bench/NNNNNNNNNN, or 16 hex digits with --spread. It
starts with one second of warm-up that is not counted. Progress goes to stderr, the result to
stdout.

The workloads ycsb-a to ycsb-f are YCSB's core workloads:
  ycsb-a  50% reads, 50% updates       ycsb-d  95% reads of the latest keys, 5% inserts
  ycsb-b  95% reads, 5% updates        ycsb-e  95% scans of 1 to 100 rows, 5% inserts
  ycsb-c  only reads                   ycsb-f  50% reads, 50% read-modify-writes
Their keys are bench/user and 16 hex digits, or only the digits with --spread. A key is read only
after its insert is acknowledged. A read-modify-write is a get and a put, and counts as one
operation. Unlike in YCSB, a record is one value of --value-size bytes instead of ten fields of 100
bytes, so an update replaces all of it. Inserted keys remain, and the next run overwrites them.

Server CPU and memory are measured for the cluster's processes on this machine, or for those given
by --server-pids or --ready-file. They are null if there are none.

Examples:
  catena bench --workload put --clients 64
  catena bench --workload get --clients 256 --spread --distribution zipf
  catena bench --workload put --rate 5000 --seconds 30 --output json
  catena bench --workload ycsb-a --value-size 1000
  catena bench --workload ycsb-e --keys 1000000 --output json
  catena bench --workload get --values json --value-size 1024 --preload-order random
  catena bench --clients 256 --own-connections
  catena bench --idle --seconds 30
  catena bench --gap --seconds 20           # kill a node meanwhile to measure failover")]
pub(crate) struct Args {
    /// Kind of operations
    #[arg(long, value_enum, default_value_t = Workload::Put)]
    workload: Workload,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(super) clients: u32,
    /// Operations in flight per client
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(super) pipeline: u32,
    /// Connections per node, shared by all clients
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(super) connections: u32,
    /// Give each client its own connections and sessions, as separate programs would have
    #[arg(long, conflicts_with_all = ["connections", "gap"])]
    pub(super) own_connections: bool,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 100, value_name = "BYTES")]
    pub(super) value_size: usize,
    /// Kind of data in the values, which differ between keys
    #[arg(long, value_enum, default_value_t = Content::Random, value_name = "KIND")]
    values: Content,
    /// TTL of the keys of the workload `expiring`
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = crate::cli::arguments::duration)]
    ttl: Duration,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(super) keys: u64,
    /// Length of the measurement in seconds
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(super) seconds: u64,
    /// Open loop: start N operations per second in total, and count latency from the intended start
    /// [default: closed loop]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(super) rate: Option<u64>,
    /// Use keys with evenly distributed hex prefixes, to spread the load over all shards
    #[arg(long)]
    spread: bool,
    /// Popularity distribution of the keys; not for ycsb-d [default: uniform, or zipf for YCSB]
    #[arg(long, value_enum)]
    distribution: Option<Distribution>,
    /// Run a single writer, and report the longest time without an acknowledged write
    #[arg(long, conflicts_with_all = ["rate", "pipeline", "workload", "clients"])]
    pub(super) gap: bool,
    /// Generate no load, and report the servers' idle CPU and memory use
    #[arg(long, conflicts_with_all = ["gap", "rate", "pipeline", "workload", "clients", "own_connections"])]
    idle: bool,
    /// Also report the successful operations of each second
    #[arg(long, conflicts_with = "idle")]
    pub(super) timeline: bool,
    /// Chain members to send reads to
    #[arg(long, value_enum, default_value_t = ReadTarget::Any, value_name = "MEMBER")]
    read_from: ReadTarget,
    /// Do not write all keys before a workload that reads
    #[arg(long)]
    no_preload: bool,
    /// Order in which the keys are written before a workload that reads
    #[arg(long, value_enum, default_value_t = Order::Ascending, value_name = "ORDER")]
    preload_order: Order,
    /// Seed for the choice of keys and values
    #[arg(long, default_value_t = 1, value_name = "SEED")]
    seed: u64,
    /// Comma-separated PIDs of the server processes to measure [default: found by cluster ID]
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "PIDS",
        conflicts_with = "ready_file"
    )]
    server_pids: Option<Vec<u32>>,
    /// Read the server PIDs from the ready file of `catena dev`
    #[arg(long, value_name = "FILE", value_parser = crate::cli::arguments::path())]
    ready_file: Option<PathBuf>,
}

/// The values of `--read-from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ReadTarget {
    /// All members, round-robin
    Any,
    /// Only the tail
    Tail,
}

impl Args {
    /// Returns the workload, which is always `put` under `--gap`.
    pub(super) const fn workload(&self) -> Workload {
        if self.gap {
            Workload::Put
        } else {
            self.workload
        }
    }

    /// Returns the PIDs of the servers whose CPU time and memory are measured.
    fn server_pids(&self, client: &Client) -> Result<Vec<u32>, Failure> {
        let (pids, ready_file) = (self.server_pids.as_deref(), self.ready_file.as_deref());
        servers::server_pids(pids, ready_file, client.cluster())
    }

    fn in_flight(&self) -> usize {
        usize::try_from(self.clients.saturating_mul(self.pipeline)).unwrap_or(usize::MAX)
    }

    fn load(&self) -> Load {
        let values = Values::new(self.values, self.value_size, self.seed);
        Load {
            workload: self.workload(),
            value: values.of(0),
            keys: self
                .workload()
                .keys(self.keys, self.spread, self.distribution)
                .with_values(values)
                .preloaded_in(self.preload_order),
            workers: if self.gap { 1 } else { self.in_flight() },
            rate: self.rate,
            seed: self.seed,
            warm_up: WARM_UP,
            duration: Duration::from_secs(self.seconds),
            window: Window::Completed,
            error_backoff: ERROR_BACKOFF,
            ttl: self.ttl,
        }
    }
}

/// Runs `catena bench`.
pub(crate) fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    if args.value_size > limits::VALUE_BYTES_MAX {
        return Err(Failure::usage(
            format!("--value-size {}", args.value_size),
            format!("values are limited to {} bytes", limits::VALUE_BYTES_MAX),
            "choose a smaller size",
        ));
    }
    if let (Workload::YcsbD, Some(distribution)) = (args.workload, args.distribution) {
        return Err(Failure::usage(
            format!("--distribution {}", distribution.name()),
            "ycsb-d always reads the latest keys",
            "omit --distribution, or use ycsb-b for 95% reads with this distribution",
        ));
    }
    if args.idle {
        let report = run_single_threaded(async {
            // The client is dropped here, so that the servers have no connection to keep alive.
            let pids = args.server_pids(&connect(&args, global).await?)?;
            idle::measure(&pids, args.seconds).await
        });
        return report?.print(output);
    }
    run_multi_threaded(run_load(&args, global))?.print(output)
}

async fn run_load(args: &Args, global: &Global) -> Result<Report, Failure> {
    let panicked = |why: JoinError| Failure::local("bench", why, "report this as a bug");
    let mut clients = vec![connect(args, global).await?];
    let pids = args.server_pids(&clients[0])?;
    let load = args.load();
    if !load.workload.only_writes() && !args.no_preload {
        let result = preload(&clients, &load.keys, &load.value).await;
        let result = result.map_err(panicked)?;
        result.map_err(|error| Failure::write("preloading the keys", &error))?;
    }
    if args.own_connections {
        crate::serve::raise_open_file_limit();
        for _ in 1..args.clients {
            clients.push(connect(args, global).await?);
        }
    }
    let measurement = measure(&clients, &load, &pids).await.map_err(panicked)?;
    if measurement.totals.succeeded == 0
        && let Err(error) = Box::pin(catena_bench::sdk::probe(clients[0].clone(), &load)).await
        && error.security().is_some()
    {
        return Err(Failure::write("bench", &error));
    }
    futures::future::join_all(clients.into_iter().map(Client::close)).await;
    if measurement.totals.succeeded == 0 {
        let why = measurement.totals.first_error;
        let why = why.unwrap_or_else(|| "no operation completed".into());
        let help = "check the cluster with `catena status`";
        return Err(Failure {
            retryable: true,
            ..Failure::new(Exit::Unavailable, "unreachable", "bench", why, help)
        });
    }
    let memory = process_stats::largest_peak_memory_mib(&pids);
    Ok(Report::new(args, &load, &measurement, memory))
}

async fn connect(args: &Args, global: &Global) -> Result<Client, Failure> {
    let options = Options {
        timeout: if args.gap {
            global.timeout.max(GAP_TIMEOUT_MIN)
        } else {
            global.timeout
        },
        connect_timeout: global.timeout,
        read_from: match args.read_from {
            ReadTarget::Any => ReadFrom::Any,
            ReadTarget::Tail => ReadFrom::Tail,
        },
        connections_per_node: usize::try_from(args.connections).unwrap_or(1),
        in_flight_max: args.in_flight().max(PRELOAD_WORKERS),
        ..Options::default()
    };
    let client = global.connect(options).await?;
    // Fetch all routes now, so that no measured operation includes a lookup.
    let routes = client.learn_all_routes().await;
    routes.map_err(|error| Failure::read("fetching the routes", &error))?;
    Ok(client)
}
