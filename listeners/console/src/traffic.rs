//! Throughput and latency over time, and each node's CPU use, from the differences of the nodes'
//! cumulative counters. No I/O.

use std::collections::{BTreeMap, VecDeque};

use catena_client::admin::ClusterView;
use catena_proto::stats::{Latencies, RequestStats};
use catena_proto::wire;

/// The time that a plot covers.
const HISTORY_MS: u64 = 5 * 60 * 1000;
/// The samples that are kept even if they are older, because a large cluster has few.
const SAMPLES_MIN: usize = 20;
/// The shortest time that a sample covers. CPU time has too coarse a resolution for less. This also
/// limits the history to 600 samples.
const SPAN_MS_MIN: u64 = 500;

/// Requests per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    pub(crate) reads: f64,
    pub(crate) writes: f64,
    pub(crate) failed: f64,
}

/// One node's work between two collections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Activity {
    pub(crate) rates: Rates,
    /// The average number of busy cores; `None` if the node does not report its CPU time.
    pub(crate) cpu_cores: Option<f64>,
}

/// The whole cluster's requests between two collections.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// The Unix time in milliseconds.
    pub(crate) at_ms: u64,
    /// The time of the collection before.
    pub(crate) since_ms: u64,
    pub(crate) rates: Rates,
    /// The median and the 99th percentile in milliseconds; `None` without requests.
    pub(crate) read_ms: [Option<f64>; 2],
    pub(crate) write_ms: [Option<f64>; 2],
}

/// A snapshot of one node's counters.
#[derive(Clone, Debug)]
struct Counters {
    incarnation: u64,
    uptime_ms: u64,
    client_reads: u64,
    /// The writes that a listener has committed together with others.
    shared_writes: u64,
    /// 0 if the node does not report it.
    cpu_time_ms: u64,
    stats: RequestStats,
}

impl Counters {
    fn of(status: &wire::NodeStatusResponse) -> Option<Self> {
        let usage = status.usage.as_ref()?;
        Some(Self {
            incarnation: status.incarnation,
            uptime_ms: status.uptime_ms,
            client_reads: usage.client_reads.saturating_add(usage.shared_reads),
            shared_writes: usage.shared_writes,
            cpu_time_ms: usage.cpu_time_ms,
            stats: usage.requests.clone()?.try_into().ok()?,
        })
    }

    /// Returns the activity since `earlier`, by the node's own clock. `None` across a restart.
    fn since(&self, earlier: &Self) -> Option<(Activity, RequestStats)> {
        if self.incarnation != earlier.incarnation || self.uptime_ms <= earlier.uptime_ms {
            return None;
        }
        let rate = |count: u64| count as f64 * 1000.0 / (self.uptime_ms - earlier.uptime_ms) as f64;
        let stats = self.stats.since(&earlier.stats);
        let rates = Rates {
            reads: rate(self.client_reads.saturating_sub(earlier.client_reads)),
            writes: rate(stats.writes.total())
                + rate(self.shared_writes.saturating_sub(earlier.shared_writes)),
            failed: rate(stats.failed),
        };
        let cpu_ms_per_s = rate(self.cpu_time_ms.saturating_sub(earlier.cpu_time_ms));
        let cpu_cores = (self.cpu_time_ms > 0).then_some(cpu_ms_per_s / 1000.0);
        Some((Activity { rates, cpu_cores }, stats))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    /// Oldest first.
    pub(crate) samples: VecDeque<Sample>,
    /// The latest activity by node.
    pub(crate) nodes: BTreeMap<u64, Activity>,
    previous: BTreeMap<u64, Counters>,
    /// The Unix time in milliseconds at which `previous` was collected.
    previous_at_ms: u64,
}

impl Traffic {
    /// Adds a sample for the nodes that responded in this collection and in the last.
    pub(crate) fn record(&mut self, at_ms: u64, view: &ClusterView) {
        if !self.previous.is_empty() && at_ms.abs_diff(self.previous_at_ms) < SPAN_MS_MIN {
            return;
        }
        // The wall clock may have been set back.
        self.samples.retain(|sample| sample.at_ms < at_ms);
        let since_ms = std::mem::replace(&mut self.previous_at_ms, at_ms).min(at_ms);
        let statuses = view.nodes.values().flat_map(|node| &node.status);
        let counters = statuses.filter_map(|status| Some((status.node_id, Counters::of(status)?)));
        let previous = std::mem::replace(&mut self.previous, counters.collect());
        let (mut sum, mut all) = (Rates::default(), RequestStats::default());
        self.nodes.clear();
        for (node, counters) in &self.previous {
            if let Some((activity, stats)) = previous
                .get(node)
                .and_then(|earlier| counters.since(earlier))
            {
                self.nodes.insert(*node, activity);
                sum.reads += activity.rates.reads;
                sum.writes += activity.rates.writes;
                sum.failed += activity.rates.failed;
                all = all.plus(&stats);
            }
        }
        if self.nodes.is_empty() {
            return;
        }
        let is_old = |sample: &Sample| at_ms - sample.at_ms >= HISTORY_MS;
        while self.samples.len() >= SAMPLES_MIN && self.samples.front().is_some_and(is_old) {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            at_ms,
            since_ms,
            rates: sum,
            read_ms: [0.5, 0.99].map(|rank| quantile_ms(&all.reads, rank)),
            write_ms: [0.5, 0.99].map(|rank| quantile_ms(&all.writes, rank)),
        });
    }
}

/// Estimates a quantile by linear interpolation within its bucket, as Prometheus does.
fn quantile_ms(latencies: &Latencies, rank: f64) -> Option<f64> {
    let (mut left, mut lower) = (latencies.total() as f64 * rank, 0.0);
    for (bucket, count) in latencies.counts().iter().enumerate() {
        let (count, upper) = (*count as f64, Latencies::upper_bound(bucket).as_secs_f64());
        if count > 0.0 && left <= count {
            return Some((lower + (upper - lower) * left / count) * 1000.0);
        }
        (left, lower) = (left - count, upper);
    }
    None
}
