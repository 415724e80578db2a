//! The command line, and the generator's parameters that follow from it.

use std::net::SocketAddr;
use std::num::{NonZeroU64, NonZeroUsize};
use std::time::Duration;

use catena_bench::{Content, Distribution, Keys, Load, Order, Values, Window, Workload};
use clap::{Parser, ValueEnum};

/// Runs one task against one store, and overwrites its keys that contain bench/.
#[derive(Debug, Parser)]
#[command(after_help = "Example:\n  load fill --protocol etcd --endpoints 127.0.0.1:2379")]
pub(crate) struct Args {
    pub(crate) task: Task,
    #[arg(long)]
    pub(crate) protocol: Protocol,
    /// Comma-separated IP:PORT addresses, without TLS
    #[arg(long, required = true, value_delimiter = ',')]
    pub(crate) endpoints: Vec<SocketAddr>,
    /// Comma-separated PIDs of the servers, whose CPU time is measured
    #[arg(long, value_delimiter = ',')]
    pub(crate) server_pids: Vec<u32>,

    /// Clients, each with one operation in flight; or watchers, each with a stream
    #[arg(long, default_value = "1")]
    pub(crate) clients: NonZeroUsize,
    /// Instances of the store's client library, which the clients share [default: one each]
    #[arg(long)]
    pub(crate) pool: Option<NonZeroUsize>,
    /// sdk: Connections of each instance to each node
    #[arg(long, default_value = "1")]
    pub(crate) connections: NonZeroUsize,
    /// sdk: Time limit of an operation [default: that of the SDK]
    #[arg(long)]
    pub(crate) timeout_s: Option<u64>,
    /// etcd: Each instance uses one endpoint, instead of all in turn
    #[arg(long)]
    pub(crate) pinned: bool,
    /// resp: Replicas that each write waits for with WAIT
    #[arg(long, default_value = "0")]
    pub(crate) wait_replicas: u32,
    /// resp: Wait with WAITAOF instead, until the primary and those replicas have synced the write
    #[arg(long)]
    pub(crate) wait_aof: bool,
    /// resp: Comma-separated commands. The words {value} and {number} are random, and so is {key}
    /// at the end of a word, which is below --keys
    #[arg(long, value_delimiter = ',', default_value = "PING")]
    pub(crate) commands: Vec<String>,

    /// The workload to run, or to fill the keys for
    #[arg(long, default_value = "put")]
    pub(crate) workload: Workload,
    /// Distinct keys, or accounts
    #[arg(long, default_value = "100000")]
    pub(crate) keys: NonZeroU64,
    /// Text before each key
    #[arg(long, default_value = "")]
    prefix: String,
    /// Use keys with evenly distributed hex prefixes
    #[arg(long)]
    spread: bool,
    /// Popularity of the keys [default: that of the workload]
    #[arg(long)]
    distribution: Option<Distribution>,
    /// Order in which `fill` writes the keys
    #[arg(long, default_value = "random")]
    pub(crate) order: Order,
    /// Size of each random value
    #[arg(long, default_value = "100")]
    value_bytes: usize,
    /// Shards of the accounts, which must start at bench/0001/, bench/0002/ and so on
    #[arg(long, default_value = "8")]
    pub(crate) shards: NonZeroU64,
    /// Transfer within one shard, instead of between two
    #[arg(long)]
    pub(crate) one_shard: bool,

    /// Operations per second in an open loop [default: a closed loop]
    #[arg(long)]
    pub(crate) rate: Option<NonZeroU64>,
    /// Time under load before the measurement, which opens connections and sessions
    #[arg(long, default_value = "500")]
    pub(crate) warm_up_ms: u64,
    /// Length of the measurement
    #[arg(long, default_value = "1000")]
    pub(crate) duration_ms: NonZeroU64,
    /// Seed of the choice of keys. With a repeated one, a run finds its keys in the caches
    #[arg(long, default_value = "1")]
    pub(crate) seed: u32,
    /// Count failed operations instead of failing, and abandon those in flight at the end
    #[arg(long)]
    pub(crate) overload: bool,
    /// Print "connected" to stderr, and start when stdin is closed
    #[arg(long)]
    pub(crate) await_start: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Protocol {
    /// Catena's Rust SDK
    Sdk,
    /// etcd's gRPC API
    Etcd,
    /// Redis's protocol, at the first endpoint
    Resp,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Task {
    /// Write every key once, which the tasks that read need
    Fill,
    /// Measure --workload
    Workload,
    /// etcd: Measure Kubernetes' update: compare `mod_revision`, then put, else get
    Update,
    /// etcd: Measure puts of the same key by all clients
    HotPut,
    /// etcd: Measure one put at a time, until each watcher has it
    Watch,
    /// Set every balance to 0, which the transfers need
    OpenAccounts,
    /// sdk, etcd: Measure transfers that read two balances, and write them if neither has changed
    Transfer,
    /// sdk: Measure transfers as one batch of two increments
    Increments,
    /// sdk: Check that the balances add up to 0
    CheckAccounts,
    /// Measure small puts and gets in turn, at --rate; with sdk also short scans and new watches
    Bystander,
    /// sdk, etcd: Hold a lock or a lease, and report whether it was lost
    Hold,
    /// sdk: Measure scans of all keys
    FullScan,
    /// sdk: Measure the messages that watchers of all keys receive
    Follow,
    /// resp: Measure a script that only computes
    Script,
    /// resp: Measure --commands, which each client sends in turn
    Commands,
    /// resp: Measure one push at a time, until a blocked pop at the last endpoint has it
    Handoff,
}

impl Args {
    pub(crate) fn values(&self) -> Values {
        Values::new(Content::Random, self.value_bytes, 1)
    }

    /// Returns the keys. Those that a run inserts differ from those of every other seed.
    pub(crate) fn keys(&self) -> Keys {
        let count = self.keys.get();
        let keys = self.workload.keys(count, self.spread, self.distribution);
        keys.under(self.prefix.clone().leak().as_bytes())
            .inserting_after(u64::from(self.seed) << 32)
    }

    pub(crate) fn load(&self) -> Load {
        let values = self.values();
        Load {
            workload: self.workload,
            value: values.of(0),
            keys: self.keys().with_values(values),
            workers: self.clients.get(),
            rate: self.rate.map(NonZeroU64::get),
            seed: self.seed.into(),
            warm_up: Duration::from_millis(self.warm_up_ms),
            duration: Duration::from_millis(self.duration_ms.get()),
            // Some stores take seconds for a large write; the slowest must not be left out.
            window: if self.overload {
                Window::Completed
            } else {
                Window::Started
            },
            error_backoff: Duration::from_millis(1),
            ttl: Duration::from_secs(10),
        }
    }
}
