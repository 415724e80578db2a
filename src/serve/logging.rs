//! Logging of the servers: to stderr, as text or JSON, without ever blocking the caller.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::PanicHookInfo;

use catena_daemon::stderr;
use tracing_subscriber::EnvFilter;

use crate::cli::exit::{DaemonExit, Failure};

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// Starts the stderr writer thread, after which no message, not even a panic's, can block or fail.
pub(crate) fn start_stderr() -> Result<(), Failure> {
    stderr::start().map_err(|why| {
        Failure::local(
            "starting the log thread",
            why,
            "raise this process's thread limit",
        )
    })?;
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text = format!("{text}\n{backtrace}");
    }
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{text}");
    } else {
        stderr::write(format!("{text}\n").as_bytes());
    }
}

/// Installs the global `tracing` subscriber. `filter` defaults to `info`.
pub(crate) fn start(filter: Option<&str>, format: LogFormat) -> Result<(), Failure> {
    let log = filter.unwrap_or("info");
    let invalid = |why: &dyn std::fmt::Display| {
        Failure::daemon(
            DaemonExit::BadConfig,
            "bad_config",
            format!("--log {log}"),
            why.to_string(),
            "use a level (error, warn, info, debug, trace), or per-module levels such as \
             info,catena_chainnode=debug",
        )
    };
    let mut filter = EnvFilter::try_new(log).map_err(|why| invalid(&why))?;
    if !log.contains("lsm_tree") {
        // `lsm_tree` logs several lines at the info level for every table.
        let quiet = "lsm_tree=error".parse().map_err(|why| invalid(&why))?;
        filter = filter.add_directive(quiet);
    }
    if log == "info" {
        // openraft logs each heartbeat that the leader triggers, several times per second.
        let quiet = "openraft::core::raft_core=warn"
            .parse()
            .map_err(|why| invalid(&why))?;
        filter = filter.add_directive(quiet);
    }
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // The subscriber would report its own errors with `eprintln!`, which can block or panic.
        .log_internal_errors(false)
        .with_writer(|| stderr::Writer);
    match format {
        LogFormat::Text => lines.with_ansi(false).try_init(),
        LogFormat::Json => lines.json().try_init(),
    }
    .map_err(|why| invalid(&why))
}
