//! What is measured of each part of a run, and how it is told.

use std::time::{Duration, Instant};

use catena_jepsen::live::testbed::Testbed;
use catena_jepsen::scale::{FakeFleet, Traffic};
use catena_master::size::StateSize;
use serde::Serialize;

use crate::bench::cpu::{Reading, connections, memory_bytes};
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// What one part of the run took.
#[derive(Debug, Serialize)]
pub(super) struct Part {
    part: &'static str,
    /// Until every node had the newest config in force.
    seconds: f64,
    messages_down: u64,
    messages_down_peak_per_s: u64,
    bytes_down: u64,
    bytes_down_peak_per_s: u64,
    messages_up: u64,
    bytes_up: u64,
    bytes_from_store: u64,
    subscriptions_opened: u64,
    /// Of all masters together that lived through it.
    masters_cpu_s: f64,
    /// Of the one that worked most, which is the leader.
    master_cpu_s: f64,
    /// The most that any master ever had, in bytes.
    master_memory_bytes: Option<u64>,
    /// Sockets of the master that has most of them, in the end.
    master_connections: Option<usize>,
}

/// One part under way.
pub(super) struct Watch {
    began: Instant,
    masters: Vec<(u32, Reading)>,
}

impl Watch {
    pub(super) fn start(lab: &Testbed) -> Self {
        let masters = pids(lab).into_iter();
        Self {
            began: Instant::now(),
            masters: masters.map(|pid| (pid, Reading::now(&[pid]))).collect(),
        }
    }

    pub(super) fn stop(self, part: &'static str, lab: &Testbed, crowd: &FakeFleet) -> Part {
        let used = |(pid, before): &(u32, Reading)| Reading::now(&[*pid]).since(before).servers;
        let used: Vec<Duration> = self.masters.iter().filter_map(used).collect();
        let pids = pids(lab);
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
        Part {
            part,
            seconds: self.began.elapsed().as_secs_f64(),
            messages_down: down,
            messages_down_peak_per_s: down_peak,
            bytes_down: down_bytes,
            bytes_down_peak_per_s: down_bytes_peak,
            messages_up: up,
            bytes_up: up_bytes,
            bytes_from_store: store_bytes,
            subscriptions_opened: opened,
            masters_cpu_s: used.iter().sum::<Duration>().as_secs_f64(),
            master_cpu_s: used.iter().max().map_or(0.0, Duration::as_secs_f64),
            master_memory_bytes: pids.iter().copied().filter_map(memory_bytes).max(),
            master_connections: pids.into_iter().filter_map(connections).max(),
        }
    }
}

fn pids(lab: &Testbed) -> Vec<u32> {
    lab.members().filter_map(|member| lab.pid(member)).collect()
}

/// The last line, for scripts.
#[derive(Serialize)]
struct State<'a> {
    part: &'static str,
    #[serde(flatten)]
    weight: &'a StateSize,
}

/// Tells all of it.
pub(super) fn write(
    output: &mut Output,
    parts: &[Part],
    weight: &StateSize,
) -> Result<(), Failure> {
    if output.is_json() {
        for part in parts {
            output.json(part)?;
        }
        let part = "state";
        return output.json(&State { part, weight });
    }
    output.table(&HEADS, parts.iter().map(row).collect())?;
    let text = format!(
        "\nThe masters keep {:.1} MB: {} bytes a chain, {} a node, the rest is history. Each node holds {:.1} MB of it.\n\
         One change of a chain: {} bytes in each master's log, {} bytes to each node, {} entries copied in memory.",
        mb(weight.state_bytes),
        weight.chain_bytes,
        weight.node_bytes,
        mb(weight.held_bytes),
        weight.change_log_bytes,
        weight.change_push_bytes,
        weight.change_entries,
    );
    output.line(text.as_bytes())
}

const HEADS: [&str; 11] = [
    "part",
    "seconds",
    "messages",
    "most/s",
    "MB to nodes",
    "MB from nodes",
    "MB of the store",
    "masters' CPU s",
    "the leader's",
    "memory MB",
    "connections",
];

fn row(part: &Part) -> Vec<String> {
    let counted = |bytes: u64| format!("{:.1}", bytes as f64 / 1e6);
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    vec![
        part.part.to_owned(),
        format!("{:.1}", part.seconds),
        part.messages_down.to_string(),
        part.messages_down_peak_per_s.to_string(),
        counted(part.bytes_down),
        counted(part.bytes_up),
        counted(part.bytes_from_store),
        format!("{:.1}", part.masters_cpu_s),
        format!("{:.1}", part.master_cpu_s),
        or_dash(part.master_memory_bytes.map(counted)),
        or_dash(part.master_connections.map(|count| count.to_string())),
    ]
}

fn mb(bytes: usize) -> f64 {
    bytes as f64 / 1e6
}
