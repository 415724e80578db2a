//! The master process: startup, shutdown, and the exit status of each fatal error.

use catena_master::raft::Fatal;
use catena_master::runtime::{Master, MasterConfig, MasterOptions, StartError};
use catena_platform::service::Stage;
use catena_proto::access::Identity;
use catena_security::Security;

use super::config::master::MasterStartup;
use super::service_manager::notify;
use super::signals::StopSignals;
use super::start_failure::{start_failure, unassigned};
use crate::cli::exit::{DaemonExit, Failure};

/// Runs the master until a signal stops it or it fails.
pub(crate) async fn run(start: MasterStartup, security: Security) -> Result<(), Failure> {
    // Install the handlers first, so that a signal can also interrupt startup.
    let mut stop = StopSignals::of_daemon(security.clone())?;
    let what = format!("master {}", start.master);
    tracing::info!(advertise = start.advertise, dir = %start.common.dir.display(), "starting {what}");
    notify(
        Stage::Starting,
        &format!("{what} is reading its data directory"),
    );
    let me = Identity::Master(start.master);
    let console = super::console(me, &start.advertise, &start.common, &security);
    let config = MasterConfig {
        cluster: start.common.cluster,
        master: start.master,
        dir: start.common.dir,
        listen: start.common.listen,
        http: start.common.http,
        advertise: start.advertise,
        masters: start.common.masters,
        snapshot_store: start.common.snapshot_store,
        beginning: start.beginning,
        speaks: super::supported_levels(),
    };
    let mut options = MasterOptions::default();
    options.timing = start.timing;
    options.http_routes = console;
    options.auto_join = start.auto_join;
    options.ordered_start = start.common.ordered_start;
    options.security = security;
    let starting = Master::start_with(config, options);
    let master = tokio::select! {
        started = starting => started.map_err(|why| failed_to_start(&what, &why))?,
        () = stop.next() => return Ok(()),
    };
    tracing::info!(addr = %master.addr, http = %master.http, "{what} is listening");
    notify(
        Stage::Ready,
        &format!("{what} is listening on {}", master.addr),
    );
    tokio::select! {
        biased;
        task = catena_daemon::essential::panicked() => return Err(panicked(&what, task)),
        why = master.failed() => return Err(fatal_failure(&what, why)),
        () = stop.next() => {}
    }
    tracing::info!("{what} is shutting down");
    notify(Stage::Stopping, &format!("{what} is shutting down"));
    master.shutdown().await;
    Ok(())
}

fn panicked(what: &str, task: &str) -> Failure {
    Failure::daemon(
        DaemonExit::Failed,
        "bug",
        what,
        format!("the essential task `{task}` panicked"),
        "this is a bug: report it with the master's log, keep a copy of its data directory, \
         and restart it",
    )
}

fn fatal_failure(what: &str, why: Fatal) -> Failure {
    let (exit, code, help) = match &why {
        Fatal::Disk { .. } => (
            DaemonExit::DiskFailed,
            "disk_failed",
            "check the disk and the master's log, then restart it; a failed fsync is never retried",
        ),
        Fatal::Raft { .. } => (
            DaemonExit::Failed,
            "bug",
            "this is a bug: report it with the master's log, keep a copy of its data \
             directory, and restart it",
        ),
        Fatal::Outside(_) => (
            DaemonExit::WrongIdentity,
            "wrong_identity",
            "`catena master list` shows the current masters",
        ),
    };
    Failure::daemon(exit, code, what, why.to_string(), help)
}

fn failed_to_start(what: &str, error: &StartError) -> Failure {
    if let StartError::Listen { addr, why } = error
        && let Some(failure) = unassigned(*addr, why)
    {
        return failure;
    }
    start_failure(what, error.exit_status(), error)
}
