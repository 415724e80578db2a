//! Writes the cluster config to the snapshot store, where nodes and clients can read it without a
//! master.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::time::Mono;
use catena_snapshots::SnapshotStore;

use super::clock;
use super::context::MasterContext;
use crate::state::{Change, Command, Controller};

/// The interval at which an unchanged config is written again. A few MiB every ten seconds is
/// negligible for any store.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between two snapshots.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);

/// Writes the config periodically, and sooner after a change, so that the store is never far
/// behind. A write also renews the signature, so a new leader and a certificate reload cause one.
pub(super) async fn write(context: Arc<MasterContext>, store: SnapshotStore) {
    let mut stored = ConfigPosition::default();
    let mut written: Option<Mono> = None;
    let mut is_failing = false;
    let mut reloads = context.security.changes();
    loop {
        if reloads.has_changed().unwrap_or(false) {
            reloads.mark_unchanged();
            written = None;
        }
        let state = context.state();
        let due = written.is_none_or(|at| clock::now().since(at) >= SNAPSHOT_INTERVAL);
        // A frozen state may be older than the config in the store, from which nodes and clients
        // start.
        if let Some(config) = state.config().filter(|_| state.frozen().is_none())
            && (due || config.position > stored)
        {
            let done = store.write(config).await;
            written = Some(clock::now());
            match done {
                Ok(()) => {
                    if is_failing {
                        tracing::info!("the snapshot store is writable again");
                        is_failing = false;
                    }
                    record_stored(&context, config, &mut stored).await;
                }
                Err(error) if !is_failing => {
                    is_failing = true;
                    tracing::warn!(why = %error, "cannot write to the snapshot store");
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(SNAPSHOT_PAUSE).await;
    }
}

/// Records in the replicated state that a snapshot of `config` is stored, so that the delta history
/// can be trimmed up to it. Each position is proposed once.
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
    // After a failure, this or the next leader proposes it again. Until then the history is just
    // longer.
    if context.raft.propose(command).await.is_ok() {
        *stored = config.position;
    }
}
