//! A storage node as a process: started, watched, and ended with the status that its supervisor counts on.

use catena_chainnode::runtime::{Fatal, Node, NodeConfig, NodeOptions, RunningNode, StartError};

use super::config::NodeStart;
use super::signals::StopSignals;
use crate::cli::exit::{DaemonExit, Failure};

const DUPLICATE_HELP: &str = "keep the other process; to add a member, give this one a new id and an empty directory; to move one, stop it before you copy its directory";

/// Runs the node until it is asked to stop, or cannot go on.
pub(crate) async fn run(start: NodeStart) -> Result<(), Failure> {
    // Before the node starts, so that it can be stopped at any time.
    let mut stop = StopSignals::of_daemon()?;
    let what = format!("node {}", start.node);
    tracing::info!(advertise = start.advertise, zone = start.zone, dir = %start.dir.display(), "{what}");
    let mut options = NodeOptions::default();
    options.memory_budget_bytes = start.memory_budget;
    options.disk_warn_bytes = start.disk_warn;
    let config = NodeConfig {
        cluster: start.cluster,
        node: start.node,
        dir: start.dir,
        listen: start.listen,
        http: start.http,
        advertise: Some(start.advertise),
        http_advertise: None,
        zone: start.zone,
        masters: start.masters,
        snapshot_store: start.snapshot_store,
        engine: start.engine,
        speaks: super::speaks(),
    };
    let starting = Node::start_with(config, options);
    let node = tokio::select! {
        started = starting => started.map_err(|why| not_started(&what, &why))?,
        () = stop.next() => return Ok(()),
    };
    tracing::info!(addr = %node.addr, http = %node.http, "{what} listens");
    tokio::select! {
        why = node.failed() => {
            if node.restart_rebuilds_state() {
                let why = super::exec_self(&[]);
                tracing::error!(%why, "{what} cannot restart itself");
            }
            return Err(ended(&what, &node, why));
        }
        () = stop.next() => {}
    }
    tracing::info!("{what} leaves its chains, and stops");
    tokio::select! {
        () = node.leave() => {}
        why = node.failed() => return Err(ended(&what, &node, why)),
        // Whoever asks twice is in a hurry.
        () = stop.next() => {}
    }
    node.shutdown().await;
    Ok(())
}

fn not_started(what: &str, why: &StartError) -> Failure {
    refused(what, why.exit_status(), why)
}

/// A daemon's start that came to nothing, with the exit status that its room gave it.
pub(crate) fn refused(what: &str, status: u8, why: &dyn std::fmt::Display) -> Failure {
    let (exit, code, help) = match status {
        2 => (
            DaemonExit::BadConfig,
            "bad_config",
            "mend the key that the message names",
        ),
        3 => (
            DaemonExit::WrongIdentity,
            "wrong_identity",
            "give the process its own folder, id and cluster, and the build that its files are of",
        ),
        4 => (
            DaemonExit::DiskFailed,
            "disk_failed",
            "look at the disk and its free space, then start the process again",
        ),
        5 => (
            DaemonExit::AlreadyRunning,
            "already_running",
            DUPLICATE_HELP,
        ),
        _ => (DaemonExit::Failed, "failed", "see its log"),
    };
    Failure::daemon(
        exit,
        code,
        format!("starting {what}"),
        why.to_string(),
        help,
    )
}

fn ended(what: &str, node: &RunningNode, why: Fatal) -> Failure {
    if let Some(evidence) = node.duplicate() {
        return Failure::daemon(
            DaemonExit::AlreadyRunning,
            "already_running",
            what,
            format!("a copy of this node is running: {evidence}"),
            DUPLICATE_HELP,
        );
    }
    match why {
        Fatal::Disk => Failure::daemon(
            DaemonExit::DiskFailed,
            "disk_failed",
            what,
            "its disk failed",
            "look at the disk and at the node's log; a failed sync is never tried again, only a new start reads what is there",
        ),
        Fatal::Bug => Failure::daemon(
            DaemonExit::Failed,
            "bug",
            what,
            "an invariant did not hold, and an essential task or thread panicked",
            "keep the node's log and its folder, report both, and start it again",
        ),
    }
}
