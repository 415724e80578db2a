//! The replicated state of the current and the most recent settings rollout.
//!
//! The cluster config specifies which nodes apply the new settings ([`Candidate`]). This module
//! holds what only the masters need: the plan, the current wave and the baseline statistics, from
//! which a new leader continues. [`crate::rollout`] decides when to advance or roll back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{Candidate, ConfigPosition, DeltaItem, Settings};
use catena_proto::ids::{NodeId, SettingsVersion};
use catena_proto::stats::RequestStats;
use serde::{Deserialize, Serialize};

use super::MasterState;
use super::command::{Applied, Command, Controller, Refused, WallMs};
use super::settings::changes;

/// The maximum number of waves in a plan. More would mean one wave per node in a small cluster, and
/// take days in a large one.
pub const WAVES_MAX: usize = 16;
/// The default soak time: the time for which a wave must be healthy before the next starts. It
/// exceeds the minute or so that a leak or a timer needs to show.
pub const SOAK: Duration = Duration::from_secs(2 * 60);
/// The default time for which all nodes must be healthy before the settings count as good.
pub const LAST_SOAK: Duration = Duration::from_secs(10 * 60);
/// The maximum soak time. A longer one is probably a mistake in the unit.
pub const SOAK_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The total number of nodes that apply the new settings after a wave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaveSize {
    /// An absolute number of nodes.
    Nodes(u32),
    /// A percentage of the nodes.
    Percent(u32),
}

/// The schedule of a rollout. A final wave with all remaining nodes follows the listed ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutPlan {
    /// The waves. Each adds at least one node.
    pub waves: Vec<WaveSize>,
    /// The time for which each wave must be healthy.
    pub soak: Duration,
    /// The time for which the final wave must be healthy before the settings count as good.
    pub last_soak: Duration,
}

impl Default for RolloutPlan {
    fn default() -> Self {
        Self {
            waves: vec![
                WaveSize::Nodes(1),
                WaveSize::Percent(10),
                WaveSize::Percent(50),
            ],
            soak: SOAK,
            last_soak: LAST_SOAK,
        }
    }
}

impl RolloutPlan {
    fn check(&self) -> Result<(), Refused> {
        let invalid = |reason: String| Err(Refused::Invalid(reason));
        if self.waves.len() > WAVES_MAX {
            let count = self.waves.len();
            return invalid(format!(
                "too many waves ({count}): the limit is {WAVES_MAX}"
            ));
        }
        let bad =
            |share: &&WaveSize| !matches!(share, WaveSize::Nodes(1..) | WaveSize::Percent(1..=100));
        if let Some(share) = self.waves.iter().find(bad) {
            return invalid(format!(
                "invalid wave size {share:?}: use at least 1 node, or 1 to 100 percent"
            ));
        }
        if self.soak.max(self.last_soak) > SOAK_MAX {
            return invalid("the soak time exceeds one day: choose a shorter one".into());
        }
        Ok(())
    }
}

/// A transition of a rollout. Every step but `Begin` names the settings version that it applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutStep {
    /// Distributes new settings to every node as a candidate, which no node applies yet.
    Begin {
        /// The new values, by setting name. Other settings keep the values that they have when the
        /// command is applied.
        values: BTreeMap<String, u64>,
        /// The waves and soak times.
        plan: RolloutPlan,
    },
    /// Starts the next wave.
    Widen {
        /// The version of the candidate settings.
        version: SettingsVersion,
        /// The nodes that start to apply the candidate.
        nodes: BTreeSet<NodeId>,
        /// The baseline request statistics of the cluster. Set only for the first wave.
        before: Option<Box<RequestStats>>,
        /// True for the final wave. Nodes that appear later get the settings when the rollout
        /// finishes.
        is_last: bool,
    },
    /// Makes the candidate the cluster's settings, for all current and future nodes.
    Finish {
        /// The version of the candidate settings.
        version: SettingsVersion,
    },
    /// Rolls back to the last known good settings, under a new version.
    Back {
        /// The version of the candidate settings.
        version: SettingsVersion,
    },
    /// Pauses or resumes the rollout. While it is paused, no wave starts.
    Pause {
        /// The version of the candidate settings.
        version: SettingsVersion,
        /// True to pause, false to resume.
        paused: bool,
    },
}

/// A rollout in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The waves and soak times.
    pub plan: RolloutPlan,
    /// The number of waves that have started.
    pub wave: usize,
    /// True if the current wave is the final one.
    pub is_last: bool,
    /// True if an operator has paused the rollout.
    pub paused: bool,
    /// The config position that first contained the candidate.
    pub told: ConfigPosition,
    /// The baseline request statistics of the cluster, from before the first wave.
    pub before: Option<RequestStats>,
    /// The time at which the rollout started.
    pub began: WallMs,
    /// The reason why the rollout was started, as text for operators.
    pub cause: String,
}

/// The outcome of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutEnd {
    /// The settings were healthy and now apply everywhere.
    Done,
    /// The settings caused a regression, or a node refused them.
    RolledBack,
    /// An operator aborted the rollout, or changed settings without a rollout.
    Aborted,
}

impl RolloutEnd {
    /// Returns the name used in JSON output and tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::RolledBack => "rolled-back",
            Self::Aborted => "aborted",
        }
    }
}

/// The most recently ended rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutEnded {
    /// The state of the rollout when it ended.
    pub rollout: Rollout,
    /// The last known good settings before the rollout.
    pub before: Settings,
    /// The settings that were rolled out.
    pub candidate: Candidate,
    /// The outcome.
    pub how: RolloutEnd,
    /// The time at which the rollout ended.
    pub at: WallMs,
    /// The reason why the rollout ended, as text for operators.
    pub why: String,
}

/// The rollout in progress, and the most recently ended one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rollouts {
    pub(super) present: Option<Rollout>,
    last: Option<RolloutEnded>,
}

impl MasterState {
    /// Returns the rollout in progress and its candidate settings.
    #[must_use]
    pub fn rollout(&self) -> Option<(&Rollout, &Candidate)> {
        let candidate = self.config()?.candidate.as_ref()?;
        Some((self.rollouts.present.as_ref()?, candidate))
    }

    /// The most recently ended rollout.
    #[must_use]
    pub const fn rollout_ended(&self) -> Option<&RolloutEnded> {
        self.rollouts.last.as_ref()
    }

    pub(super) fn step_rollout(
        &mut self,
        command: &Command,
        step: &RolloutStep,
    ) -> Result<Applied, Refused> {
        match step {
            RolloutStep::Begin { values, plan } => self.begin_rollout(command, values, plan),
            RolloutStep::Widen {
                version,
                nodes,
                before,
                is_last,
            } => {
                let before = before.as_deref();
                self.widen_rollout(command, *version, nodes, before, *is_last)
            }
            RolloutStep::Finish { version } => {
                let good = self.candidate(*version)?.settings.clone();
                let items = vec![
                    DeltaItem::Settings(good),
                    self.end_rollout(command, RolloutEnd::Done),
                ];
                Ok(self.publish_rollout(command, items, "rollout-done", *version))
            }
            RolloutStep::Back { version } => {
                self.candidate(*version)?;
                let good = self.created_config().settings.clone();
                // Nodes accept only newer settings, so the old values need a version above the
                // candidate's.
                let good = self.settings.write(command, &good);
                let (how, action) = match command.by {
                    Controller::Operator => (RolloutEnd::Aborted, "rollout-abort"),
                    _ => (RolloutEnd::RolledBack, "rollout-back"),
                };
                let items = vec![DeltaItem::Settings(good), self.end_rollout(command, how)];
                Ok(self.publish_rollout(command, items, action, *version))
            }
            RolloutStep::Pause { version, paused } => {
                self.candidate(*version)?;
                let present = self.rollouts.present.as_mut();
                if let Some(rollout) = present.filter(|rollout| rollout.paused != *paused) {
                    rollout.paused = *paused;
                    let action = if *paused {
                        "rollout-pause"
                    } else {
                        "rollout-resume"
                    };
                    self.log(command, action, &subject(*version));
                }
                Ok(Applied::Kept)
            }
        }
    }

    fn begin_rollout(
        &mut self,
        command: &Command,
        values: &BTreeMap<String, u64>,
        plan: &RolloutPlan,
    ) -> Result<Applied, Refused> {
        plan.check()?;
        if let Some((_, candidate)) = self.rollout() {
            return Err(Refused::Invalid(format!(
                "settings {} are being rolled out (see `catena rollout status`): wait for \
                 that rollout, or abort it first",
                candidate.settings.version
            )));
        }
        let held = self.created_config().settings.clone();
        let Some(next) = super::settings::changed(&held, self.created_config().level, values)?
        else {
            return Ok(Applied::Kept);
        };
        let settings = self.settings.write(command, &next);
        let version = settings.version;
        let annotated = command.with_cause(&format!(
            "{} ({})",
            command.cause,
            changes(&held, &settings, self.created_config().level)
        ));
        // No node applies the candidate yet, so one that refuses it ends the rollout before any
        // harm.
        let candidate = Candidate {
            settings,
            nodes: BTreeSet::new(),
        };
        let applied = self.publish_rollout(
            &annotated,
            vec![DeltaItem::Candidate(Some(candidate))],
            "rollout",
            version,
        );
        self.rollouts.present = Some(Rollout {
            plan: plan.clone(),
            wave: 0,
            is_last: false,
            paused: false,
            told: self.position(),
            before: None,
            began: command.at,
            cause: super::event::truncate(&command.cause).to_owned(),
        });
        Ok(applied)
    }

    fn widen_rollout(
        &mut self,
        command: &Command,
        version: SettingsVersion,
        nodes: &BTreeSet<NodeId>,
        before: Option<&RequestStats>,
        is_last: bool,
    ) -> Result<Applied, Refused> {
        let mut candidate = self.candidate(version)?.clone();
        if let Some(unknown) = nodes
            .iter()
            .find(|n| !self.created_config().nodes.contains_key(n))
        {
            return Err(Refused::NoNode(*unknown));
        }
        let had = candidate.nodes.len();
        candidate.nodes.extend(nodes);
        // A command that was proposed twice must not skip a wave.
        if candidate.nodes.len() == had {
            return Ok(Applied::Kept);
        }
        if let Some(rollout) = &mut self.rollouts.present {
            rollout.wave += 1;
            rollout.is_last = is_last;
            // Later statistics include nodes with the new settings, and could hide a regression.
            if had == 0 {
                rollout.before = before.copied();
            }
        }
        let items = vec![DeltaItem::Candidate(Some(candidate))];
        Ok(self.publish_rollout(command, items, "rollout-wave", version))
    }

    /// Returns the candidate settings, if they still have this version.
    fn candidate(&self, version: SettingsVersion) -> Result<&Candidate, Refused> {
        let candidate = self.created_config().candidate.as_ref();
        let meant = candidate.filter(|candidate| candidate.settings.version == version);
        meant.ok_or_else(|| {
            let reason =
                format!("settings {version} are not being rolled out: see `catena rollout status`");
            Refused::Invalid(reason)
        })
    }

    /// Records the outcome of the current rollout, if any. Returns the item that clears the
    /// candidate.
    pub(super) fn end_rollout(&mut self, command: &Command, how: RolloutEnd) -> DeltaItem {
        let config = Arc::clone(self.created_config());
        if let (Some(rollout), Some(candidate)) = (self.rollouts.present.take(), &config.candidate)
        {
            self.rollouts.last = Some(RolloutEnded {
                rollout,
                before: config.settings.clone(),
                candidate: candidate.clone(),
                how,
                at: command.at,
                why: super::event::truncate(&command.cause).to_owned(),
            });
        }
        DeltaItem::Candidate(None)
    }

    fn publish_rollout(
        &mut self,
        command: &Command,
        items: Vec<DeltaItem>,
        action: &str,
        version: SettingsVersion,
    ) -> Applied {
        let delta = self.publish(items);
        self.log(command, action, &subject(version));
        Applied::Changed(delta)
    }
}

/// Returns the event subject for a settings version.
pub(super) fn subject(version: SettingsVersion) -> String {
    format!("settings {version}")
}
