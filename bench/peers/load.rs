//! One measurement with the load generator of `catena bench`.

use std::time::Duration;

use catena_bench::{self as bench, Content, Keys, Load, Values, Window, Workload};
use futures::future::join_all;
use serde::Serialize;

use crate::BoxError;
use crate::systems::System;
use crate::systems::client::AnyClient;
use crate::systems::servers::Servers;

/// The size of a value, unless a scenario is about larger ones.
pub(crate) const VALUE_BYTES: usize = 100;
/// The number of clients, unless a scenario is about another number.
const CLIENTS: usize = 256;
/// The number of connections to each server that clients share.
const SHARED_CONNECTIONS: usize = 8;
/// See [`Load::warm_up`]. It only has to open connections and sessions: the groups fill the caches.
const WARM_UP: Duration = Duration::from_millis(500);

/// The way in which the clients reach the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Connections {
    /// All clients share a few connections to each server.
    Shared,
    /// Each client has its own, like a separate program.
    Separate,
    /// Each client has its own connection to one server, with Redis's protocol.
    Resp,
}

/// The parameters of one measurement.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) workload: Workload,
    pub(crate) keys: Keys,
    pub(crate) clients: usize,
    pub(crate) connections: Connections,
    pub(crate) value_bytes: usize,
    pub(crate) warm_up: Duration,
    pub(crate) duration: Duration,
    /// Operations per second for an open loop.
    pub(crate) rate: Option<f64>,
    /// The seed of the choice of keys. With a repeated one, a run finds its keys in the caches.
    pub(crate) seed: u64,
}

impl Scenario {
    /// Returns a closed loop of 256 clients on shared connections, with 100-byte values.
    pub(crate) const fn new(workload: Workload, keys: Keys, duration: Duration) -> Self {
        Self {
            workload,
            keys,
            clients: CLIENTS,
            connections: Connections::Shared,
            value_bytes: VALUE_BYTES,
            warm_up: WARM_UP,
            duration,
            rate: None,
            seed: 0,
        }
    }

    /// Doubles the warm-up, for a scenario that opens hundreds of connections or many sessions.
    pub(crate) fn with_long_warm_up(mut self) -> Self {
        self.warm_up = 2 * WARM_UP;
        self
    }

    pub(crate) fn load(&self) -> Load {
        let values = Values::new(Content::Random, self.value_bytes, 1);
        Load {
            workload: self.workload,
            value: values.of(0),
            keys: self.keys.clone().with_values(values),
            workers: self.clients,
            rate: self.rate.map(|rate| (rate as u64).max(1)),
            seed: self.seed,
            warm_up: self.warm_up,
            duration: self.duration,
            // Some systems take seconds for a large write; the slowest must not be left out.
            window: Window::Started,
            error_backoff: Duration::from_millis(1),
            ttl: Duration::from_secs(10),
        }
    }
}

/// The result of one measurement. CPU times are per operation.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) server_cpu_us: Option<f64>,
    pub(crate) client_cpu_us: Option<f64>,
    pub(crate) errors: u64,
}

/// Divides CPU time among `operations`, in microseconds.
pub(crate) fn us_per_operation(cpu: Option<Duration>, operations: u64) -> Option<f64> {
    cpu.map(|cpu| cpu.as_secs_f64() * 1e6 / operations.max(1) as f64)
}

/// Opens the connections of a scenario. Redis's `WAIT` blocks its whole connection, so each Redis
/// writer gets its own.
async fn connect(servers: &Servers, scenario: &Scenario) -> Result<Vec<AnyClient>, BoxError> {
    let shared = SHARED_CONNECTIONS.min(scenario.clients);
    let (count, connections_each) = match servers.system {
        _ if scenario.connections != Connections::Shared => (scenario.clients, 1),
        System::Redis | System::Valkey if scenario.workload != Workload::Get => {
            (scenario.clients, 1)
        }
        // One SDK client holds all connections.
        System::Catena => (1, shared),
        System::Etcd | System::Redis | System::Valkey | System::Kvrocks => (shared, 1),
    };
    let mut clients = Vec::with_capacity(count);
    for _ in 0..count {
        clients.push(match scenario.connections {
            Connections::Resp => AnyClient::connect_resp(servers).await?,
            _ => AnyClient::connect(servers, connections_each).await?,
        });
    }
    Ok(clients)
}

/// Runs a scenario once.
pub(crate) async fn measure(servers: &Servers, scenario: &Scenario) -> Result<Sample, BoxError> {
    let clients = connect(servers, scenario).await?;
    let result = bench::measure(&clients, &scenario.load(), &servers.pids).await?;
    join_all(clients.into_iter().map(AnyClient::close)).await;
    let totals = &result.totals;
    let errors = totals.errors + totals.unknown;
    if let Some(why) = &totals.first_error {
        let system = servers.system.name();
        eprintln!("{system}: {errors} errors after the warm-up; first error: {why}");
    }
    Ok(Sample {
        per_second: totals.succeeded as f64 / result.elapsed.as_secs_f64(),
        p50_us: totals.latency_us(0.5),
        p99_us: totals.latency_us(0.99),
        server_cpu_us: us_per_operation(result.cpu.servers, totals.succeeded),
        client_cpu_us: us_per_operation(result.cpu.client, totals.succeeded),
        errors,
    })
}
