//! The versions of the cluster's settings. Every change creates a new version.
//!
//! Unlike chain configs (C1), settings can be rolled back. A rollback is a change like any other,
//! so version numbers only rise.

use std::collections::{BTreeMap, VecDeque};

use catena_proto::config::{DeltaItem, Settings};
use catena_proto::ids::SettingsVersion;
use catena_proto::level::Level;
use catena_proto::settings::Setting;
use serde::{Deserialize, Serialize};

use super::MasterState;
use super::command::{Applied, Command, Controller, Refused, WallMs};
use super::rollout::RolloutEnd;

/// The number of versions kept. Settings change a few times a month, and operators look at only the
/// recent ones.
pub const SETTINGS_VERSIONS_MAX: usize = 100;

/// One version of the settings, with its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsEntry {
    /// The setting values and their version number.
    pub settings: Settings,
    /// The time at which the leader proposed the command.
    pub at: WallMs,
    /// The originator of the command.
    pub by: Controller,
    /// The reason, as text for operators.
    pub cause: String,
}

/// The newest settings versions, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SettingsLog {
    entries: VecDeque<SettingsEntry>,
}

impl SettingsLog {
    pub(super) fn entries(&self) -> impl DoubleEndedIterator<Item = &SettingsEntry> {
        self.entries.iter()
    }

    /// Returns the number of the next version.
    fn next(&self) -> SettingsVersion {
        let newest = self.entries.back().map(|entry| entry.settings.version);
        newest.unwrap_or_default().next()
    }

    /// Stores `values` as a new version, and returns them with that version number.
    pub(super) fn write(&mut self, command: &Command, values: &Settings) -> Settings {
        let settings = Settings {
            version: self.next(),
            ..values.clone()
        };
        self.entries.push_back(SettingsEntry {
            settings: settings.clone(),
            at: command.at,
            by: command.by.clone(),
            cause: super::event::truncate(&command.cause).to_owned(),
        });
        while self.entries.len() > SETTINGS_VERSIONS_MAX {
            self.entries.pop_front();
        }
        settings
    }

    /// Like [`SettingsLog::write`], with a version number that also exceeds `seen`.
    pub(super) fn write_after(
        &mut self,
        command: &Command,
        values: &Settings,
        seen: SettingsVersion,
    ) -> Settings {
        let mut settings = self.write(command, values);
        settings.version = settings.version.max(seen.next());
        if let Some(newest) = self.entries.back_mut() {
            newest.settings.version = settings.version;
        }
        settings
    }
}

impl MasterState {
    /// Returns the newest settings versions, oldest first; at most [`SETTINGS_VERSIONS_MAX`].
    pub fn settings_versions(&self) -> impl DoubleEndedIterator<Item = &SettingsEntry> {
        self.settings.entries()
    }

    pub(super) fn set_settings(
        &mut self,
        command: &Command,
        values: &BTreeMap<String, u64>,
    ) -> Result<Applied, Refused> {
        let held = self.created_config().settings.clone();
        let rolling = self.rollout().is_some();
        let next = match changed(&held, self.created_config().level, values)? {
            Some(next) => next,
            // Some nodes may be applying the candidate, so this is a change for them.
            None if rolling => held.clone(),
            None => return Ok(Applied::Kept),
        };
        let next = self.settings.write(command, &next);
        let newest = self
            .rollout()
            .map_or(&held, |(_, candidate)| &candidate.settings);
        let annotated = command.with_cause(&format!(
            "{} ({})",
            command.cause,
            changes(newest, &next, self.created_config().level)
        ));
        let subject = super::rollout::subject(next.version);
        let mut items = vec![DeltaItem::Settings(next)];
        // The candidate has the earlier values of all settings, so finishing it would undo this
        // change.
        if rolling {
            items.push(self.end_rollout(command, RolloutEnd::Aborted));
        }
        let delta = self.publish(items);
        self.log(&annotated, "set", &subject);
        Ok(Applied::Changed(delta))
    }
}

/// Returns `held` with `values` applied, or `None` if that changes nothing.
///
/// Settings that older masters refuse are refused here too, or one log would lead to different
/// states.
pub(super) fn changed(
    held: &Settings,
    level: Level,
    values: &BTreeMap<String, u64>,
) -> Result<Option<Settings>, Refused> {
    let known = values.keys().filter_map(|name| Setting::named(name));
    if let Some(newer) = { known }.find(|setting| setting.since > level) {
        let error = format!(
            "{} can be set once every node and master runs catena 0.{}",
            newer.name,
            newer.since.get()
        );
        return Err(Refused::Invalid(error));
    }
    let named = values.iter().map(|(name, value)| (name.as_str(), *value));
    let next = held.with(named);
    let mut next = next.map_err(|error| Refused::Invalid(error.to_string()))?;
    if level < Level::RELEASE_0_6 && values.contains_key("repair_bytes_per_s") {
        if next.transfer_limit().is_none() {
            let error = "repair_bytes_per_s can be 0 once every node and master runs catena 0.6";
            return Err(Refused::Invalid(error.to_owned()));
        }
        next.is_default_repair_limited &= held.is_default_repair_limited;
    }
    Ok((next != *held).then_some(next))
}

/// Describes the differences between two settings. The text is replicated state; do not reword it.
pub(super) fn changes(held: &Settings, next: &Settings, level: Level) -> String {
    let shown = |settings: &Settings| {
        if level >= Level::RELEASE_0_6 {
            settings.clone()
        } else {
            settings.without_automatic_rate()
        }
    };
    let words: Vec<String> = shown(held)
        .changes_to(&shown(next))
        .map(|(setting, from, to)| format!("{} {from} to {to}", setting.name))
        .collect();
    words.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_default_rate_is_a_limit_only_if_it_is_set_at_level_6() {
        let (old, new, default) = (Level::RELEASE_0_5, Level::RELEASE_0_6, 32 << 20);
        let set = |held: &Settings, level, rate| {
            let values = BTreeMap::from([("repair_bytes_per_s".to_owned(), rate)]);
            changed(held, level, &values).ok().flatten()
        };
        let automatic = Settings::default();
        assert_eq!(automatic.transfer_limit(), None);
        let slow = set(&automatic, old, 1 << 20).expect("a change");
        assert_eq!(slow.transfer_limit(), Some(1 << 20));
        assert_eq!(
            changes(&automatic, &slow, old),
            "repair_bytes_per_s 33554432 to 1048576"
        );
        assert_eq!(set(&slow, old, default).as_ref(), Some(&automatic));
        assert_eq!((set(&slow, old, 0), set(&automatic, new, 5)), (None, None));
        assert!(changes(&slow, &automatic, new).ends_with("1048576 to 0"));
        let limited = set(&automatic, new, default).expect("a change");
        assert_eq!(limited.transfer_limit(), Some(default));
        assert_eq!(set(&limited, new, 0), Some(automatic));
    }
}
