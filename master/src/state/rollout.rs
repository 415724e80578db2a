//! Settings on their way through the cluster: how far they are, and how the last ones fared.
//!
//! Which node acts by which settings is part of what nodes see ([`Candidate`]).
//! Here is what only the masters need: the plan, the wave, the figures from
//! before it. When the next wave is due, and whether it may be, is for
//! [`crate::rollout`] to say; a new leader goes on from here.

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

#[doc(hidden)]
pub use crate::compat::state_rollout::*;

/// Waves of a plan; more would be a wave a node in a small cluster, and days in a large one.
pub const WAVES_MAX: usize = 16;
/// How long a wave does well before the next one: longer than the minute after which a leak or a timer bites.
pub const SOAK: Duration = Duration::from_secs(2 * 60);
/// How long all nodes do well before settings count as good (DESIGN §4.5).
pub const LAST_SOAK: Duration = Duration::from_secs(10 * 60);
/// A soak beyond a day is a mistake in the unit.
pub const SOAK_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// How many nodes have the new settings after a wave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaveSize {
    /// So many.
    Nodes(u32),
    /// So many of a hundred.
    Percent(u32),
}

/// In which steps settings reach the nodes. After the last wave all have them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutPlan {
    /// The waves; each takes in one node more at least.
    pub waves: Vec<WaveSize>,
    /// How long each wave has to do well.
    pub soak: Duration,
    /// And all nodes, before the settings count as good.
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
            return invalid(format!("{count} waves: {WAVES_MAX} are allowed"));
        }
        let bad =
            |share: &&WaveSize| !matches!(share, WaveSize::Nodes(1..) | WaveSize::Percent(1..=100));
        if let Some(share) = self.waves.iter().find(bad) {
            return invalid(format!(
                "a wave of {share:?}: it is 1 node or more, or 1 to 100 percent"
            ));
        }
        if self.soak.max(self.last_soak) > SOAK_MAX {
            return invalid("a soak of more than a day: take a shorter one".into());
        }
        Ok(())
    }
}

/// What happens to a roll-out. Each names the version that it means, but for the first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutStep {
    /// Every node gets to know other values for some settings; nobody acts by them yet.
    Begin {
        /// The new values; the rest stays as it is when this is applied.
        values: BTreeMap<String, u64>,
        /// The way.
        plan: RolloutPlan,
    },
    /// The next wave: these nodes act by them too.
    Widen {
        /// The settings.
        version: SettingsVersion,
        /// Who comes in.
        nodes: BTreeSet<NodeId>,
        /// How the cluster served before the first wave; only with that one.
        before: Option<Box<RequestStats>>,
        /// It is the last one: whoever comes later gets the settings when they are known to be good.
        is_last: bool,
    },
    /// They are known to be good: every node acts by them from now on, also those that come later.
    Finish {
        /// The settings.
        version: SettingsVersion,
    },
    /// Back to the ones that are known to be good, as a new version.
    Back {
        /// The settings.
        version: SettingsVersion,
    },
    /// No further wave begins; or it goes on.
    Pause {
        /// The settings.
        version: SettingsVersion,
        /// Pause?
        paused: bool,
    },
}

/// The roll-out that is under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The way.
    pub plan: RolloutPlan,
    /// Waves that have begun.
    pub wave: usize,
    /// None follows.
    pub is_last: bool,
    /// An operator paused it.
    pub paused: bool,
    /// The cluster state with which nodes were told of it.
    pub told: ConfigPosition,
    /// How the cluster served before the first wave.
    pub before: Option<RequestStats>,
    /// When it began.
    pub began: WallMs,
    /// Why.
    pub cause: String,
}

/// How a roll-out ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutEnd {
    /// Its settings are known to be good.
    Done,
    /// They did harm, or were refused.
    RolledBack,
    /// An operator did not want it any more, or changed settings at once.
    Aborted,
}

impl RolloutEnd {
    /// The word used in JSON and tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::RolledBack => "rolled-back",
            Self::Aborted => "aborted",
        }
    }
}

/// The last roll-out that ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutEnded {
    /// How far it had come.
    pub rollout: Rollout,
    /// The settings that were known to be good.
    pub before: Settings,
    /// The ones that were rolled out.
    pub candidate: Candidate,
    /// How.
    pub how: RolloutEnd,
    /// When.
    pub at: WallMs,
    /// Why.
    pub why: String,
}

/// The one that is under way, and the last one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rollouts {
    pub(super) present: Option<Rollout>,
    last: Option<RolloutEnded>,
}

impl MasterState {
    /// The roll-out that is under way, and its settings.
    #[must_use]
    pub fn rollout(&self) -> Option<(&Rollout, &Candidate)> {
        let candidate = self.config()?.candidate.as_ref()?;
        Some((self.rollouts.present.as_ref()?, candidate))
    }

    /// The last roll-out that ended.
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
                self.widen_rollout(command, *version, nodes, (before, *is_last))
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
                "settings {} are being rolled out: `catena rollout status` says how far; wait, or abort that first",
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
            changes(&held, &settings)
        ));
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
        (before, is_last): (Option<&RequestStats>, bool),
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
        if candidate.nodes.len() == had {
            return Ok(Applied::Kept);
        }
        if let Some(rollout) = &mut self.rollouts.present {
            rollout.wave += 1;
            rollout.is_last = is_last;
            if had == 0 {
                rollout.before = before.copied();
            }
        }
        let items = vec![DeltaItem::Candidate(Some(candidate))];
        Ok(self.publish_rollout(command, items, "rollout-wave", version))
    }

    /// What is being rolled out, if it is still this version.
    fn candidate(&self, version: SettingsVersion) -> Result<&Candidate, Refused> {
        let candidate = self.created_config().candidate.as_ref();
        let meant = candidate.filter(|candidate| candidate.settings.version == version);
        meant.ok_or_else(|| {
            let reason =
                format!("settings {version} are not being rolled out: see `catena rollout status`");
            Refused::Invalid(reason)
        })
    }

    /// Remembers how the present roll-out ends, if there is one; what nodes are told of it.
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

/// How events name settings.
pub(super) fn subject(version: SettingsVersion) -> String {
    format!("settings {version}")
}
