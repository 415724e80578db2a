//! The standard `process_*` metrics, and `catena_build_info`.

use std::sync::LazyLock;

use catena_platform::process::Process;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use rustix::process::{Resource, getrlimit};

use super::gauge_value;
use crate::clock;

/// The Unix time of the process's start, in seconds. It is computed once, because `changes()` of
/// this metric counts restarts.
static STARTED: LazyLock<Option<u64>> = LazyLock::new(|| {
    let age_ms = u64::try_from(Process::current().age()?.as_millis()).ok()?;
    Some(clock::wall_ms().saturating_sub(age_ms) / 1000)
});

/// Returns the current values, without those that the system does not report. Blocks.
pub(super) fn sample() -> Registry {
    let mut registry = Registry::default();
    register_build(&mut registry);
    let process = Process::current();
    if let Some(cpu) = process.cpu_time() {
        let cpu = ConstCounter::new(cpu.as_secs_f64());
        registry.register("process_cpu_seconds", "User and system CPU time", cpu);
    }
    let gauges = [
        (
            "process_resident_memory_bytes",
            "Resident memory",
            process.resident_memory_bytes(),
        ),
        (
            "process_virtual_memory_bytes",
            "Virtual memory",
            process.virtual_memory_bytes(),
        ),
        ("process_threads", "Number of threads", process.threads()),
        (
            "process_start_time_seconds",
            "Unix time at which the process started",
            *STARTED,
        ),
        (
            "process_open_fds",
            "Open file descriptors",
            process.open_files().map(|count| count as u64),
        ),
        (
            "process_max_fds",
            "Limit on open file descriptors",
            getrlimit(Resource::Nofile).current,
        ),
    ];
    for (name, help, value) in gauges {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(gauge_value(value)));
        }
    }
    registry
}

/// Registers a gauge, because the Prometheus text format has no type `info`.
fn register_build(registry: &mut Registry) {
    let profile = if cfg!(debug_assertions) {
        "debug"
    } else {
        "release"
    };
    let labels = [("version", env!("CARGO_PKG_VERSION")), ("profile", profile)];
    let build = Family::<_, Gauge>::default();
    build.get_or_create(&labels).set(1);
    let help = "Always 1; the labels are the values that `catena version` prints";
    registry.register("catena_build_info", help, build);
}
