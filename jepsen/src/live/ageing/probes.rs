//! Small requests that run alongside the load and measure the latency that an unrelated client
//! sees.

use std::cell::Cell;
use std::time::{Duration, Instant};

use catena_client::ScanRange;
use catena_proto::config::key_after;

use super::Abort;
use super::model::{Rows, Ttl};
use super::store::{Store, Via, retry, row};
use super::verdict::{Latency, ProbeLatencies};
use crate::live::latencies::Latencies;

/// One key in each shard that is written once and read throughout the run.
pub(super) const CONSTANT_KEYS: [&str; 2] = ["a/constant", "z/constant"];
/// The key prefix of the queue phase's items in the first shard.
pub(super) const QUEUES: &str = "a/queue/";
/// The keys that the put probe overwrites.
const PUT_KEYS: [&str; 2] = ["a/probe", "z/probe"];
const VALUE_BYTES: usize = 100;
/// The pause between rounds of probes.
const PAUSE: Duration = Duration::from_millis(20);

/// One latency histogram for each kind of probe request.
#[derive(Debug, Default)]
pub(super) struct Histograms {
    get: Latencies,
    scan: Latencies,
    put: Latencies,
}

impl Histograms {
    pub(super) fn merge(&mut self, other: &Self) {
        self.get.merge(&other.get);
        self.scan.merge(&other.scan);
        self.put.merge(&other.put);
    }

    pub(super) fn percentiles(&self) -> ProbeLatencies {
        let of = |histogram: &Latencies| {
            let at = |share| histogram.quantile(share).unwrap_or(0.0) as u64;
            Latency {
                p50_us: at(0.5),
                p99_us: at(0.99),
                max_us: at(1.0),
            }
        };
        ProbeLatencies {
            get: of(&self.get),
            scan: of(&self.scan),
            put: of(&self.put),
        }
    }
}

/// Writes the keys that probes read.
pub(super) async fn prepare(store: &Store<'_>) -> Result<(), Abort> {
    for key in CONSTANT_KEYS {
        let put = store.put(key.into(), VALUE_BYTES, Ttl::None);
        store.write(Via::Probe, &[put]).await?;
    }
    Ok(())
}

/// Sends gets, scans and, if `with_puts`, puts until `done` is set. Returns their latencies, which
/// include retries.
pub(super) async fn run(
    store: &Store<'_>,
    with_puts: bool,
    done: &Cell<bool>,
) -> Result<Histograms, Abort> {
    let mut histograms = Histograms::default();
    let rounds = CONSTANT_KEYS.into_iter().zip(PUT_KEYS).cycle();
    for (constant_key, put_key) in rounds.take_while(|_| !done.get()) {
        histograms.get.add(time_us(get(store, constant_key)).await?);
        let scan = store.scan(Via::Probe, ScanRange::prefix(QUEUES).limited(1));
        histograms.scan.add(time_us(scan).await?);
        if with_puts {
            let put = [store.put(put_key.into(), VALUE_BYTES, Ttl::None)];
            let put = store.write(Via::Probe, &put);
            histograms.put.add(time_us(put).await?);
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(histograms)
}

async fn get(store: &Store<'_>, key: &'static str) -> Result<(), Abort> {
    let found = retry("a get", async || store.client(Via::Probe).get(key).await).await?;
    let key = key.as_bytes();
    let found = found.map(|v| row(key, &v.value, v.ttl.is_some(), v.version.get()));
    store.check("a get", key, Some(&key_after(key)), &Rows::from_iter(found));
    Ok(())
}

/// Returns the time that a request takes, in microseconds.
pub(super) async fn time_us<T>(
    request: impl Future<Output = Result<T, Abort>>,
) -> Result<u64, Abort> {
    let began = Instant::now();
    request.await?;
    Ok(u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX))
}
