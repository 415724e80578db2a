//! A roll-out as people and scripts see it.

use catena_client::admin::Progress;
use catena_proto::settings::Settings;
use catena_proto::wire;
use serde::Serialize;

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::commands::admin::settings::{SettingChange, decode_settings};
use crate::commands::admin::timestamp::rfc3339;

/// One roll-out.
#[derive(Debug, Serialize)]
pub(crate) struct RolloutLine {
    /// `planned`, `running`, `holding`, `paused`, `done`, `rolled-back`, `aborted`; `none` if there never was one.
    state: String,
    version: u64,
    changes: Vec<SettingChange>,
    /// Waves that have begun, and all of them.
    wave: u32,
    waves: u32,
    /// Who acts by the new settings; after the end, who did so before it.
    nodes: Vec<u64>,
    soaked_ms: u64,
    soak_ms: u64,
    why: String,
    cause: String,
    began_at: Option<String>,
    ended_at: Option<String>,
    pub(crate) dry_run: bool,
    /// The description of the current wave, for the table format.
    #[serde(skip)]
    progress: String,
}

impl RolloutLine {
    /// As the masters have it.
    pub(crate) fn of(what: &str, rollout: wire::Rollout) -> Result<Self, Failure> {
        let progress = Progress::from(&rollout).message;
        let before = decode_settings(what, rollout.before)?;
        let after = decode_settings(what, rollout.after)?;
        Ok(Self {
            state: rollout.state,
            version: rollout.version,
            changes: SettingChange::between(&before, &after),
            wave: rollout.wave,
            waves: rollout.waves,
            nodes: rollout.node_ids,
            soaked_ms: rollout.soaked_ms,
            soak_ms: rollout.soak_ms,
            why: rollout.why,
            cause: rollout.cause,
            began_at: rfc3339(rollout.began_at_ms),
            ended_at: rfc3339(rollout.ended_at_ms),
            dry_run: false,
            progress,
        })
    }

    /// There never was one.
    pub(crate) fn none() -> Self {
        let settings = Settings::default();
        Self {
            state: "none".to_owned(),
            ..Self::planned(&settings, &settings)
        }
    }

    /// One that is only asked about, or would change nothing.
    pub(crate) fn planned(before: &Settings, after: &Settings) -> Self {
        Self {
            state: "planned".to_owned(),
            version: after.version.get(),
            changes: SettingChange::between(before, after),
            wave: 0,
            waves: 0,
            nodes: Vec::new(),
            soaked_ms: 0,
            soak_ms: 0,
            why: String::new(),
            cause: String::new(),
            began_at: None,
            ended_at: None,
            dry_run: true,
            progress: String::new(),
        }
    }

    const fn has_ended(&self) -> bool {
        self.ended_at.is_some()
    }

    /// Settings that went back are no success.
    pub(crate) fn check(&self, what: &str) -> Result<(), Failure> {
        let code = match self.state.as_str() {
            "rolled-back" => "rolled_back",
            "aborted" => "aborted",
            _ => return Ok(()),
        };
        Err(Failure::new(
            Exit::Failed,
            code,
            what,
            format!("every node has the old values again: {}", self.why),
            "`catena events` has the whole story",
        ))
    }

    pub(crate) fn show(&self, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }
        for change in &self.changes {
            output.line(change.text().as_bytes())?;
        }
        let text = match (self.state.as_str(), self.has_ended()) {
            ("none", _) => "no settings were rolled out yet".to_owned(),
            ("planned", _) if self.changes.is_empty() => {
                "nothing to change: these are the values in force".to_owned()
            }
            ("planned", _) => "nothing was changed".to_owned(),
            (state, true) => format!("settings {}: {state}: {}", self.version, self.why),
            (_, false) => self.progress.clone(),
        };
        output.line(text.as_bytes())?;
        if self.dry_run && self.state != "planned" {
            output.line(b"nothing was changed")?;
        }
        Ok(())
    }
}
