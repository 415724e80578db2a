//! What a cluster takes while nobody asks anything of it.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::meter::Meter;
use super::report::{hundredths, memory_row};
use super::{Args, connect, cpu, watch};
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// One line of JSON, or a small table.
#[derive(Debug, Serialize)]
pub(super) struct Idle {
    workload: &'static str,
    /// Of one core, all processes together.
    server_cpu_percent: f64,
    server_memory_peak_mib: Option<u64>,
    processes: usize,
    seconds: u64,
}

/// Watches the servers, without a connection to any of them.
pub(super) async fn measure(args: &Args, global: &Global) -> Result<Idle, Failure> {
    let pids = args.servers(&connect(args, global).await?)?;
    let (before, began) = (cpu::Reading::now(&pids), Instant::now());
    let used = || {
        cpu::Reading::now(&pids)
            .since(&before)
            .servers
            .ok_or_else(|| {
                let help = "run it on the servers' machine, and name them with --server-pids";
                Failure::local(
                    "bench --idle",
                    "the servers' processes are not here, or one has ended",
                    help,
                )
            })
    };
    used()?;
    watch(&Meter::new(began), began, Duration::from_secs(args.seconds)).await;
    Ok(Idle {
        workload: "idle",
        server_cpu_percent: hundredths(100.0 * used()?.div_duration_f64(began.elapsed())),
        server_memory_peak_mib: cpu::memory_mib_max(&pids),
        processes: pids.len(),
        seconds: args.seconds,
    })
}

impl Idle {
    /// Writes it to stdout.
    pub(super) fn write(&self, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }
        let cpu = format!(
            "{} % of a core, {} processes together",
            self.server_cpu_percent, self.processes
        );
        let rows = vec![
            vec!["workload".into(), format!("idle for {} s", self.seconds)],
            vec!["server CPU".into(), cpu],
            memory_row(self.server_memory_peak_mib),
        ];
        output.table(&["measure", "value"], rows)
    }
}
