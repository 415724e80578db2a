//! One loop for every system: so many clients, each with one operation in flight, or operations at a given rate.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Client, Options};
use redis::aio::MultiplexedConnection;

use crate::Failed;
use crate::etcd::Etcd;
use crate::pace;
use crate::servers::{Servers, System};

/// Load that is not counted: connections, sessions and caches are made in it.
const WARM_UP: Duration = Duration::from_millis(1_500);
/// Redis answers `WAIT` after this long, even if the replicas have not got it.
const REDIS_WAIT_MS: u32 = 2_000;
/// Clients that write every key first.
const PRELOAD_CLIENTS: usize = 256;

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Put,
    Get,
}

/// One measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) work: Work,
    pub(crate) clients: usize,
    /// Connections (to each node, where a client needs several nodes) that the clients share; 0: each has its own.
    pub(crate) connections: usize,
    pub(crate) value_bytes: usize,
    pub(crate) keys: u64,
    /// The number of the first of them: large values have keys of their own, or later reads would find them.
    pub(crate) first_key: u64,
    pub(crate) length: Duration,
    /// Operations started a second, whether or not earlier ones are answered; latency counts from the intended start.
    pub(crate) rate: Option<f64>,
}

/// What came of it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) server_cpu_us: f64,
    pub(crate) client_cpu_us: f64,
    pub(crate) errors: u64,
}

/// A connection, or one that is shared.
#[derive(Clone)]
pub(crate) enum Line {
    Catena(Client),
    Etcd(Etcd),
    Redis(MultiplexedConnection),
}

impl Line {
    pub(crate) async fn open(servers: &Servers, connections: usize) -> Result<Self, Failed> {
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

    async fn close(self) {
        if let Self::Catena(client) = self {
            client.close().await;
        }
    }

    pub(crate) async fn put(&mut self, key: Bytes, value: &Bytes) -> Result<(), Failed> {
        match self {
            Self::Catena(client) => drop(client.put(key, value.clone()).await?),
            Self::Etcd(client) => client.put(key, value.clone()).await?,
            Self::Redis(line) => {
                let mut both = redis::pipe();
                both.cmd("SET").arg(&key[..]).arg(&value[..]).ignore();
                both.cmd("WAIT").arg(2).arg(REDIS_WAIT_MS);
                let (replicas,): (u32,) = both.query_async(line).await?;
                if replicas < 2 {
                    return Err(format!("{replicas} replicas have the write").into());
                }
            }
        }
        Ok(())
    }

    /// Whether the key was there.
    async fn get(&mut self, key: Bytes) -> Result<bool, Failed> {
        Ok(match self {
            Self::Catena(client) => client.get(key).await?.is_some(),
            Self::Etcd(client) => client.get(key).await?,
            Self::Redis(line) => {
                let mut get = redis::cmd("GET");
                let found: Option<Vec<u8>> = get.arg(&key[..]).query_async(line).await?;
                found.is_some()
            }
        })
    }
}

/// Opens what the clients share, or as many as there are clients. A `WAIT` of Redis holds up its whole connection,
/// so its writers have one each.
async fn open(servers: &Servers, load: &Load) -> Result<Vec<Line>, Failed> {
    let alone = load.connections == 0 || (servers.system, load.work) == (System::Redis, Work::Put);
    let shared = load.connections.min(load.clients);
    let (lines, connections) = match servers.system {
        _ if alone => (load.clients, 1),
        // One client has them all.
        System::Catena => (1, shared),
        System::Etcd | System::Redis => (shared, 1),
    };
    let mut opened = Vec::with_capacity(lines);
    for _ in 0..lines {
        opened.push(Line::open(servers, connections).await?);
    }
    Ok(opened)
}

/// By hand: what the loop costs counts as the clients' CPU time.
fn key(mut at: u64) -> Bytes {
    let mut key = *b"bench/0000000000";
    for digit in key[6..].iter_mut().rev() {
        *digit += (at % 10) as u8;
        at /= 10;
    }
    Bytes::copy_from_slice(&key)
}

/// The finaliser of SplitMix64.
const fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn value(bytes: usize) -> Bytes {
    (0..bytes as u64).map(|at| mix(at) as u8).collect()
}

/// Writes every key, so that reads find something.
pub(crate) async fn preload(
    servers: &Servers,
    keys: u64,
    value_bytes: usize,
) -> Result<(), Failed> {
    let load = Load {
        work: Work::Put,
        clients: PRELOAD_CLIENTS,
        connections: 8,
        value_bytes,
        keys,
        first_key: 0,
        length: Duration::ZERO,
        rate: None,
    };
    let (next, value) = (Arc::new(AtomicU64::new(0)), value(value_bytes));
    let opened = open(servers, &load).await?;
    let mut running = tokio::task::JoinSet::new();
    for client in 0..load.clients {
        let mut line = opened[client % opened.len()].clone();
        let (next, value) = (Arc::clone(&next), value.clone());
        running.spawn(async move {
            loop {
                let at = next.fetch_add(1, Ordering::Relaxed);
                if at >= keys {
                    return Ok::<_, Failed>(());
                }
                line.put(key(at), &value).await?;
            }
        });
    }
    while let Some(done) = running.join_next().await {
        done??;
    }
    for line in opened {
        line.close().await;
    }
    Ok(())
}

/// Measures once.
pub(crate) async fn measure(servers: &Servers, load: Load) -> Result<Figures, Failed> {
    let opened = open(servers, &load).await?;
    let value = value(load.value_bytes);
    let begin = Instant::now() + WARM_UP;
    let end = begin + load.length;
    let pace = load.rate.map(|rate| pace::start(rate, end));
    let mut running = tokio::task::JoinSet::new();
    for client in 0..load.clients {
        let mut line = opened[client % opened.len()].clone();
        let (value, pace) = (value.clone(), pace.clone());
        running.spawn(async move {
            let (mut latencies, mut now) = (Vec::new(), Instant::now());
            let (mut errors, mut trouble, mut draw) = (0, None, mix(client as u64));
            loop {
                let from = match &pace {
                    None => now,
                    Some(pace) => pace.next().await,
                };
                if from >= end {
                    return (latencies, errors, trouble);
                }
                draw = mix(draw);
                let key = key(load.first_key + draw % load.keys);
                let done = match load.work {
                    Work::Put => line.put(key, &value).await,
                    Work::Get => match line.get(key).await {
                        Ok(false) => Err("a key that was written is missing".into()),
                        done => done.map(drop),
                    },
                };
                now = Instant::now();
                match done {
                    // Also what ends after the end: else the slowest would be left out.
                    Ok(()) if from >= begin => latencies.push((now - from).as_secs_f32()),
                    Ok(()) => {}
                    Err(why) => {
                        errors += 1;
                        trouble = Some(why);
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        now = Instant::now();
                    }
                }
            }
        });
    }
    tokio::time::sleep_until(begin.into()).await;
    let cpu = || {
        (
            cpu_of("self"),
            servers
                .pids
                .iter()
                .map(|pid| cpu_of(&pid.to_string()))
                .sum::<f64>(),
        )
    };
    let before = cpu();
    tokio::time::sleep_until(end.into()).await;
    let after = cpu();
    let (mut latencies, mut errors, mut trouble) = (Vec::new(), 0, None);
    while let Some(done) = running.join_next().await {
        let (of_one, failed, why) = done?;
        latencies.extend(of_one);
        errors += failed;
        trouble = trouble.or(why);
    }
    if let Some(why) = trouble {
        eprintln!("{}: {errors} errors, such as: {why}", servers.system.name());
    }
    for line in opened {
        line.close().await;
    }
    let count = latencies.len().max(1) as f64;
    latencies.sort_unstable_by(f32::total_cmp);
    let micros = |quantile: f64| {
        let seconds = latencies.get((count * quantile) as usize);
        seconds.map_or(0.0, |seconds| f64::from(*seconds) * 1e6)
    };
    Ok(Figures {
        per_second: latencies.len() as f64 / load.length.as_secs_f64(),
        p50_us: micros(0.5),
        p99_us: micros(0.99),
        server_cpu_us: (after.1 - before.1) * 1e6 / count,
        client_cpu_us: (after.0 - before.0) * 1e6 / count,
        errors,
    })
}

/// Seconds of CPU that a process has used.
fn cpu_of(who: &str) -> f64 {
    // `/proc` counts in hundredths of a second on every Linux that we run on.
    const TICKS_PER_SECOND: f64 = 100.0;
    let read = |path: &Path| -> Option<f64> {
        let line = std::fs::read_to_string(path).ok()?;
        let fields: Vec<&str> = line.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = |at: usize| fields.get(at)?.parse::<f64>().ok();
        Some((ticks(11)? + ticks(12)?) / TICKS_PER_SECOND)
    };
    read(&Path::new("/proc").join(who).join("stat")).unwrap_or(0.0)
}
