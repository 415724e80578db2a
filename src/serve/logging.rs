//! What a daemon says while it runs: to stderr, for people or for programs.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::PanicHookInfo;

use catena_daemon::stderr;
use tracing_subscriber::EnvFilter;

use crate::cli::exit::{DaemonExit, Failure};

/// How log lines are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

/// The log filter and format.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LogArgs {
    /// Format of the log on stderr [default: text]
    #[arg(
        long,
        env = "CATENA_LOG_FORMAT",
        value_enum,
        ignore_case = true,
        value_name = "FORMAT"
    )]
    log_format: Option<LogFormat>,
    /// Log filter: a level, or levels by module, such as info,catena_chainnode=debug [default: info]
    #[arg(long, env = "CATENA_LOG", value_name = "FILTER")]
    log: Option<String>,
}

impl LogArgs {
    /// Takes from the config file what no flag or variable sets.
    pub(crate) fn or_file(self, file: &super::keys::Startup) -> Self {
        Self {
            log_format: self.log_format.or(file.log_format),
            log: self.log.or_else(|| file.log.clone()),
        }
    }
}

/// From now on, no message blocks or fails on stderr, including that of a panic.
pub(crate) fn start_stderr() -> Result<(), Failure> {
    stderr::start().map_err(|why| {
        Failure::local(
            "starting the log thread",
            why,
            "allow this process more threads",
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

/// From now on, events go to stderr.
pub(crate) fn start(args: &LogArgs) -> Result<(), Failure> {
    let log = args.log.as_deref().unwrap_or("info");
    let refused = |why: &dyn std::fmt::Display| {
        Failure::daemon(
            DaemonExit::BadConfig,
            "bad_config",
            format!("--log {log}"),
            why.to_string(),
            "name a level (error, warn, info, debug, trace), or levels by module",
        )
    };
    let mut filter = EnvFilter::try_new(log).map_err(|why| refused(&why))?;
    if !log.contains("lsm_tree") {
        // The library logs several lines at the level info for every table.
        let quiet = "lsm_tree=error".parse().map_err(|why| refused(&why))?;
        filter = filter.add_directive(quiet);
    }
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // It would report a failure with `eprintln!`, which can block or panic.
        .log_internal_errors(false)
        .with_writer(|| stderr::Writer);
    match args.log_format.unwrap_or_default() {
        LogFormat::Text => lines.with_ansi(false).try_init(),
        LogFormat::Json => lines.json().try_init(),
    }
    .map_err(|why| refused(&why))
}
