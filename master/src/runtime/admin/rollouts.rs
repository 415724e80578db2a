//! What operators ask about roll-outs, and see of them.

use std::time::Duration;

use catena_proto::config::{Candidate, Settings};
use catena_proto::redirect::{change_refused, no_such};
use catena_proto::time::Mono;
use catena_proto::wire;
use tonic::Status;

use super::settings::{by_operator, done};
use crate::runtime::{Inner, clock};
use crate::control::Why;
use crate::rollout::{Progress, ROLLOUT};
use crate::state::rollout::{Rollout, RolloutPlan, RolloutStep, Share};
use crate::state::{Change, MasterState};

const NONE: &str = "no settings are being rolled out: `catena settings set NAME VALUE` begins it";

/// The plan that is asked for; as usual where nothing is.
pub(crate) fn plan(asked: Option<&wire::RolloutPlan>) -> RolloutPlan {
    use wire::rollout_wave::Size;
    let mut plan = RolloutPlan::default();
    let Some(asked) = asked else {
        return plan;
    };
    let share = |wave: &wire::RolloutWave| match wave.size {
        Some(Size::Nodes(count)) => Share::Nodes(count),
        Some(Size::Percent(part)) => Share::Percent(part),
        // Refused by the state, which judges the plan.
        None => Share::Nodes(0),
    };
    if !asked.waves.is_empty() {
        plan.waves = asked.waves.iter().map(share).collect();
    }
    let soak = asked.soak_ms.map(Duration::from_millis);
    let last_soak = asked.last_soak_ms.map(Duration::from_millis);
    plan.soak = soak.unwrap_or(plan.soak);
    plan.last_soak = last_soak.unwrap_or(plan.last_soak);
    plan
}

/// Pauses, resumes or aborts the roll-out that is under way, or only says what it would be then.
pub(crate) async fn change(
    inner: &Inner,
    request: wire::ChangeRolloutRequest,
) -> Result<Option<wire::Rollout>, Status> {
    let state = inner.state();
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
                "`change` says neither pause, resume nor abort",
            ));
        }
    };
    let command = by_operator(&request.cause, Change::Rollout(step))?;
    let after = done(inner, command, request.dry_run).await?;
    Ok(view(&after, None))
}

/// The roll-out that is under way, or else the last one. Only the leader's loop knows the progress of a wave.
pub(crate) fn view(state: &MasterState, progress: Option<&Progress>) -> Option<wire::Rollout> {
    if let (Some((rollout, candidate)), Some(config)) = (state.rollout(), state.config()) {
        let waits = progress.and_then(Progress::waits_for);
        let word = match (rollout.paused, waits) {
            (true, _) => "paused",
            (false, Some(_)) => "holding",
            (false, None) => "running",
        };
        return Some(wire::Rollout {
            state: word.to_owned(),
            soaked_ms: progress.map_or(0, |progress| millis(progress.soaked())),
            soak_ms: progress.map_or(0, |progress| millis(progress.soak())),
            why: waits.unwrap_or_default().to_owned(),
            ..drawn(rollout, candidate, &config.settings)
        });
    }
    let ended = state.rollout_ended()?;
    Some(wire::Rollout {
        state: ended.how.as_str().to_owned(),
        why: ended.why.clone(),
        ended_at_ms: ended.at.0,
        ..drawn(&ended.rollout, &ended.candidate, &ended.before)
    })
}

/// Why a roll-out is where it is, or how the last one ended; `None` if there never was one.
pub(crate) fn why(state: &MasterState, progress: &Progress) -> Option<Why> {
    let Some((rollout, candidate)) = state.rollout() else {
        let ended = state.rollout_ended()?;
        let version = ended.candidate.settings.version;
        return Some(Why {
            state: format!("settings {version}: {}: {}", ended.how.as_str(), ended.why),
            ..Why::default()
        });
    };
    let mut why = Why {
        state: format!(
            "settings {}: {} nodes act by them, in wave {}",
            candidate.settings.version,
            candidate.nodes.len(),
            rollout.wave
        ),
        ..Why::default()
    };
    match progress.waits_for() {
        Some(waits) => why.blocked_by.push(waits.to_owned()),
        None => why.waits_for.push(format!(
            "the wave has done well for {} s, of {} s",
            progress.soaked().as_secs(),
            progress.soak().as_secs()
        )),
    }
    let is_off = state.is_paused(ROLLOUT);
    for (paused, what, command) in [
        (rollout.paused, "it is", "catena rollout resume"),
        (
            is_off,
            "all roll-outs are",
            "catena controller resume rollout",
        ),
    ] {
        if paused {
            why.blocked_by.push(format!("{what} paused"));
            why.to_do.push(format!("`{command}`"));
        }
    }
    why.to_do
        .push("`catena rollout abort` takes the old values back".to_owned());
    Some(why)
}

fn drawn(rollout: &Rollout, candidate: &Candidate, before: &Settings) -> wire::Rollout {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    wire::Rollout {
        version: candidate.settings.version.get(),
        before: Some(before.into()),
        after: Some((&candidate.settings).into()),
        wave: count(rollout.wave),
        // In a small cluster it takes fewer than planned; the last one has whoever is left.
        waves: match rollout.is_last {
            true => count(rollout.wave),
            false => count(rollout.plan.waves.len() + 1),
        },
        node_ids: candidate.nodes.iter().map(|node| node.get()).collect(),
        cause: rollout.cause.clone(),
        began_at_ms: rollout.began.0,
        ..wire::Rollout::default()
    }
}

/// What the roll-out waits for, as an alarm, once it has waited for long.
pub(crate) fn hold(state: &MasterState, progress: &Progress, now: Mono) -> Option<wire::Alarm> {
    let (_, candidate) = state.rollout()?;
    let since = progress.holds_since(now)?;
    let why = progress.waits_for().unwrap_or_default();
    Some(wire::Alarm {
        name: "ROLLOUT_HOLD".to_owned(),
        since_ms: clock::wall().0.saturating_sub(millis(now.since(since))),
        detail: format!("settings {}: {why}", candidate.settings.version),
    })
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
