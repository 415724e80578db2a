//! The metrics of the listener.

use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::error::Error;
use crate::index::Totals;
use crate::server::Server;

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The counters of a listener.
#[derive(Debug)]
pub(crate) struct Counters {
    requests: Family<Labels<2>, Counter>,
    durations: Family<Labels<1>, Histogram>,
    pub(crate) conflicts: Counter,
    pub(crate) gates: Counter,
    pub(crate) leases_ended: Counter,
    pub(crate) loads: Counter,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            requests: Family::default(),
            // From 125 µs to 8 s.
            durations: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.000_125, 4.0, 9))
            }),
            conflicts: Counter::default(),
            gates: Counter::default(),
            leases_ended: Counter::default(),
            loads: Counter::default(),
        }
    }
}

impl Counters {
    pub(crate) fn record(&self, method: &'static str, error: Option<&Error>, took: Duration) {
        let result = match error {
            None => "ok",
            Some(Error::TimedOut | Error::Incomplete(_)) => "unknown",
            Some(
                Error::NoLeader
                | Error::NoMasters
                | Error::Importing
                | Error::Stopped
                | Error::Refused(_)
                | Error::Internal(_),
            ) => "unavailable",
            Some(Error::TooManyRequests | Error::NoSpace) => "exhausted",
            Some(_) => "rejected",
        };
        self.requests
            .get_or_create(&[("method", method), ("result", result)])
            .inc();
        self.durations
            .get_or_create(&[("method", method)])
            .observe(took.as_secs_f64());
    }
}

fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &impl EncodeMetric,
) -> std::fmt::Result {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

impl Collector for Server {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let (namespace, encoder) = (self.namespace(), &mut encoder);
        let counters = &namespace.counters;
        let help = "Calls of etcd clients, by method and result. A stream counts when it opens.";
        encode(encoder, "requests", help, &counters.requests)?;
        let help = "Time until the response of an etcd call begins.";
        encode(
            encoder,
            "request_duration_seconds",
            help,
            &counters.durations,
        )?;
        for (name, help, counter) in [
            (
                "conflicts",
                "Batches of the etcd listener whose condition failed.",
                &counters.conflicts,
            ),
            (
                "gates",
                "Times that a write of a range held back all other etcd writes.",
                &counters.gates,
            ),
            (
                "leases_ended",
                "Expired or revoked etcd leases that this listener deleted.",
                &counters.leases_ended,
            ),
            (
                "loads",
                "Times that the etcd listener has loaded its index.",
                &counters.loads,
            ),
        ] {
            encode(encoder, name, help, counter)?;
        }

        let store = self.serving();
        let index = store.as_ref().and_then(|store| {
            let index = store.index().ok()?;
            Some((
                index.revision(),
                index.compaction().revision,
                index.totals(),
                index.memory_bytes(),
            ))
        });
        let (revision, compacted, totals, index_bytes) =
            index.unwrap_or((0, 0, Totals::default(), 0));
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let buffered = namespace.buffered_bytes();
        let unmoved = store
            .as_ref()
            .and_then(|store| Some(store.index().ok()?.unmoved_count()));
        for (name, help, value) in [
            (
                "ready",
                "1 if the etcd listener has loaded its index and its feed is current.",
                store.is_some_and(|store| store.is_fed()).into(),
            ),
            (
                "revision",
                "The revision of the etcd listener's index.",
                revision,
            ),
            (
                "compacted_revision",
                "The oldest etcd revision that can be read.",
                compacted,
            ),
            (
                "keys",
                "Keys of the etcd namespace.",
                count(totals.live_keys),
            ),
            (
                "old_values",
                "Replaced and deleted values that the etcd namespace keeps.",
                count(totals.records - totals.live_keys),
            ),
            (
                "unmoved_values",
                "Values of large etcd deletions that are still in the rows of their keys.",
                count(unmoved.unwrap_or(0)),
            ),
            (
                "stored_bytes",
                "Bytes of the etcd namespace's keys and values, including old ones.",
                count(totals.stored_bytes),
            ),
            (
                "index_bytes",
                "Estimated memory of the etcd listener's index.",
                count(index_bytes),
            ),
            (
                "index_bytes_max",
                "Memory of the index beyond which etcd puts are refused.",
                count(namespace.config.index_bytes_max),
            ),
            (
                "buffered_bytes",
                "Memory reserved for large etcd requests and responses.",
                count(buffered),
            ),
            (
                "streams",
                "Open watch, keep-alive and observe streams of etcd clients.",
                count(namespace.streams.used()),
            ),
            (
                "waiters",
                "Calls of etcd clients that wait for a lock or a leadership.",
                count(namespace.waiters.used()),
            ),
            (
                "watches",
                "Watches of etcd clients, as they count toward the limit.",
                count(namespace.watches.used()),
            ),
        ] {
            encode(encoder, name, help, &ConstGauge::new(value))?;
        }
        Ok(())
    }
}
