//! `catena bench --idle`: the CPU and memory use of a cluster without load.

use std::time::{Duration, Instant};

use catena_bench::process_stats::{CpuSample, largest_peak_memory_mib};
use catena_bench::show_progress;
use serde::Serialize;

use super::report::{hundredths, memory_row};
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// The result, printed as one JSON line or as a table.
#[derive(Debug, Serialize)]
pub(super) struct IdleReport {
    workload: &'static str,
    /// The total CPU use of all server processes; 100 is one core.
    server_cpu_percent: f64,
    server_memory_peak_mib: Option<u64>,
    processes: usize,
    seconds: u64,
}

/// Measures the CPU and memory use of the processes `pids` over `seconds`.
pub(super) async fn measure(pids: &[u32], seconds: u64) -> Result<IdleReport, Failure> {
    let (before, started) = (CpuSample::now(pids), Instant::now());
    let used = || {
        CpuSample::now(pids).since(&before).servers.ok_or_else(|| {
            Failure::local(
                "bench --idle",
                "the server processes are not on this machine, or one has exited",
                "run the command on the servers' machine, and pass --server-pids",
            )
        })
    };
    used()?;
    show_progress(started, Duration::from_secs(seconds), || 0).await;
    Ok(IdleReport {
        workload: "idle",
        server_cpu_percent: hundredths(100.0 * used()?.div_duration_f64(started.elapsed())),
        server_memory_peak_mib: largest_peak_memory_mib(pids),
        processes: pids.len(),
        seconds,
    })
}

impl IdleReport {
    /// Prints the report as JSON or as a table.
    pub(super) fn print(&self, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }
        let cpu = format!(
            "{} % of one core, in total over {} processes",
            self.server_cpu_percent, self.processes
        );
        let rows = vec![
            vec!["workload".into(), format!("idle for {} s", self.seconds)],
            vec!["server CPU".into(), cpu],
            memory_row(self.server_memory_peak_mib),
        ];
        output.table(&["metric", "value"], rows)
    }
}
