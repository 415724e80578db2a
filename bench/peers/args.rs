//! The command line.

use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_bench::Workload;
use clap::value_parser;

use crate::BoxError;
use crate::report::loads;
use crate::systems::System;

/// Measure Catena's performance goals beside etcd, Redis, Valkey and Kvrocks
#[derive(Debug, clap::Parser)]
#[command(after_help = "\
Starts each system on loopback in a temporary directory. Rows that need a binary that you omit are
skipped. Progress goes to stderr, the result to stdout.

Examples:
  cargo build --release -p catena-peers --example peers
  cargo build --release  # separately: together with an example, catena gets its test failpoints
  target/release/examples/peers --catena target/release/catena --etcd etcd --redis redis-server \\
      --valkey valkey-server --kvrocks kvrocks --h2load h2load --out docs/performance
  target/release/examples/peers --catena target/release/catena --redis redis-server --only clients
  target/release/examples/peers --catena target/release/catena --only large --large-keys 3000000
  target/release/examples/peers --catena target/release/catena --kvrocks kvrocks \\
      --only large,kvrocks --large-keys 5000000 --large-memory-mib 128
  target/release/examples/peers --catena target/release/catena --redis redis-server \\
      --only ycsb --ycsb e")]
pub(crate) struct Args {
    /// The `catena` binary, built with `--release`
    #[arg(long)]
    catena: Option<PathBuf>,
    /// The `etcd` binary
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The `redis-server` binary
    #[arg(long)]
    redis: Option<PathBuf>,
    /// The `valkey-server` binary
    #[arg(long)]
    valkey: Option<PathBuf>,
    /// The `kvrocks` binary
    #[arg(long)]
    kvrocks: Option<PathBuf>,
    /// The `h2load` binary of nghttp2
    #[arg(long)]
    pub(crate) h2load: Option<PathBuf>,
    /// Comma-separated groups of measurements [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "GROUP")]
    only: Vec<Group>,
    /// Rounds of each measurement; the tables show the minimum, median and maximum
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    pub(crate) runs: u64,
    /// Length of one measurement in seconds
    #[arg(long, default_value = "2", value_name = "S", value_parser = seconds)]
    pub(crate) seconds: Duration,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Number of keys in the groups `large` and `kvrocks`
    #[arg(long, default_value_t = 10_000_000, value_name = "KEYS", value_parser = value_parser!(u64).range(1..))]
    pub(crate) large_keys: u64,
    /// Memory of each node and of Kvrocks in the groups `large` and `kvrocks` [default: their own
    /// defaults]
    #[arg(long, value_name = "MIB", value_parser = value_parser!(u64).range(128..1 << 30))]
    pub(crate) large_memory_mib: Option<u64>,
    /// Comma-separated workloads of the group `ycsb`, from a to f [default: all]
    #[arg(long, value_delimiter = ',', value_name = "LETTER", value_parser = ycsb_workload)]
    ycsb: Vec<Workload>,
    /// Skip the plots, and the measurements of latency against throughput
    #[arg(long)]
    pub(crate) no_plots: bool,
    /// Measure failover instead: the longest gap in writes after killing a process, N times per
    /// case
    #[arg(long, value_name = "N", conflicts_with = "only")]
    pub(crate) gaps: Option<usize>,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = Format::Markdown)]
    pub(crate) output: Format,
    /// Write `results.json` and the plots to this directory
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
}

/// A set of measurements that `--only` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Group {
    /// Puts and gets of one client, and of 256 on shared and on separate connections
    Clients,
    /// Latency in an open loop, at fractions of the peak rate
    Latency,
    /// Puts of 4 KiB and 64 KiB
    Values,
    /// Unary gRPC calls from h2load, against etcd
    Grpc,
    /// YCSB's workloads A to F
    Ycsb,
    /// Puts with 64 shards against 1
    Shards,
    /// Gets over --large-keys against gets over --keys
    Large,
    /// Puts and gets over --large-keys through the Redis listener, against Kvrocks
    Kvrocks,
}

/// The values of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Markdown,
    Json,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text
        .parse()
        .ok()
        .filter(|it| (0.01..=86_400.0).contains(it));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or("expected a number from 0.01 to 86400")
}

fn ycsb_workload(letter: &str) -> Result<Workload, &'static str> {
    let mut all = loads::YCSB.into_iter().map(|(workload, _)| workload);
    all.find(|workload| workload.name().strip_prefix("ycsb-") == Some(letter))
        .ok_or("expected a letter from a to f")
}

impl Args {
    /// Returns true if the workload of YCSB is selected.
    pub(crate) fn includes_workload(&self, workload: Workload) -> bool {
        self.ycsb.is_empty() || self.ycsb.contains(&workload)
    }

    /// Returns true if the group is selected.
    pub(crate) fn includes(&self, group: Group) -> bool {
        self.only.is_empty() || self.only.contains(&group)
    }

    /// Returns the system's binary, or `None` if its rows are skipped.
    pub(crate) fn binary(&self, system: System) -> Option<&Path> {
        match system {
            System::Catena => self.catena.as_deref(),
            System::Etcd => self.etcd.as_deref(),
            System::Redis => self.redis.as_deref(),
            System::Valkey => self.valkey.as_deref(),
            System::Kvrocks => self.kvrocks.as_deref(),
        }
    }

    /// Treats a peer's binary that does not exist as omitted, and reports the omitted ones.
    pub(crate) fn drop_missing_binaries(&mut self) -> Result<(), BoxError> {
        if let Some(path) = self.catena.as_deref().filter(|path| !exists(path)) {
            let help = "build it with `cargo build --release`";
            return Err(format!("--catena {} does not exist: {help}", path.display()).into());
        }
        for (flag, binary) in [
            ("--catena", &mut self.catena),
            ("--etcd", &mut self.etcd),
            ("--redis", &mut self.redis),
            ("--valkey", &mut self.valkey),
            ("--kvrocks", &mut self.kvrocks),
            ("--h2load", &mut self.h2load),
        ] {
            let why = match binary.take_if(|path| !exists(path)) {
                Some(path) => format!("{} does not exist", path.display()),
                None if binary.is_none() => "is not given".to_owned(),
                None => continue,
            };
            eprintln!("{flag} {why}: skipping the rows that need it");
        }
        if (System::REPLICATED.iter()).all(|system| self.binary(*system).is_none()) {
            return Err("pass at least one of --catena, --etcd, --redis and --valkey".into());
        }
        Ok(())
    }
}

/// Returns true if `program` is a file, or a bare name that is found in `PATH`.
fn exists(program: &Path) -> bool {
    if program.components().count() > 1 {
        return program.is_file();
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}
