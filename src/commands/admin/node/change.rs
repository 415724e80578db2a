//! `catena node drain`, `undrain`, `decommission` and `forget`: plan, apply and wait.

use std::io::IsTerminal;

use catena_client::admin::{ClusterView, Progress, ShardSizes};
use catena_proto::wire::{self, NodeChange};
use serde::Serialize;

use crate::cli::Global;
use crate::cli::change_flags::{ChangeFlags, wait_with_timeout};
use crate::cli::cluster;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, note};
use crate::commands::admin::progress::{Spinner, format_copy_size};

/// Arguments of the commands that change a node.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// Node ID
    pub(crate) node: u64,
    #[command(flatten)]
    pub(crate) flags: ChangeFlags,
}

/// The JSON output of a command that changes a node.
#[derive(Clone, Debug, Serialize)]
struct ChangeLine {
    node: u64,
    change: &'static str,
    dry_run: bool,
    chains: Vec<ChainChange>,
    /// A lower bound on the total size of the shards that are copied. Measured only in a dry run.
    bytes: u64,
    effects: Vec<String>,
    /// The reasons why the change cannot complete in the current cluster.
    blockers: Vec<String>,
    config_version: Option<u64>,
    /// True if the command waited until the change was complete.
    done: bool,
}

/// The planned change of one chain.
#[derive(Clone, Debug, Serialize)]
struct ChainChange {
    shard: u64,
    before: Vec<u64>,
    after: Vec<u64>,
    bytes: Option<u64>,
}

const fn command_name(change: NodeChange) -> &'static str {
    match change {
        NodeChange::Drain => "drain",
        NodeChange::Undrain => "undrain",
        NodeChange::Decommission => "decommission",
        NodeChange::Forget => "forget",
        NodeChange::Unspecified => "change",
    }
}

/// Runs `catena node drain`, `undrain`, `decommission` or `forget`, depending on `change`.
pub(crate) async fn run(
    change: NodeChange,
    args: Args,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let (node, flags) = (args.node, &args.flags);
    let what = format!("node {} {node}", command_name(change));
    let view = cluster::poll(global).await?;
    let send = async |dry_run| {
        let request = wire::ChangeNodeRequest {
            node_id: node,
            change: change.into(),
            dry_run,
            ..Default::default()
        };
        let response = view
            .masters_client()
            .change_node(request, global.timeout)
            .await;
        response.map_err(|error| Failure::write(what.clone(), &error))
    };
    let mut plan = send(true).await?;
    if !flags.dry_run {
        if !plan.blockers.is_empty() && !flags.no_wait {
            return Err(cannot_finish(&what, &plan.blockers));
        }
        plan = send(false).await?;
    }
    let mut line = describe(node, change, flags.dry_run, plan, &view).await;
    if flags.waits() && change != NodeChange::Forget {
        let status_command = match change {
            NodeChange::Undrain => format!("catena why node/{node}"),
            _ => format!("catena why drain/{node}"),
        };
        let done = wait(&what, node, change, line.chains.len(), global);
        wait_with_timeout(&what, flags.wait_timeout, &status_command, done).await??;
    }
    line.done = flags.waits();
    show(&line, output)
}

async fn wait(
    what: &str,
    node: u64,
    change: NodeChange,
    chains: usize,
    global: &Global,
) -> Result<(), Failure> {
    let (monitor, spinner) = (cluster::monitor(global)?, Spinner::new());
    let mut last_message = String::new();
    let on_progress = |progress: &Progress| {
        let message = format!("node {node}: {}", progress.message);
        spinner.update(format!("{message}{}", spinner.time_left(progress.fraction)));
        // The spinner is hidden without a terminal, so print each new message as a line.
        if message != last_message && !std::io::stderr().is_terminal() {
            note(&format!("{message}\n"));
        }
        last_message = message;
    };
    if change == NodeChange::Undrain {
        monitor.wait_for_undrain(node, on_progress).await;
        return Ok(());
    }
    let drained = monitor.wait_for_drain(node, chains, on_progress).await;
    drained.map_err(|_| {
        let why = "an operator canceled the drain";
        Failure::new(
            Exit::Failed,
            "taken_back",
            what,
            why,
            "`catena events` shows when",
        )
    })
}

/// Returns the error for a change that is not started because the wait would never end.
fn cannot_finish(what: &str, blockers: &[String]) -> Failure {
    Failure::new(
        Exit::Failed,
        "cannot_finish",
        what,
        format!(
            "the change cannot complete, so nothing was changed: {}",
            blockers.join("; ")
        ),
        "start another node first, or pass --no-wait to leave the change pending until it can complete",
    )
}

async fn describe(
    node: u64,
    change: NodeChange,
    dry_run: bool,
    plan: wire::ChangeNodeResponse,
    view: &ClusterView,
) -> ChangeLine {
    // Measure each shard on a member that stays, which has all the data to copy.
    let copied = plan.chains.iter().filter(|chain| {
        let mut after = chain.after_node_ids.iter();
        after.any(|member| !chain.before_node_ids.contains(member))
    });
    let sources: Vec<(u64, u64)> = copied
        .map(|chain| {
            let mut members = chain.before_node_ids.iter().filter(|n| **n != node);
            (chain.shard_id, *members.next().unwrap_or(&node))
        })
        .collect();
    let sizes = if dry_run {
        view.measure_shards(&sources).await
    } else {
        ShardSizes::default()
    };
    let mut effects = plan.effects;
    if dry_run && !sources.is_empty() {
        effects.push(format!("{} to copy", format_copy_size(&sizes)));
    }
    let chains = plan.chains.into_iter().map(|chain| ChainChange {
        shard: chain.shard_id,
        bytes: sizes.get(chain.shard_id),
        before: chain.before_node_ids,
        after: chain.after_node_ids,
    });
    ChangeLine {
        node,
        change: command_name(change),
        dry_run,
        chains: chains.collect(),
        bytes: sizes.total_bytes(),
        effects,
        blockers: plan.blockers,
        config_version: plan.position.map(|p| p.version),
        done: false,
    }
}

fn show(line: &ChangeLine, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(line);
    }
    let state = match (line.dry_run, line.done) {
        (true, _) => "dry run",
        (false, true) => "done",
        (false, false) => "accepted; continues in the background",
    };
    output.line(format!("node {} {}: {state}", line.change, line.node).as_bytes())?;
    let members = |nodes: &[u64]| {
        let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
        nodes.join(" > ")
    };
    for chain in &line.chains {
        let (before, after) = (members(&chain.before), members(&chain.after));
        output.line(format!("  shard {}: {before}  ->  {after}", chain.shard).as_bytes())?;
    }
    for effect in &line.effects {
        output.line(format!("  {effect}").as_bytes())?;
    }
    for blocker in &line.blockers {
        output.line(format!("  cannot complete: {blocker}").as_bytes())?;
    }
    if line.dry_run {
        output.line(b"nothing was changed")?;
    }
    Ok(())
}
