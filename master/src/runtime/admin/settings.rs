//! Admin requests that list and change the cluster's settings.

use std::collections::BTreeMap;

use catena_proto::config::Settings;
use catena_proto::redirect::change_refused;
use catena_proto::wire;
use tonic::Status;

use super::propose::{operator_command, propose_or_simulate};
use super::rollouts;
use crate::runtime::audit::Operator;
use crate::runtime::context::MasterContext;
use crate::state::rollout::RolloutStep;
use crate::state::{Change, Command, MasterState, SettingsEntry};

const NO_CLUSTER: &str = "the cluster is not created yet: start its nodes";

/// Returns the kept settings versions, newest first.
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

/// Creates a new settings version, applied at once or by a rollout, or previews it in a dry run.
pub(crate) async fn change(
    context: &MasterContext,
    operator: &Operator,
    request: wire::ChangeSettingsRequest,
) -> Result<wire::ChangeSettingsResponse, Status> {
    let command = command(&request)?;
    let state = context.state();
    let good = state.config().map(|config| config.settings.clone());
    let before = good.ok_or_else(|| change_refused(NO_CLUSTER))?;
    let after = propose_or_simulate(context, operator, command, request.dry_run).await?;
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
            return Err(change_refused(format!("setting {name} is given twice")));
        }
    }
    if values.is_empty() {
        return Err(change_refused(
            "no setting is given: there is nothing to change",
        ));
    }
    let change = if request.at_once {
        Change::SetSettings { values }
    } else {
        Change::Rollout(RolloutStep::Begin {
            values,
            plan: rollouts::plan(request.plan.as_ref()),
        })
    };
    operator_command(&request.cause, change)
}

fn newest(state: &MasterState) -> Result<Settings, Status> {
    let entry = state.settings_versions().next_back();
    entry
        .map(|entry| entry.settings.clone())
        .ok_or_else(|| change_refused(NO_CLUSTER))
}
