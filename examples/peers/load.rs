//! Connections to each system, and one measurement with the load generator of `catena bench`.

use std::time::Duration;

use bytes::Bytes;
use catena_bench::{
    self as bench, Connection, Distribution, Keys, Load, Window, Workload, random_value,
};
use catena_client::{Client, Options};
use redis::aio::MultiplexedConnection;

use crate::BoxError;
use crate::etcd::Etcd;
use crate::servers::{Servers, System};

/// See [`Load::warm_up`].
const WARM_UP: Duration = Duration::from_millis(1_500);
/// Timeout of Redis's `WAIT`, after which it returns even if the replicas lack the write.
const REDIS_WAIT_MS: u32 = 2_000;

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) workload: Workload,
    pub(crate) clients: usize,
    /// Connections that the clients share (per node for Catena); 0 gives each client its own.
    pub(crate) connections: usize,
    pub(crate) value_bytes: usize,
    pub(crate) keys: u64,
    /// The number of the first key. Large values use separate keys, so that no read returns one.
    pub(crate) first_key: u64,
    pub(crate) duration: Duration,
    /// Operations per second for an open loop.
    pub(crate) rate: Option<f64>,
}

impl Scenario {
    /// Returns a closed loop that writes 100-byte values over 8 shared connections.
    pub(crate) const fn puts(clients: usize, keys: u64, duration: Duration) -> Self {
        Self {
            workload: Workload::Put,
            clients,
            connections: 8,
            value_bytes: 100,
            keys,
            first_key: 0,
            duration,
            rate: None,
        }
    }

    pub(crate) fn load(&self) -> Load {
        Load {
            workload: self.workload,
            keys: Keys::new(self.keys, false, Distribution::Uniform).starting_at(self.first_key),
            value: random_value(self.value_bytes, 1),
            workers: self.clients,
            rate: self.rate.map(|rate| (rate as u64).max(1)),
            seed: 1,
            warm_up: WARM_UP,
            duration: self.duration,
            // Some systems take seconds for a large write; the slowest must not be left out.
            window: Window::Started,
            error_backoff: Duration::from_millis(1),
        }
    }
}

/// The result of one measurement. CPU times are per operation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) server_cpu_us: f64,
    pub(crate) client_cpu_us: f64,
    pub(crate) errors: u64,
}

/// A client of one of the systems.
#[derive(Clone)]
pub(crate) enum AnyClient {
    Catena(Client),
    Etcd(Etcd),
    Redis(MultiplexedConnection),
}

impl AnyClient {
    pub(crate) async fn connect(servers: &Servers, connections: usize) -> Result<Self, BoxError> {
        Ok(match servers.system {
            System::Catena => {
                let options = Options {
                    connections_per_node: connections,
                    ..Options::default()
                };
                Self::Catena(Client::connect(servers.endpoints.clone(), options).await?)
            }
            System::Etcd => Self::Etcd(Etcd::new(&servers.endpoints)?),
            System::Redis => {
                let client = redis::Client::open(servers.endpoints[0].as_str())?;
                Self::Redis(client.get_multiplexed_async_connection().await?)
            }
        })
    }
}

impl Connection for AnyClient {
    type Error = BoxError;

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), BoxError> {
        match self {
            Self::Catena(client) => drop(Client::put(client, key, value).await?),
            Self::Etcd(client) => client.put(key, value).await?,
            Self::Redis(connection) => {
                let mut pipeline = redis::pipe();
                pipeline.cmd("SET").arg(&key[..]).arg(&value[..]).ignore();
                pipeline.cmd("WAIT").arg(2).arg(REDIS_WAIT_MS);
                let (replicas,): (u32,) = pipeline.query_async(connection).await?;
                if replicas < 2 {
                    return Err(format!("only {replicas} replicas acknowledged the write").into());
                }
            }
        }
        Ok(())
    }

    /// Fails if the key is missing, since every key was preloaded.
    async fn get(&mut self, key: Bytes) -> Result<(), BoxError> {
        let exists = match self {
            Self::Catena(client) => Client::get(client, key).await?.is_some(),
            Self::Etcd(client) => client.get(key).await?,
            Self::Redis(connection) => {
                let mut get = redis::cmd("GET");
                let value: Option<Vec<u8>> = get.arg(&key[..]).query_async(connection).await?;
                value.is_some()
            }
        };
        match exists {
            true => Ok(()),
            false => Err("a preloaded key is missing".into()),
        }
    }

    async fn scan(&mut self, _: Bytes, _: u64) -> Result<(), BoxError> {
        Err("scans are not part of the comparison".into())
    }
}

/// Opens the connections of a scenario. Redis's `WAIT` blocks its whole connection, so each Redis
/// writer gets its own.
async fn connect(servers: &Servers, scenario: &Scenario) -> Result<Vec<AnyClient>, BoxError> {
    let is_redis_put = (servers.system, scenario.workload) == (System::Redis, Workload::Put);
    let shared = scenario.connections.min(scenario.clients);
    let (count, connections_each) = match servers.system {
        _ if scenario.connections == 0 || is_redis_put => (scenario.clients, 1),
        // One SDK client holds all connections.
        System::Catena => (1, shared),
        System::Etcd | System::Redis => (shared, 1),
    };
    let mut clients = Vec::with_capacity(count);
    for _ in 0..count {
        clients.push(AnyClient::connect(servers, connections_each).await?);
    }
    Ok(clients)
}

async fn close(clients: Vec<AnyClient>) {
    for client in clients {
        if let AnyClient::Catena(client) = client {
            client.close().await;
        }
    }
}

/// Writes a 100-byte value to each of the first `keys` keys.
pub(crate) async fn preload(servers: &Servers, keys: u64) -> Result<(), BoxError> {
    let scenario = Scenario::puts(bench::PRELOAD_WORKERS, keys, Duration::ZERO);
    let (clients, load) = (connect(servers, &scenario).await?, scenario.load());
    bench::preload(&clients, &load.keys, &load.value).await??;
    close(clients).await;
    Ok(())
}

/// Runs a scenario once.
pub(crate) async fn measure(servers: &Servers, scenario: Scenario) -> Result<Sample, BoxError> {
    let clients = connect(servers, &scenario).await?;
    let result = bench::measure(&clients, &scenario.load(), &servers.pids).await?;
    close(clients).await;
    let totals = &result.totals;
    let errors = totals.errors + totals.unknown;
    if let Some(why) = &totals.first_error {
        let system = servers.system.name();
        eprintln!("{system}: {errors} errors after the warm-up; first error: {why}");
    }
    let per_operation = |cpu: Option<Duration>| {
        cpu.unwrap_or_default().as_secs_f64() * 1e6 / totals.succeeded.max(1) as f64
    };
    Ok(Sample {
        per_second: totals.succeeded as f64 / result.elapsed.as_secs_f64(),
        p50_us: totals.latency_us(0.5),
        p99_us: totals.latency_us(0.99),
        server_cpu_us: per_operation(result.cpu.servers),
        client_cpu_us: per_operation(result.cpu.client),
        errors,
    })
}
