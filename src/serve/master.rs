//! A master as a process: started, watched, and ended with the status that its supervisor counts on.

use catena_master::raft::Fatal;
use catena_master::runtime::{Master, MasterConfig, StartError};

use super::master_config::MasterStart;
use super::node::refused;
use super::signals::StopSignals;
use crate::cli::exit::{DaemonExit, Failure};

/// Runs the master until it is asked to stop, or cannot go on.
pub(crate) async fn run(start: MasterStart) -> Result<(), Failure> {
    // Before the master starts, so that it can be stopped at any time.
    let mut stop = StopSignals::of_daemon()?;
    let what = format!("master {}", start.master);
    tracing::info!(advertise = start.advertise, dir = %start.dir.display(), "{what}");
    let config = MasterConfig {
        cluster: start.cluster,
        master: start.master,
        dir: start.dir,
        listen: start.listen,
        http: start.http,
        advertise: start.advertise,
        masters: start.masters,
        snapshot_store: start.snapshot_store,
        beginning: start.beginning,
        speaks: super::speaks(),
    };
    let starting = Master::start_with_timing(config, start.timing);
    let master = tokio::select! {
        started = starting => started.map_err(|why| not_started(&what, &why))?,
        () = stop.next() => return Ok(()),
    };
    tracing::info!(addr = %master.addr, http = %master.http, "{what} listens");
    tokio::select! {
        biased;
        task = catena_daemon::essential::panicked() => return Err(panicked(&what, task)),
        why = master.failed() => return Err(ended(&what, why)),
        () = stop.next() => {}
    }
    tracing::info!("{what} stops");
    master.shutdown().await;
    Ok(())
}

fn not_started(what: &str, why: &StartError) -> Failure {
    refused(what, why.exit_status(), why)
}

fn panicked(what: &str, task: &str) -> Failure {
    Failure::daemon(
        DaemonExit::Failed,
        "bug",
        what,
        format!("the essential task `{task}` panicked"),
        "keep the master's log and its data directory, report both, and start it again",
    )
}

fn ended(what: &str, why: Fatal) -> Failure {
    let (exit, code, help) = match &why {
        Fatal::Disk { .. } => (
            DaemonExit::DiskFailed,
            "disk_failed",
            "look at the disk and at the master's log; a failed sync is never tried again, only a new start reads what is there",
        ),
        Fatal::Raft { .. } => (
            DaemonExit::Failed,
            "bug",
            "keep the master's log and its folder, report both, and start it again",
        ),
        Fatal::Outside(_) => (
            DaemonExit::WrongIdentity,
            "wrong_identity",
            "`catena master list` shows who votes",
        ),
    };
    Failure::daemon(exit, code, what, why.to_string(), help)
}
