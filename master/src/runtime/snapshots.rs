//! The leader's snapshots of the whole state, which nodes and clients read without asking any master.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::time::Mono;
use catena_snapshots::SnapshotStore;

use super::clock;
use super::context::MasterContext;
use crate::state::{Change, Command, Controller};

/// The whole state is written this often (DESIGN §4.5): a node that boots from it is behind by little, which a
/// delta makes up, and a write of a few MiB every ten seconds is nothing to any store.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(10);
/// A snapshot of a newer state is not written sooner than this after the last one.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);

/// Writes the whole state at a fixed pace; a newer one sooner, so that the store is never far behind a quiet cluster.
pub(super) async fn write(context: Arc<MasterContext>, store: SnapshotStore) {
    let mut stored = ConfigPosition::default();
    let mut written: Option<Mono> = None;
    let mut is_failing = false;
    loop {
        let state = context.state();
        let due = written.is_none_or(|at| clock::now().since(at) >= SNAPSHOT_INTERVAL);
        if let Some(config) = state.config().filter(|_| state.frozen().is_none())
            && (due || config.position > stored)
        {
            let done = store.write(config).await;
            written = Some(clock::now());
            match done {
                Ok(()) => {
                    if is_failing {
                        tracing::info!("the snapshot store is written again");
                        is_failing = false;
                    }
                    record_stored(&context, config, &mut stored).await;
                }
                Err(error) if !is_failing => {
                    is_failing = true;
                    tracing::warn!(%error, "no snapshot was written");
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(SNAPSHOT_PAUSE).await;
    }
}

/// Tells the state how far a snapshot reaches, once for each position: its history may be trimmed up to there.
async fn record_stored(
    context: &MasterContext,
    config: &ClusterConfig,
    stored: &mut ConfigPosition,
) {
    if config.position <= *stored {
        return;
    }
    let command = Command {
        at: clock::wall(),
        by: Controller::System,
        cause: "a snapshot was written".to_owned(),
        change: Change::SnapshotStored(config.position),
    };
    // Another leader says it as well; until then the history is longer.
    if context.raft.propose(command).await.is_ok() {
        *stored = config.position;
    }
}
