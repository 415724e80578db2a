//! What operators ask about settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::config::Settings;
use catena_proto::redirect::change_refused;
use catena_proto::wire;
use tonic::Status;

use crate::runtime::{Inner, clock};
use super::rollouts;
use crate::state::rollout::RolloutStep;
use crate::state::{Applied, Change, Command, Controller, MasterState, SettingsEntry};

/// Longest reason that an operator gives; the event log cuts it too.
const CAUSE_BYTES_MAX: usize = crate::state::event::EVENT_TEXT_BYTES_MAX;
const NO_CLUSTER: &str = "the cluster is not created yet: start its nodes";
/// What the log says of an operator who gives no reason.
pub(crate) const NO_CAUSE: &str = "an operator asked for it";

/// The versions that are kept, newest first.
pub(crate) fn list(state: &MasterState) -> wire::ListSettingsResponse {
    wire::ListSettingsResponse {
        versions: state.settings_versions().rev().map(entry).collect(),
    }
}

fn entry(entry: &SettingsEntry) -> wire::SettingsEntry {
    wire::SettingsEntry {
        settings: Some((&entry.settings).into()),
        at_ms: entry.at.0,
        by: entry.by.as_str().to_owned(),
        cause: entry.cause.clone(),
    }
}

/// Makes a new version and begins to roll it out, or only says what it would be.
pub(crate) async fn change(
    inner: &Inner,
    request: wire::ChangeSettingsRequest,
) -> Result<wire::ChangeSettingsResponse, Status> {
    let command = command(&request)?;
    let state = inner.state();
    let good = state.config().map(|config| config.settings.clone());
    let before = good.ok_or_else(|| change_refused(NO_CLUSTER))?;
    let after = done(inner, command, request.dry_run).await?;
    let after = newest(&after)?;
    Ok(wire::ChangeSettingsResponse {
        before: Some((&before).into()),
        after: Some((&after).into()),
    })
}

fn command(request: &wire::ChangeSettingsRequest) -> Result<Command, Status> {
    let mut values = BTreeMap::new();
    for wire::SettingValue { name, value } in &request.values {
        if values.insert(name.clone(), *value).is_some() {
            return Err(change_refused(format!("setting {name} is named twice")));
        }
    }
    if values.is_empty() {
        return Err(change_refused(
            "no setting is named: there is nothing to do",
        ));
    }
    let change = match request.at_once {
        true => Change::SetSettings { values },
        false => Change::Rollout(RolloutStep::Begin {
            values,
            plan: rollouts::plan(request.plan.as_ref()),
        }),
    };
    by_operator(&request.cause, change)
}

/// What an operator asks for, with the reason that was given.
pub(crate) fn by_operator(cause: &str, change: Change) -> Result<Command, Status> {
    if cause.len() > CAUSE_BYTES_MAX {
        let why = format!("the reason exceeds {CAUSE_BYTES_MAX} bytes: say it in fewer words");
        return Err(change_refused(why));
    }
    let cause = match cause {
        "" => NO_CAUSE,
        said => said,
    };
    Ok(Command {
        at: clock::wall(),
        by: Controller::Operator,
        cause: cause.to_owned(),
        change,
    })
}

/// The state after a command: proposed, or only tried on a copy.
pub(crate) async fn done(
    inner: &Inner,
    command: Command,
    dry_run: bool,
) -> Result<Arc<MasterState>, Status> {
    let (applied, state) = if dry_run {
        let mut trial = (*inner.state()).clone();
        (trial.apply(&command), Arc::new(trial))
    } else {
        let proposed = inner.raft.propose(command).await;
        (
            proposed.map_err(|why| inner.unproposed(&why))?,
            inner.state(),
        )
    };
    match applied {
        Applied::Refused(why) => Err(change_refused(why.to_string())),
        Applied::Changed(_) | Applied::Kept => Ok(state),
    }
}

fn newest(state: &MasterState) -> Result<Settings, Status> {
    let entry = state.settings_versions().next_back();
    entry
        .map(|entry| entry.settings.clone())
        .ok_or_else(|| change_refused(NO_CLUSTER))
}
