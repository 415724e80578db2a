//! Reads and changes a cluster's mode, and the two commands that do nothing else: `catena standby
//! hand-over` and `resume`.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_client::admin::{BackupState, ClusterView};
use catena_proto::standby::{ClusterMode, StandbyConfig};
use catena_proto::wire;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::tenure::Standby;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Format, Output, note, warn};
use crate::cli::{Global, arguments, cluster};
use crate::commands::admin::backup::store::time;
use crate::commands::admin::progress::Spinner;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The bound on the waits of a planned switch.
#[derive(Debug, clap::Args)]
pub(crate) struct WaitArgs {
    /// The longest time to wait for the primary's last write to be in the store
    #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = arguments::duration)]
    pub(super) max_wait: Duration,
}

/// Returns the newest mode that any process has.
pub(super) fn of(what: &str, view: &ClusterView) -> Result<StandbyConfig, Failure> {
    cluster::parse(what, view.config.standby.clone())
}

/// Stores a mode that was derived from that of `view`, and waits until the nodes have it.
pub(super) async fn set(
    what: &str,
    global: &Global,
    view: &ClusterView,
    wanted: StandbyConfig,
) -> Result<StandbyConfig, Failure> {
    let masters = view.masters_client();
    let stored = masters.set_standby(wanted.into(), global.timeout).await;
    let stored = stored.map_err(|error| Failure::write(what, &error))?;
    let (monitor, position) = (
        cluster::monitor(global)?,
        stored.as_ref().and_then(|it| it.changed_at),
    );
    if timeout(global.timeout, monitor.wait_for_config(position))
        .await
        .is_err()
    {
        let why = "some nodes have yet to apply the mode; `catena config versions` shows them";
        warn(why, global.output == Format::Json);
    }
    cluster::parse(what, stored)
}

/// Returns the failure of a command that the cluster's state does not allow.
pub(super) fn refused(what: &str, why: impl Into<String>, help: impl Into<String>) -> Failure {
    Failure::new(Exit::Failed, "refused", what, why, help)
}

pub(super) fn nodes(view: &ClusterView) -> impl Iterator<Item = &wire::NodeStatusResponse> {
    view.nodes.values().flat_map(|node| &node.status)
}

/// The JSON output of `hand-over` and `resume`.
#[derive(Serialize)]
struct ModeLine {
    mode: ClusterMode,
    /// The time by which the last write was acknowledged, after a hand-over.
    last_write: Option<String>,
}

/// Runs `catena standby hand-over`.
pub(super) async fn hand_over(
    args: &WaitArgs,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let (what, view) = ("standby hand-over", cluster::poll(global).await?);
    let (held, backup) = (of(what, &view)?, view.status().backup);
    if held.mode == ClusterMode::Standby {
        return Err(refused(
            what,
            "this cluster is a standby",
            "pass the primary's --endpoints",
        ));
    }
    if backup.state != BackupState::Current {
        let why = format!(
            "the backup's state is `{}`, so no standby would get the last writes",
            backup.state
        );
        return Err(refused(
            what,
            why,
            "nothing was changed; `catena status` shows the reason",
        ));
    }
    let mode = ClusterMode::ReadOnly;
    let stopped = set(what, global, &view, StandbyConfig { mode, ..held }).await?;
    if !output.is_json() {
        note("the cluster refuses writes until `catena standby resume`; waiting for the backup\n");
    }
    let spinner = Spinner::new();
    let finished = timeout(
        args.max_wait,
        finish_writes(what, global, stopped, &spinner),
    )
    .await;
    let late = |_| Err(spinner.explain(refused(what, "--max-wait has passed", "")));
    let last_write_ms = finished.unwrap_or_else(late).map_err(|failure| Failure {
        status: Exit::Unknown as u8,
        help: "the cluster refuses writes: run the command again, or `catena standby resume`"
            .into(),
        ..failure
    })?;
    drop(spinner);
    let at = time(last_write_ms);
    let text = format!(
        "the cluster refuses writes, and the store has all of them, up to {at}\n\
         next, on the standby: catena standby promote --planned {at} --fence"
    );
    if output.is_json() {
        return output.json(&ModeLine {
            mode,
            last_write: Some(at),
        });
    }
    output.line(text.as_bytes())
}

/// Publishes the time of the last write, and waits until the backup has both. Returns that time.
async fn finish_writes(
    what: &str,
    global: &Global,
    mut stopped: StandbyConfig,
    spinner: &Spinner,
) -> Result<u64, Failure> {
    let poll = async || {
        sleep(POLL_INTERVAL).await;
        cluster::poll(global).await
    };
    let now_ms = |view: &ClusterView| nodes(view).map(|node| node.now_ms).max().unwrap_or(0);
    if stopped.last_write_ms == 0 {
        // A node reads its clock and its replicas at different moments, so the time is that of a
        // second poll.
        let (mut ends, mut is_finished) = (BTreeMap::new(), false);
        let view = loop {
            let view = poll().await?;
            match unfinished_shard(&view, &mut ends) {
                Some(shard) => {
                    spinner.update(format!("waiting for the last writes of chain {shard}"))
                }
                None if is_finished => break view,
                None => is_finished = true,
            }
        };
        let last_write_ms = now_ms(&view);
        stopped = set(
            what,
            global,
            &view,
            StandbyConfig {
                last_write_ms,
                ..stopped
            },
        )
        .await?;
    }
    // A round that begins after this moment also uploads the config with `last_write_ms`.
    let published_ms = now_ms(&poll().await?).max(stopped.last_write_ms);
    while poll().await?.status().backup.restorable_until_ms < Some(published_ms) {
        spinner.update("waiting for the backup's next upload".into());
    }
    Ok(stopped.last_write_ms)
}

/// Returns a shard that may still commit a write. `ends` has the end of each log at the time when
/// all of its members had stopped; records that change no key may follow it.
fn unfinished_shard(view: &ClusterView, ends: &mut BTreeMap<u64, u64>) -> Option<u64> {
    let mut has_finished = |chain: &wire::ChainConfig| {
        let mut replicas = Vec::new();
        for member in &chain.members {
            let status = view.nodes.get(&member.node_id)?.status.as_ref().ok()?;
            let is_of_chain =
                |replica: &&wire::ReplicaStatus| replica.chain.as_ref() == Some(chain);
            replicas.push(
                status
                    .replicas
                    .iter()
                    .find(is_of_chain)
                    .filter(|it| it.has_stopped_writes)?,
            );
        }
        let last = replicas.iter().map(|replica| replica.last_seq).max()?;
        let end = *ends.entry(chain.shard_id).or_insert(last);
        replicas
            .iter()
            .any(|replica| replica.commit_seq >= end)
            .then_some(())
    };
    let unfinished = view
        .config
        .chains
        .iter()
        .filter(|chain| has_finished(chain).is_none());
    unfinished.map(|chain| chain.shard_id).min()
}

/// Runs `catena standby resume`.
pub(super) async fn resume(global: &Global, output: &mut Output) -> Result<(), Failure> {
    let (what, view) = ("standby resume", cluster::poll(global).await?);
    let mut wanted = of(what, &view)?;
    if wanted.mode == ClusterMode::Standby {
        if Standby::connect(what, global)
            .await?
            .has_begun(&view)
            .await?
        {
            let help = "pass the primary's --endpoints, or run `catena standby promote`";
            return Err(refused(what, "this cluster is a standby", help));
        }
        wanted.primary = None;
    }
    let fences = nodes(&view).map(|node| node.fence_ms);
    wanted.lifted_fence_ms = fences.fold(wanted.lifted_fence_ms, u64::max);
    (wanted.mode, wanted.last_write_ms) = (ClusterMode::Open, 0);
    set(what, global, &view, wanted).await?;
    if output.is_json() {
        return output.json(&ModeLine {
            mode: wanted.mode,
            last_write: None,
        });
    }
    output.line(b"the cluster accepts writes")
}
