//! `INFO`, and the statistics that it reports.
//!
//! Clients send `INFO` when they connect and probes send it during an outage, so it never fails and
//! waits only briefly for the cluster. It shows a user no more than the other interfaces do.
//!
//! A command may run several times before it commits, so it is counted by its reply.

mod census;
mod clients;
pub(crate) mod load;

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::node_quotas::PrefixStatus;
use catena_proto::range::KeyRange;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use self::census::{Census, Count};
use self::load::{Sender, Trace, Traces};
use crate::commands::config::Maxmemory;
use crate::commands::{Call, Spec};
use crate::commit::Executor;
use crate::eval::Unit;
use crate::reply::Reply;
use crate::sentinel::{Address, Sentinel};
use crate::server::{DatabaseQuotas, Node};
use crate::{Store, commands};

pub(crate) use catena_composite::DATABASE_ROWS;

pub(crate) use self::clients::{Clients, Description, NetBytes, Registration, Wait};

/// Time for which `INFO` waits for the cluster before it reports what it knew before.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum time between two requests for the routes, whose size grows with the cluster.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a listener that its connections report on.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) node: Node,
    /// The store that acts as the node itself.
    pub(crate) internal: Store,
    pub(crate) clients: Arc<Clients>,
    pub(crate) totals: Arc<Totals>,
    pub(crate) sentinel: Sentinel,
    pub(crate) database_quotas: OnceLock<Box<dyn DatabaseQuotas>>,
    census: Census,
    replicas: Replicas,
    started: Instant,
}

/// The user who sent `INFO`.
#[derive(Debug)]
pub(crate) struct Viewer {
    pub(crate) executor: Executor,
    /// The parts of [`DATABASE_ROWS`] that the user may read.
    pub(crate) readable: Vec<KeyRange>,
    /// True if the user may read the node's metrics.
    pub(crate) is_monitor: bool,
    /// The quota of the selected database.
    pub(crate) quota: Option<PrefixStatus>,
}

impl Listener {
    pub(crate) fn new(internal: Store, node: Node) -> Self {
        let address = Address {
            host: node.host.clone(),
            port: node.port,
        };
        Self {
            sentinel: Sentinel::new(address),
            node,
            internal,
            clients: Arc::default(),
            totals: Arc::default(),
            database_quotas: OnceLock::new(),
            census: Census::default(),
            replicas: Replicas::default(),
            started: Instant::now(),
        }
    }

    /// Returns the reply to `INFO` with the arguments `wanted`.
    pub(crate) async fn info(&self, wanted: &[Bytes], viewer: Viewer) -> Reply {
        let is_named = |name: &str| {
            wanted
                .iter()
                .any(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))
        };
        let is_all = is_named("all") || is_named("everything");
        let is_default = is_all || wanted.is_empty() || is_named("default");
        let is_wanted =
            |section: &str| is_named(section) || is_all || is_default && section != "Commandstats";
        let count = async {
            if !is_wanted("Keyspace") && !is_wanted("Catena") {
                return Count::default();
            }
            let store = &viewer.executor.store;
            self.census.count(store, &viewer.readable).await
        };
        let replicas = async {
            if !is_wanted("Replication") {
                return 0;
            }
            self.replicas.count(&self.internal).await
        };
        let (count, replicas) = futures::join!(count, replicas);

        let mut text = String::new();
        for (section, fields) in self.sections(&viewer, &count, replicas) {
            if is_wanted(section) {
                let gap = if text.is_empty() { "" } else { "\r\n" };
                text.extend([gap, "# ", section, "\r\n"]);
                text.extend(fields.split_whitespace().flat_map(|field| [field, "\r\n"]));
            }
        }
        Reply::plain_text(text)
    }

    fn memory_fields(&self, viewer: &Viewer) -> String {
        let size = |name: &str, bytes: u64| {
            let mib = bytes as f64 / f64::from(1 << 20);
            format!(" {name}:{bytes} {name}_human:{mib:.2}M")
        };
        let maxmemory = Maxmemory::of(viewer.quota.as_ref());
        let mut fields = size("maxmemory", maxmemory.bytes);
        fields.extend([" maxmemory_policy:", maxmemory.policy_name()]);
        if viewer.is_monitor {
            let resident = (self.node.resident_bytes)();
            // Dashboards divide `used_memory` by `maxmemory`, so both must measure the same thing.
            let limited = viewer.quota.as_ref().filter(|_| maxmemory.bytes > 0);
            let used = limited.map(|quota| quota.used_bytes).or(resident);
            fields.extend(used.map(|bytes| size("used_memory", bytes)));
            fields.extend(resident.map(|bytes| format!(" used_memory_rss:{bytes}")));
        }
        fields
    }

    /// Returns each section's name, and its fields separated by spaces.
    fn sections(
        &self,
        viewer: &Viewer,
        count: &Count,
        replicas: usize,
    ) -> [(&'static str, String); 10] {
        let stats = &viewer.executor.resources.counters;
        let server = format!(
            "redis_version:{} catena_version:{} redis_mode:standalone arch_bits:{} \
             tcp_port:{} uptime_in_seconds:{} uptime_in_days:{}",
            self.node.version,
            env!("CARGO_PKG_VERSION"),
            usize::BITS,
            self.node.local.port(),
            self.started.elapsed().as_secs(),
            self.started.elapsed().as_secs() / 86_400,
        );
        let mut clients = format!(
            "connected_clients:{} {}",
            stats.connections.get(),
            self.clients.state_fields()
        );
        let mut totals = format!(
            "total_commands_processed:{} evicted_keys:{}",
            stats.commands.get(),
            viewer.quota.as_ref().map_or(0, |quota| quota.evicted_keys),
        );
        let mut commands = String::new();
        if viewer.is_monitor {
            clients += &format!(" maxclients:{}", self.node.clients_max);
            totals += &format!(
                " total_connections_received:{} rejected_connections:{} {} {}",
                self.clients.accepted(),
                self.node.rejected.load(Ordering::Relaxed),
                self.totals.lookup_fields(),
                viewer.executor.resources.feed.info_fields(),
            );
            commands = self.totals.command_fields();
        }
        let persistence = "loading:0 async_loading:0 aof_enabled:1".to_owned();
        // Every node accepts writes, which standalone clients and load balancers read from this.
        let replication = format!("role:master connected_slaves:{replicas}");
        [
            ("Server", server),
            ("Clients", clients),
            ("Memory", self.memory_fields(viewer)),
            ("Persistence", persistence),
            ("Stats", totals),
            ("Replication", replication),
            ("Commandstats", commands),
            ("Cluster", "cluster_enabled:0".to_owned()),
            ("Catena", count.age_field()),
            ("Keyspace", count.database_fields()),
        ]
    }
}

/// The last result, and the time at which it was requested.
#[derive(Debug, Default)]
struct Replicas(Mutex<Option<(usize, Instant)>>);

impl Replicas {
    /// Returns the number of members beside the head in the shortest chain of any database.
    async fn count(&self, store: &Store) -> usize {
        if let Some((count, requested)) = &mut *self.0.lock() {
            if requested.elapsed() < REFRESH_INTERVAL {
                return *count;
            }
            *requested = Instant::now();
        }
        let refresh = async {
            let client = store.client().await.ok()?;
            // A client that sends nothing to a chain would not notice its changes.
            client.learn_all_routes().await.ok()?;
            let chains = client.chains().into_iter();
            let chains = chains.filter(|chain| chain.range.overlap(&DATABASE_ROWS).is_some());
            let members = chains.map(|chain| chain.members.len()).min()?;
            Some(members.saturating_sub(1))
        };
        let refreshed = timeout(WAIT_TIMEOUT, Box::pin(refresh)).await;
        let mut last = self.0.lock();
        if let Ok(Some(count)) = refreshed {
            *last = Some((count, Instant::now()));
        }
        last.map_or(0, |(count, _)| count)
    }
}

/// The counts of one listener.
#[derive(Debug)]
pub(crate) struct Totals {
    /// In the order of [`commands::all`].
    commands: Vec<CommandTotals>,
    hits: AtomicU64,
    misses: AtomicU64,
}

#[derive(Debug, Default)]
struct CommandTotals {
    calls: AtomicU64,
    /// The time from the arrival of the calls to their replies.
    time_us: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
}

impl Default for Totals {
    fn default() -> Self {
        Self {
            commands: commands::all()
                .iter()
                .map(|_| CommandTotals::default())
                .collect(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }
}

impl Totals {
    fn of(&self, spec: &Spec) -> Option<&CommandTotals> {
        self.commands.get(commands::all().element_offset(spec)?)
    }

    fn lookup_fields(&self) -> String {
        let (hits, misses) = (self.hits.load(Relaxed), self.misses.load(Relaxed));
        format!("keyspace_hits:{hits} keyspace_misses:{misses}")
    }

    fn command_fields(&self) -> String {
        let field = |(spec, totals): (&Spec, &CommandTotals)| {
            let (calls, time_us) = (totals.calls.load(Relaxed), totals.time_us.load(Relaxed));
            let (rejected, failed) = (totals.rejected.load(Relaxed), totals.failed.load(Relaxed));
            let (name, mean_us) = (spec.name, time_us as f64 / calls.max(1) as f64);
            (calls + rejected > 0).then(|| {
                format!(
                    "cmdstat_{name}:calls={calls},usec={time_us},usec_per_call={mean_us:.2},\
                     rejected_calls={rejected},failed_calls={failed} "
                )
            })
        };
        let commands = commands::all().iter().zip(&self.commands);
        commands.filter_map(field).collect()
    }

    fn add_lookups(&self, lookup: &Lookup, reply: &Reply) {
        let (keys, hits) = match (lookup, reply) {
            (Lookup::Value, Reply::Bulk(_)) => (1, 1),
            (Lookup::Value, Reply::Null) => (1, 0),
            (Lookup::Value, Reply::Array(values)) => {
                let found = values.iter().filter(|value| **value != Reply::Null);
                (values.len() as u64, found.count() as u64)
            }
            (Lookup::Existing(keys), Reply::Integer(found)) => (*keys, found.unsigned_abs()),
            (Lookup::Ttl, Reply::Integer(ttl)) => (1, u64::from(*ttl != -2)),
            (Lookup::Type, Reply::Status(name)) => (1, u64::from(name != "none")),
            (Lookup::Block(lookups), Reply::Array(replies)) => {
                let pairs = lookups.iter().zip(replies);
                return pairs.for_each(|(lookup, reply)| self.add_lookups(lookup, reply));
            }
            _ => return,
        };
        self.hits.fetch_add(hits, Relaxed);
        if keys > hits {
            self.misses.fetch_add(keys - hits, Relaxed);
        }
    }
}

/// The way in which a reply shows whether its command found its keys.
#[derive(Debug)]
enum Lookup {
    None,
    /// A value or null, or an array of them.
    Value,
    /// The number of keys that exist, out of this many.
    Existing(u64),
    Ttl,
    Type,
    /// The replies of a `MULTI` block.
    Block(Vec<Lookup>),
}

impl Lookup {
    fn of(unit: &Unit) -> Self {
        match unit {
            Unit::Call(call) => Self::of_call(call),
            Unit::Exec(exec) => Self::Block(exec.units.iter().map(Self::of).collect()),
            _ => Self::None,
        }
    }

    fn of_call(call: &Call) -> Self {
        match call.spec().name {
            "get" | "getdel" | "getex" | "getset" | "mget" => Self::Value,
            "exists" | "touch" => Self::Existing(call.rows().count() as u64),
            "expiretime" | "pexpiretime" | "pttl" | "ttl" => Self::Ttl,
            "type" => Self::Type,
            _ => Self::None,
        }
    }
}

/// A command that was admitted, and the time of its arrival.
type Arrival = (&'static Spec, Instant);

/// The commands of one connection that have no reply yet.
#[derive(Debug)]
pub(crate) struct Tally {
    totals: Arc<Totals>,
    /// The last command, until it is queued or has its reply.
    current: Option<Arrival>,
    /// One entry for each unit that the connection has queued.
    queued: VecDeque<(Option<Arrival>, Lookup, Trace)>,
    pub(crate) traces: Traces,
}

impl Tally {
    pub(crate) fn new(totals: &Arc<Totals>) -> Self {
        Self {
            totals: Arc::clone(totals),
            current: None,
            queued: VecDeque::new(),
            traces: Traces::default(),
        }
    }

    pub(crate) const fn on_admitted(&mut self, spec: &'static Spec, arrived: Instant) {
        self.current = Some((spec, arrived));
    }

    pub(crate) fn on_rejected(&self, spec: &Spec) {
        if let Some(totals) = self.totals.of(spec) {
            totals.rejected.fetch_add(1, Relaxed);
        }
    }

    /// Records that the last command has become `unit`.
    pub(crate) fn on_queued(&mut self, unit: &Unit, is_in_block: bool) {
        let trace = self.traces.begin(unit, is_in_block);
        self.queued
            .push_back((self.current.take(), Lookup::of(unit), trace));
    }

    /// Counts the reply, of `bytes`, to the oldest queued unit or, if there is none, to the last
    /// command.
    pub(crate) fn on_reply(&mut self, reply: &Reply, bytes: usize, now: Instant, to: &Sender<'_>) {
        let (arrival, lookup, trace) = self.queued.pop_front().unwrap_or_else(|| {
            let trace = self.traces.begin(&Unit::Ready(Reply::Null), false);
            (self.current.take(), Lookup::None, trace)
        });
        self.traces.finish(to, trace, arrival, bytes, now);
        self.totals.add_lookups(&lookup, reply);
        if let Some((spec, arrived)) = arrival
            && let Some(totals) = self.totals.of(spec)
        {
            totals.calls.fetch_add(1, Relaxed);
            let time_us = (now - arrived).as_micros() as u64;
            totals.time_us.fetch_add(time_us, Relaxed);
            if matches!(reply, Reply::Error(..)) {
                totals.failed.fetch_add(1, Relaxed);
            }
        }
    }
}
