//! The measurements of each phase of the scale test, and their output.

use std::time::{Duration, Instant};

use catena_bench::process_stats::{CpuSample, open_sockets, peak_memory_bytes};
use catena_jepsen::live::testbed::Testbed;
use catena_jepsen::scale::{FakeFleet, Traffic};
use catena_master::size::StateSize;
use serde::Serialize;

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// The measurements of one phase. "Down" is from masters to nodes.
#[derive(Debug, Serialize)]
pub(super) struct PhaseReport {
    part: &'static str,
    /// The time until the newest config was in effect on every node.
    seconds: f64,
    /// The time until every chain's head knew that it serves; only for the start.
    #[serde(skip_serializing_if = "Option::is_none")]
    serving_seconds: Option<f64>,
    /// The number of chains that did not serve again within the time limit after a zone was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked_chains: Option<u64>,
    messages_down: u64,
    messages_down_peak_per_s: u64,
    bytes_down: u64,
    bytes_down_peak_per_s: u64,
    messages_up: u64,
    bytes_up: u64,
    bytes_from_store: u64,
    subscriptions_opened: u64,
    /// The total CPU time of the masters that ran throughout the phase.
    masters_cpu_s: f64,
    /// The CPU time of the busiest master, which is the leader.
    master_cpu_s: f64,
    /// The average number of cores that the leader used.
    master_cores: f64,
    /// The CPU time of this process, which runs the simulated nodes.
    nodes_cpu_s: Option<f64>,
    /// The largest peak memory of any master since its start, in bytes.
    master_memory_bytes: Option<u64>,
    /// The largest number of open sockets of any master at the end of the phase.
    master_connections: Option<usize>,
}

impl PhaseReport {
    pub(super) const fn with_serving_time(mut self, time: Duration) -> Self {
        self.serving_seconds = Some(time.as_secs_f64());
        self
    }

    pub(super) const fn with_blocked_chains(mut self, count: u64) -> Self {
        self.blocked_chains = Some(count);
        self
    }

    pub(super) const fn is_unfinished(&self) -> bool {
        self.blocked_chains.is_some()
    }
}

/// The measurement of a running phase.
pub(super) struct PhaseTimer {
    started: Instant,
    masters: Vec<(u32, CpuSample)>,
    nodes: CpuSample,
}

impl PhaseTimer {
    pub(super) fn start(testbed: &Testbed) -> Self {
        let masters = pids(testbed).into_iter();
        Self {
            started: Instant::now(),
            masters: masters.map(|pid| (pid, CpuSample::now(&[pid]))).collect(),
            nodes: CpuSample::now(&[]),
        }
    }

    pub(super) fn stop(
        self,
        part: &'static str,
        testbed: &Testbed,
        crowd: &FakeFleet,
    ) -> PhaseReport {
        let used = |(pid, before): &(u32, CpuSample)| CpuSample::now(&[*pid]).since(before).servers;
        let used: Vec<Duration> = self.masters.iter().filter_map(used).collect();
        let nodes_cpu = CpuSample::now(&[]).since(&self.nodes).client;
        let seconds = self.started.elapsed().as_secs_f64();
        let master_cpu_s = used.iter().max().map_or(0.0, Duration::as_secs_f64);
        let pids = pids(testbed);
        let Traffic {
            down,
            down_bytes,
            up,
            up_bytes,
            down_peak,
            down_bytes_peak,
            opened,
            store_bytes,
        } = crowd.traffic();
        PhaseReport {
            part,
            seconds,
            serving_seconds: None,
            blocked_chains: None,
            messages_down: down,
            messages_down_peak_per_s: down_peak,
            bytes_down: down_bytes,
            bytes_down_peak_per_s: down_bytes_peak,
            messages_up: up,
            bytes_up: up_bytes,
            bytes_from_store: store_bytes,
            subscriptions_opened: opened,
            masters_cpu_s: used.iter().sum::<Duration>().as_secs_f64(),
            master_cpu_s,
            master_cores: master_cpu_s / seconds,
            nodes_cpu_s: nodes_cpu.as_ref().map(Duration::as_secs_f64),
            master_memory_bytes: pids.iter().copied().filter_map(peak_memory_bytes).max(),
            master_connections: pids.into_iter().filter_map(open_sockets).max(),
        }
    }
}

fn pids(testbed: &Testbed) -> Vec<u32> {
    testbed
        .members()
        .filter_map(|member| testbed.pid(member))
        .collect()
}

/// The last JSON line: the size of the masters' state.
#[derive(Serialize)]
struct StateLine<'a> {
    part: &'static str,
    #[serde(flatten)]
    state_size: &'a StateSize,
}

/// Prints the results.
pub(super) fn write(
    output: &mut Output,
    phases: &[PhaseReport],
    state_size: &StateSize,
) -> Result<(), Failure> {
    if output.is_json() {
        for part in phases {
            output.json(part)?;
        }
        let part = "state";
        return output.json(&StateLine { part, state_size });
    }
    output.table(&HEADERS, phases.iter().map(row).collect())?;
    if let Some(seconds) = phases.iter().find_map(|phase| phase.serving_seconds) {
        output.line(format!("\nAll chains served after {seconds:.1} s.").as_bytes())?;
    }
    if let Some(count) = phases.iter().find_map(|phase| phase.blocked_chains) {
        output.line(format!("Chains still blocked by the lost zone: {count}.").as_bytes())?;
    }
    let text = format!(
        "Masters' state: {:.1} MB ({} bytes per chain, {} per node, the rest is history); \
         each node holds {:.1} MB of it.\nOne chain change: {} bytes in each master's log, {} \
         bytes to each node, {} entries copied in memory.",
        mb(state_size.state_bytes),
        state_size.chain_bytes,
        state_size.node_bytes,
        mb(state_size.held_bytes),
        state_size.change_log_bytes,
        state_size.change_push_bytes,
        state_size.change_entries,
    );
    output.line(text.as_bytes())
}

const HEADERS: [&str; 13] = [
    "phase",
    "seconds",
    "messages",
    "peak/s",
    "MB to nodes",
    "MB from nodes",
    "MB from store",
    "masters' CPU s",
    "leader's CPU s",
    "leader's cores",
    "nodes' CPU s",
    "memory MB",
    "connections",
];

fn row(part: &PhaseReport) -> Vec<String> {
    let megabytes = |bytes: u64| format!("{:.1}", bytes as f64 / 1e6);
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    vec![
        part.part.to_owned(),
        format!("{:.1}", part.seconds),
        part.messages_down.to_string(),
        part.messages_down_peak_per_s.to_string(),
        megabytes(part.bytes_down),
        megabytes(part.bytes_up),
        megabytes(part.bytes_from_store),
        format!("{:.1}", part.masters_cpu_s),
        format!("{:.1}", part.master_cpu_s),
        format!("{:.3}", part.master_cores),
        or_dash(part.nodes_cpu_s.map(|seconds| format!("{seconds:.1}"))),
        or_dash(part.master_memory_bytes.map(megabytes)),
        or_dash(part.master_connections.map(|count| count.to_string())),
    ]
}

fn mb(bytes: usize) -> f64 {
    bytes as f64 / 1e6
}
