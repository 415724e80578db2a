//! The status, explanation and hold alarm of the current or most recent rollout.

use std::time::Duration;

use catena_proto::config::{Candidate, Settings};
use catena_proto::time::Mono;
use catena_proto::wire;

use crate::control::Explanation;
use crate::rollout::{ROLLOUT, RolloutController};
use crate::runtime::clock;
use crate::state::MasterState;
use crate::state::rollout::Rollout;

/// Returns the current rollout, or else the most recent one. Only the leader task has `progress`.
pub(crate) fn view(
    state: &MasterState,
    progress: Option<&RolloutController>,
) -> Option<wire::Rollout> {
    if let (Some((rollout, candidate)), Some(config)) = (state.rollout(), state.config()) {
        let waits = progress.and_then(RolloutController::waits_for);
        let status = match (rollout.paused, waits) {
            (true, _) => "paused",
            (false, Some(_)) => "holding",
            (false, None) => "running",
        };
        return Some(wire::Rollout {
            state: status.to_owned(),
            soaked_ms: progress.map_or(0, |progress| millis(progress.soaked())),
            soak_ms: progress.map_or(0, |progress| millis(progress.soak())),
            why: waits.unwrap_or_default().to_owned(),
            ..to_wire(rollout, candidate, &config.settings)
        });
    }
    let ended = state.rollout_ended()?;
    Some(wire::Rollout {
        state: ended.how.as_str().to_owned(),
        why: ended.why.clone(),
        ended_at_ms: ended.at.0,
        ..to_wire(&ended.rollout, &ended.candidate, &ended.before)
    })
}

/// Explains the current rollout, or the outcome of the last one. Returns `None` if there has been
/// none.
pub(crate) fn explain(state: &MasterState, progress: &RolloutController) -> Option<Explanation> {
    let Some((rollout, candidate)) = state.rollout() else {
        let ended = state.rollout_ended()?;
        let version = ended.candidate.settings.version;
        return Some(Explanation {
            state: format!("settings {version}: {}: {}", ended.how.as_str(), ended.why),
            ..Explanation::default()
        });
    };
    let mut why = Explanation {
        state: format!(
            "settings {}: applied on {} nodes, in wave {}",
            candidate.settings.version,
            candidate.nodes.len(),
            rollout.wave
        ),
        ..Explanation::default()
    };
    match progress.waits_for() {
        Some(waits) => why.blocked_by.push(waits.to_owned()),
        None => why.waits_for.push(format!(
            "the wave has been healthy for {} s of {} s",
            progress.soaked().as_secs(),
            progress.soak().as_secs()
        )),
    }
    let is_off = state.is_paused(ROLLOUT);
    for (paused, what, command) in [
        (rollout.paused, "the rollout is", "catena rollout resume"),
        (
            is_off,
            "the rollout controller is",
            "catena controller resume rollout",
        ),
    ] {
        if paused {
            why.blocked_by.push(format!("{what} paused"));
            why.to_do.push(format!("`{command}`"));
        }
    }
    why.to_do
        .push("`catena rollout abort` restores the old values".to_owned());
    Some(why)
}

fn to_wire(rollout: &Rollout, candidate: &Candidate, before: &Settings) -> wire::Rollout {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    wire::Rollout {
        version: candidate.settings.version.get(),
        before: Some(before.into()),
        after: Some((&candidate.settings).into()),
        wave: count(rollout.wave),
        // A small cluster needs fewer waves than planned. The final wave takes all remaining nodes.
        waves: if rollout.is_last {
            count(rollout.wave)
        } else {
            count(rollout.plan.waves.len() + 1)
        },
        node_ids: candidate.nodes.iter().map(|node| node.get()).collect(),
        cause: rollout.cause.clone(),
        began_at_ms: rollout.began.0,
        ..wire::Rollout::default()
    }
}

/// Returns the alarm for a rollout that has been stuck for long enough.
pub(crate) fn hold(
    state: &MasterState,
    progress: &RolloutController,
    now: Mono,
) -> Option<wire::Alarm> {
    let (_, candidate) = state.rollout()?;
    let since = progress.holds_since(now)?;
    let reason = progress.waits_for().unwrap_or_default();
    Some(wire::Alarm {
        name: "ROLLOUT_HOLD".to_owned(),
        since_ms: clock::wall().0.saturating_sub(millis(now.since(since))),
        detail: format!("settings {}: {reason}", candidate.settings.version),
    })
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
