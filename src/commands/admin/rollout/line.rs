//! A roll-out as people and scripts see it.

use std::time::Duration;

use catena_proto::settings::Settings;
use catena_proto::wire;
use serde::Serialize;

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::commands::admin::settings::{ChangedLine, parsed};
use crate::commands::admin::status::rfc3339;

/// One roll-out.
#[derive(Debug, Serialize)]
pub(crate) struct RolloutLine {
    /// `planned`, `running`, `holding`, `paused`, `done`, `rolled-back`, `aborted`; `none` if there never was one.
    pub(crate) state: String,
    pub(crate) version: u64,
    changes: Vec<ChangedLine>,
    /// Waves that have begun, and all of them.
    pub(crate) wave: u32,
    pub(crate) waves: u32,
    /// Who acts by the new settings; after the end, who did so before it.
    pub(crate) nodes: Vec<u64>,
    pub(crate) soaked_ms: u64,
    pub(crate) soak_ms: u64,
    pub(crate) why: String,
    cause: String,
    began_at: Option<String>,
    ended_at: Option<String>,
    pub(crate) dry_run: bool,
}

impl RolloutLine {
    /// As the masters have it.
    pub(crate) fn of(what: &str, rollout: wire::Rollout) -> Result<Self, Failure> {
        let before = parsed(what, rollout.before)?;
        let after = parsed(what, rollout.after)?;
        Ok(Self {
            state: rollout.state,
            version: rollout.version,
            changes: ChangedLine::between(&before, &after),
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
            changes: ChangedLine::between(before, after),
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
        }
    }

    pub(crate) const fn has_ended(&self) -> bool {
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

    /// What it is at, in a few words.
    pub(crate) fn progress(&self) -> String {
        let well = Duration::from_millis(self.soaked_ms);
        let of = Duration::from_millis(self.soak_ms);
        let nodes = self.nodes.len();
        let why = match self.why.as_str() {
            "" => String::new(),
            why => format!("; {why}"),
        };
        format!(
            "settings {}: {}, wave {} of {}, on {nodes} nodes; did well for {well:?} of {of:?}{why}",
            self.version, self.state, self.wave, self.waves
        )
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
            (_, false) => self.progress(),
        };
        output.line(text.as_bytes())?;
        if self.dry_run && self.state != "planned" {
            output.line(b"nothing was changed")?;
        }
        Ok(())
    }
}
