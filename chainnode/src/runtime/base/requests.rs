//! The latency and the errors of clients' requests, by operation.
//!
//! All counters are atomics in fixed arrays, so recording takes no lock, allocation or lookup.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use catena_proto::call::CallBody;
use catena_proto::errors::Reason;
use catena_proto::op::{Command, WriteOp};
use catena_proto::stats::{LATENCY_BUCKETS, Latencies};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

catena_proto::named! {
    /// The label `op`: a method of `Kv`, or the same operation on a pipe.
    pub(crate) enum Op {
        /// A linearizable or stale read of one key.
        Get = "get",
        /// A read of several keys.
        GetMany = "get_many",
        /// A put.
        Put = "put",
        /// A delete of one key.
        Delete = "delete",
        /// A delete of the first keys of a range.
        DeleteRange = "delete_range",
        /// A compare-and-swap.
        CompareAndSwap = "compare_and_swap",
        /// An increment.
        Increment = "increment",
        /// An append.
        Append = "append",
        /// An atomic batch.
        Batch = "batch",
        /// A scan, until its last page.
        Scan = "scan",
        /// A watch, until its first message.
        Watch = "watch",
        /// The opening of a session.
        OpenSession = "open_session",
        /// The closing of a session.
        CloseSession = "close_session",
        /// A request for routes.
        Routes = "routes",
        /// A call of the service `Restore`.
        Restore = "restore",
        /// A request for a turn, until its grant.
        Turn = "turn",
        /// A pipe as a whole, or a request on it that cannot be parsed. It has only errors.
        Pipe = "pipe",
    }
}

impl Op {
    pub(crate) const COUNT: usize = Self::ALL.len();

    /// Returns the operation of a call on a pipe.
    pub(crate) const fn of(call: &CallBody) -> Self {
        let command = match call {
            CallBody::Get { .. } => return Self::Get,
            CallBody::Scan(_) => return Self::Scan,
            CallBody::Command { command, .. } => command,
        };
        match command {
            Command::Write { op, .. } => match op {
                WriteOp::Put { .. } => Self::Put,
                WriteOp::Delete => Self::Delete,
                WriteOp::Cas { .. } => Self::CompareAndSwap,
                WriteOp::Incr { .. } => Self::Increment,
                WriteOp::Append { .. } => Self::Append,
            },
            Command::Batch(_) | Command::Transaction(_) => Self::Batch,
            Command::OpenSession => Self::OpenSession,
            Command::CloseSession(_) => Self::CloseSession,
            Command::RaiseVersions(_) | Command::LoadRows(_) => Self::Restore,
            Command::Turn(_) => Self::Turn,
        }
    }
}

/// The label `reason` of a request whose client disconnected or gave up before the response.
const CANCELLED: &str = "CANCELLED";

/// The counters of one operation. The alignment keeps operations out of each other's cache lines.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Counters {
    /// The sum of all latencies, in microseconds. Nanoseconds would overflow within weeks.
    micros: AtomicU64,
    buckets: [AtomicU64; LATENCY_BUCKETS],
    errors: [AtomicU64; Reason::ALL.len()],
    cancelled: AtomicU64,
}

/// The outcomes of the requests that clients have sent to this node.
#[derive(Debug, Default)]
pub(crate) struct RequestMetrics([Counters; Op::COUNT]);

impl RequestMetrics {
    /// Records `count` successful requests that each took `took`.
    pub(crate) fn record_successes(&self, op: Op, count: u64, took: Duration) {
        let counters = &self.0[op as usize];
        counters.buckets[Latencies::bucket(took)].fetch_add(count, Relaxed);
        let micros = took.as_nanos() * u128::from(count) / 1000;
        counters.micros.fetch_add(micros as u64, Relaxed);
    }

    pub(crate) fn record_error(&self, op: Op, reason: Reason) {
        self.0[op as usize].errors[reason as usize].fetch_add(1, Relaxed);
    }

    /// Records `count` requests that ended without a response.
    pub(crate) fn record_cancelled(&self, op: Op, count: u64) {
        self.0[op as usize].cancelled.fetch_add(count, Relaxed);
    }

    fn encode_latencies(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Time from the arrival of a successful request to its response.";
        let (name, kind) = ("request_duration_seconds", MetricType::Histogram);
        let mut family = encoder.encode_descriptor(name, help, None, kind)?;
        for op in Op::ALL.iter().filter(|op| **op != Op::Pipe) {
            let counters = &self.0[*op as usize];
            let mut buckets: [(f64, u64); LATENCY_BUCKETS] = std::array::from_fn(|at| {
                let bound = Latencies::upper_bound(at).as_micros() as f64 / 1e6;
                (bound, counters.buckets[at].load(Relaxed))
            });
            buckets[LATENCY_BUCKETS - 1].0 = f64::INFINITY;
            let count = buckets.iter().map(|(_, count)| count).sum();
            let sum = counters.micros.load(Relaxed) as f64 / 1e6;
            let labels = [("op", op.name())];
            let mut series = family.encode_family(&labels)?;
            series.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }

    /// Encodes the pairs of operation and reason that have occurred; most never do.
    fn encode_errors(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Requests that failed, or whose client did not wait for the response.";
        let (name, kind) = ("request_errors", MetricType::Counter);
        let mut family = encoder.encode_descriptor(name, help, None, kind)?;
        for (op, counters) in Op::ALL.iter().zip(&self.0) {
            let reasons = Reason::ALL.iter().map(|reason| reason.as_str());
            let errors = reasons.zip(&counters.errors);
            for (reason, count) in errors.chain([(CANCELLED, &counters.cancelled)]) {
                let count = count.load(Relaxed);
                // One series of each operation always exists, so that a sum by `op` starts at zero.
                if count > 0 || reason == CANCELLED {
                    let labels = [("op", op.name()), ("reason", reason)];
                    ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}

impl Collector for RequestMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_latencies(&mut encoder)?;
        self.encode_errors(&mut encoder)
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn latencies_are_summed_and_fall_into_cumulative_buckets() {
        let requests = RequestMetrics::default();
        requests.record_successes(Op::Put, 3, Duration::from_micros(1000));
        requests.record_successes(Op::Put, 1, Duration::from_secs(20));
        requests.record_error(Op::Get, Reason::TlsRequired);
        let mut registry = Registry::default();
        registry.register_collector(Box::new(requests));
        let text = catena_daemon::metrics::text(&registry);
        for sample in [
            r#"_sum{op="put"} 20.003"#,
            r#"_count{op="put"} 4"#,
            r#"_count{op="get"} 0"#,
            r#"_bucket{le="0.000512",op="put"} 0"#,
            r#"_bucket{le="0.001024",op="put"} 3"#,
            r#"_bucket{le="16.777216",op="put"} 3"#,
            r#"_bucket{le="+Inf",op="put"} 4"#,
            r#"_errors_total{op="get",reason="TLS_REQUIRED"} 1"#,
        ] {
            let is_present = text.lines().any(|line| line.ends_with(sample));
            assert!(is_present, "{sample} is not in {text}");
        }
    }
}
