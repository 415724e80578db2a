//! The result of `catena bench`. The JSON field names are a stable interface.

use std::time::Duration;

use catena_bench::{Load, Measurement};
use serde::Serialize;

use super::Args;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// The result, printed as one JSON line or as a table.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    workload: &'static str,
    ops_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
    errors: u64,
    unknown: u64,
    server_cpu_us_per_op: Option<f64>,
    client_cpu_us_per_op: Option<f64>,
    server_memory_peak_mib: Option<u64>,
    longest_gap_ms: f64,
    clients: u32,
    pipeline: u32,
    connections_per_node: u32,
    value_size: usize,
    keys: u64,
    seconds: f64,
    ops: u64,
    distribution: &'static str,
    /// The keys that the workload added, including during the warm-up.
    #[serde(skip_serializing_if = "Option::is_none")]
    inserted: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timeline: Option<Vec<u64>>,
}

impl Report {
    /// Builds the report from the flags and the measurement.
    pub(crate) fn new(
        args: &Args,
        load: &Load,
        measurement: &Measurement,
        server_memory_peak_mib: Option<u64>,
    ) -> Self {
        let Measurement {
            totals,
            elapsed,
            cpu,
            timeline,
            inserted,
        } = measurement;
        let us = |quantile: f64| tenths(totals.latency_us(quantile));
        let per_op = |used: Option<Duration>| {
            used.map(|used| hundredths(used.as_secs_f64() * 1e6 / totals.succeeded as f64))
        };
        Self {
            workload: args.workload().name(),
            ops_per_s: tenths(totals.succeeded as f64 / elapsed.as_secs_f64()),
            p50_us: us(0.5),
            p99_us: us(0.99),
            p999_us: us(0.999),
            max_us: tenths(totals.latencies.max() as f64 / 1e3),
            errors: totals.errors,
            unknown: totals.unknown,
            server_cpu_us_per_op: per_op(cpu.servers),
            client_cpu_us_per_op: per_op(cpu.client),
            server_memory_peak_mib,
            longest_gap_ms: hundredths(totals.longest_gap.as_secs_f64() * 1e3),
            clients: if args.gap { 1 } else { args.clients },
            pipeline: args.pipeline,
            connections_per_node: if args.own_connections {
                args.clients
            } else {
                args.connections
            },
            value_size: args.value_size,
            keys: args.keys,
            seconds: hundredths(elapsed.as_secs_f64()),
            ops: totals.succeeded,
            distribution: load.keys.distribution().name(),
            inserted: load.workload.inserts().then_some(*inserted),
            rate: args.rate,
            first_error: totals.first_error.clone(),
            timeline: args.timeline.then(|| timeline.clone()),
        }
    }

    /// Prints the report as JSON or as a table.
    pub(crate) fn print(&self, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }
        let cpu = |us: Option<f64>| us.map_or_else(|| "-".into(), |us| format!("{us} us/op"));
        let row = |name: &str, value: String| vec![name.to_owned(), value];
        let mut rows = vec![
            row(
                "workload",
                format!("{} for {} s", self.workload, self.seconds),
            ),
            row(
                "clients",
                format!(
                    "{} x {} in flight, {} connection(s) per node",
                    self.clients, self.pipeline, self.connections_per_node
                ),
            ),
            row("keys", format!("{}, {}", self.keys, self.distribution)),
            row("throughput", format!("{:.0} ops/s", self.ops_per_s)),
            row("p50", format!("{} us", self.p50_us)),
            row("p99", format!("{} us", self.p99_us)),
            row("p99.9", format!("{} us", self.p999_us)),
            row("max", format!("{} us", self.max_us)),
            row("longest gap", format!("{} ms", self.longest_gap_ms)),
            row("errors", self.errors.to_string()),
            row("unknown", self.unknown.to_string()),
            row("server CPU", cpu(self.server_cpu_us_per_op)),
            row("client CPU", cpu(self.client_cpu_us_per_op)),
            memory_row(self.server_memory_peak_mib),
        ];
        if let Some(inserted) = self.inserted {
            rows.push(row("inserted", format!("{inserted} keys")));
        }
        if let Some(first) = &self.first_error {
            rows.push(row("first error", first.clone()));
        }
        for (second, ops) in (1..).zip(self.timeline.iter().flatten()) {
            rows.push(row(&format!("second {second}"), format!("{ops} ops")));
        }
        output.table(&["metric", "value"], rows)
    }
}

/// Returns the table row for the peak memory of the largest server process.
pub(super) fn memory_row(peak_mib: Option<u64>) -> Vec<String> {
    let text = peak_mib.map(|mib| format!("{mib} MiB peak, in the largest server process"));
    vec!["memory".into(), text.unwrap_or_else(|| "-".into())]
}

fn tenths(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

pub(super) fn hundredths(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}
