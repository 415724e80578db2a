//! The task of `auto_join`: while this master leads, it admits new masters and records the events.

use std::sync::Arc;

use catena_proto::ids::MasterId;

use super::clock;
use super::context::MasterContext;
use crate::raft::Admitted;
use crate::state::{Change, Command, Controller};

/// Runs until shutdown.
pub(super) async fn run(context: Arc<MasterContext>) {
    tokio::select! {
        () = admit_newcomers(&context) => {}
        () = context.stopped() => {}
    }
}

async fn admit_newcomers(context: &MasterContext) {
    let mut newcomers = context.raft.newcomers();
    let mut last_error = None;
    while newcomers.changed().await.is_ok() {
        let newcomer = newcomers.borrow_and_update().clone();
        let Some((master, addr)) = newcomer.filter(|_| context.is_leading()) else {
            continue;
        };
        let admitted = context.raft.admit(master, &addr).await;
        match &admitted {
            Ok(Admitted::Already) => {}
            Ok(Admitted::Added) => record(context, "add-master", master).await,
            Ok(Admitted::Replaced) => record(context, "replace-master", master).await,
            // A newcomer repeats its handshake many times a minute.
            Err(why) if last_error.as_ref() == Some(why) => {}
            Err(why) => tracing::warn!(%master, addr, %why, "cannot add a new master yet"),
        }
        last_error = admitted.err();
    }
}

async fn record(context: &MasterContext, action: &str, master: MasterId) {
    tracing::info!(%master, action, "admitted a master with an empty data directory");
    // Masters below the level of the access table cannot read a note.
    if !context.state().supports_access() {
        return;
    }
    let command = Command {
        at: clock::wall(),
        by: Controller::System,
        cause: "it started with an empty data directory, and `auto_join` is set".to_owned(),
        change: Change::Note {
            subject: format!("master {master}"),
            what: action.to_owned(),
        },
    };
    if let Err(why) = context.raft.propose(command).await {
        tracing::warn!(%master, %why, "cannot record the event {action}");
    }
}
