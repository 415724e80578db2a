//! Admin requests that pause, resume or abort a rollout, and the parsing of rollout plans.

use std::time::Duration;

use catena_proto::redirect::{change_refused, no_such};
use catena_proto::wire;
use tonic::Status;

use super::propose::{operator_command, propose_or_simulate};
use crate::runtime::audit::Operator;
use crate::runtime::context::MasterContext;
use crate::runtime::view::rollout::view;
use crate::state::Change;
use crate::state::rollout::{RolloutPlan, RolloutStep, WaveSize};

const NONE: &str =
    "no settings are being rolled out: start a rollout with `catena settings set NAME VALUE`";

/// Converts a requested plan, with defaults for the fields that are not set.
pub(crate) fn plan(request: Option<&wire::RolloutPlan>) -> RolloutPlan {
    use wire::rollout_wave::Size;
    let mut plan = RolloutPlan::default();
    let Some(request) = request else {
        return plan;
    };
    let wave_size = |wave: &wire::RolloutWave| match wave.size {
        Some(Size::Nodes(count)) => WaveSize::Nodes(count),
        Some(Size::Percent(part)) => WaveSize::Percent(part),
        // The state machine refuses this size when it validates the plan.
        None => WaveSize::Nodes(0),
    };
    if !request.waves.is_empty() {
        plan.waves = request.waves.iter().map(wave_size).collect();
    }
    let soak = request.soak_ms.map(Duration::from_millis);
    let last_soak = request.last_soak_ms.map(Duration::from_millis);
    plan.soak = soak.unwrap_or(plan.soak);
    plan.last_soak = last_soak.unwrap_or(plan.last_soak);
    plan
}

/// Pauses, resumes or aborts the current rollout, or previews that in a dry run.
pub(crate) async fn change(
    context: &MasterContext,
    operator: &Operator,
    request: wire::ChangeRolloutRequest,
) -> Result<Option<wire::Rollout>, Status> {
    let state = context.state();
    let (_, candidate) = state.rollout().ok_or_else(|| no_such(NONE))?;
    let version = candidate.settings.version;
    let step = match request.change() {
        wire::RolloutChange::Pause => RolloutStep::Pause {
            version,
            paused: true,
        },
        wire::RolloutChange::Resume => RolloutStep::Pause {
            version,
            paused: false,
        },
        wire::RolloutChange::Abort => RolloutStep::Back { version },
        wire::RolloutChange::Unspecified => {
            return Err(change_refused(
                "the field `change` must be pause, resume or abort",
            ));
        }
    };
    let command = operator_command(&request.cause, Change::Rollout(step))?;
    let after = propose_or_simulate(context, operator, command, request.dry_run).await?;
    Ok(view(&after, None))
}
