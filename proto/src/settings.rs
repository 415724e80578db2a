//! Cluster settings: each with its unit, its bounds and the reason for both.
//!
//! Whoever shows, parses, compares or checks settings goes by [`SETTINGS`], so
//! that a new one is a field and a row of it. Values travel and are kept
//! together, as one version; which version a node acts by is the masters' matter.

use serde::{Deserialize, Serialize};

use crate::config::ConfigError;
use crate::ids::SettingsVersion;
use crate::level::Level;
use crate::limits;

#[cfg(feature = "testing")]
mod faults;

#[cfg(feature = "testing")]
pub use faults::InjectedFaults;

#[cfg(feature = "testing")]
#[doc(hidden)]
pub use crate::compat::settings::*;

/// Cluster settings that nodes need; typed, each with a default and bounds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Counts the changes of settings in this cluster; zero in a cluster without masters.
    #[serde(default)]
    pub version: SettingsVersion,
    /// L of the rules R, in milliseconds; at most `L_max`.
    pub lease_ms: u64,
    /// Time between two lease rounds, in milliseconds.
    pub lease_round_ms: u64,
    /// Silence after which a link counts as broken, in milliseconds.
    pub link_silence_ms: u64,
    /// Log retained per node for members and learners that were away, in bytes.
    pub log_retained_bytes: u64,
    /// Longest value that the log holds whole after an append, in bytes.
    #[serde(default = "append_whole_bytes_default")]
    pub append_whole_bytes: u64,
    /// What a node reads and sends to repair copies and to make new ones, in bytes a second.
    #[serde(default = "repair_bytes_per_s_default")]
    pub repair_bytes_per_s: u64,
    /// For tests of roll-outs.
    #[cfg(feature = "testing")]
    #[serde(default, rename = "harm")]
    pub faults: InjectedFaults,
}

/// For settings that were kept before there was this one.
const fn repair_bytes_per_s_default() -> u64 {
    limits::REPAIR_BYTES_PER_S_DEFAULT
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            version: SettingsVersion::ZERO,
            lease_ms: limits::LEASE_MS_DEFAULT,
            lease_round_ms: limits::LEASE_ROUND_MS_DEFAULT,
            link_silence_ms: limits::LINK_SILENCE_MS_DEFAULT,
            log_retained_bytes: limits::LOG_RETAINED_BYTES_DEFAULT,
            append_whole_bytes: append_whole_bytes_default(),
            repair_bytes_per_s: limits::REPAIR_BYTES_PER_S_DEFAULT,
            #[cfg(feature = "testing")]
            faults: InjectedFaults::default(),
        }
    }
}

/// For settings that were written down before there was this one.
const fn append_whole_bytes_default() -> u64 {
    limits::APPEND_WHOLE_BYTES_DEFAULT
}

/// What the number of a setting counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Milliseconds.
    Milliseconds,
    /// Bytes.
    Bytes,
}

impl Unit {
    /// The word used in JSON and tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Milliseconds => "ms",
            Self::Bytes => "bytes",
        }
    }
}

/// One setting, as people and programs name it.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// Its name, unit last.
    pub name: &'static str,
    /// What its number counts.
    pub unit: Unit,
    /// What it does, and what speaks for less or more of it.
    pub about: &'static str,
    /// Why its bounds are where they are.
    pub bounded_by: &'static str,
    /// The level that it came with: masters and nodes of older releases know nothing of it.
    pub since: Level,
    slot: fn(&mut Settings) -> &mut u64,
    value: fn(&Settings) -> u64,
    /// Least and greatest value; some depend on other settings.
    bounds: fn(&Settings) -> (u64, u64),
}

/// Longest silence that may pass for a living link: a minute without failover is an outage.
const LINK_SILENCE_MS_MAX: u64 = 60_000;
/// A node always keeps the log of a few seconds, or each short absence would copy a whole state.
const LOG_RETAINED_BYTES_MIN: u64 = 64 << 20;
/// 4 TiB: larger than any disk that a log should fill.
const LOG_RETAINED_BYTES_MAX: u64 = 1 << 42;
/// Slower, a replica of 1 GiB would be on its way for more than a quarter of an hour, and its chain short of it.
const REPAIR_BYTES_PER_S_MIN: u64 = 1 << 20;
/// 16 GiB a second: no limit.
const REPAIR_BYTES_PER_S_MAX: u64 = 1 << 34;

/// Every setting, in the order in which they are shown.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "lease_ms",
        unit: Unit::Milliseconds,
        since: Level::RELEASE_0_1,
        about: "how long a member may answer reads after a lease round; a failover waits as long, a shorter one suffers more from pauses",
        bounded_by: "the protocol allows no lease above L_max, 2000 ms (rule R4)",
        slot: |settings| &mut settings.lease_ms,
        value: |settings| settings.lease_ms,
        bounds: |_| {
            let lease_max = limits::LEASE_MAX.as_millis();
            (10, u64::try_from(lease_max).unwrap_or(u64::MAX))
        },
    },
    Setting {
        name: "lease_round_ms",
        unit: Unit::Milliseconds,
        since: Level::RELEASE_0_1,
        about: "time between two lease rounds; more rounds in a lease survive more lost frames, and cost one frame a link each",
        bounded_by: "two rounds have to fit into lease_ms, or one lost frame ends the reads",
        slot: |settings| &mut settings.lease_round_ms,
        value: |settings| settings.lease_round_ms,
        bounds: |settings| (1, settings.lease_ms / 2),
    },
    Setting {
        name: "link_silence_ms",
        unit: Unit::Milliseconds,
        since: Level::RELEASE_0_1,
        about: "silence after which a link between two nodes counts as broken; a shorter one finds the dead sooner, and takes busy nodes for dead",
        bounded_by: "two lease rounds have to fit into it, since an idle link carries nothing else",
        slot: |settings| &mut settings.link_silence_ms,
        value: |settings| settings.link_silence_ms,
        bounds: |settings| {
            let rounds = settings.lease_round_ms.saturating_mul(2);
            (rounds, LINK_SILENCE_MS_MAX)
        },
    },
    Setting {
        name: "log_retained_bytes",
        unit: Unit::Bytes,
        since: Level::RELEASE_0_1,
        about: "log that a node keeps for members that were away; who was away for longer copies the whole state",
        bounded_by: "less would make a copy of each short absence",
        slot: |settings| &mut settings.log_retained_bytes,
        value: |settings| settings.log_retained_bytes,
        bounds: |_| (LOG_RETAINED_BYTES_MIN, LOG_RETAINED_BYTES_MAX),
    },
    Setting {
        name: "append_whole_bytes",
        unit: Unit::Bytes,
        since: Level::RELEASE_0_2,
        about: "a value that is no longer than this is logged whole after an append or a new time to live, and watches tell it whole; of a longer one only what is new is logged, sent and told",
        bounded_by: "no value is longer",
        slot: |settings| &mut settings.append_whole_bytes,
        value: |settings| settings.append_whole_bytes,
        bounds: |_| (0, limits::VALUE_BYTES_MAX as u64),
    },
    Setting {
        name: "repair_bytes_per_s",
        unit: Unit::Bytes,
        since: Level::RELEASE_0_2,
        about: "what a node reads and sends for repairs: state and old log for learners, and the search for damage; more makes chains whole sooner. While clients write, copies take less, or as much as it takes to catch up",
        bounded_by: "less would leave a chain of 1 GiB short of a member for more than a quarter of an hour",
        slot: |settings| &mut settings.repair_bytes_per_s,
        value: |settings| settings.repair_bytes_per_s,
        bounds: |_| (REPAIR_BYTES_PER_S_MIN, REPAIR_BYTES_PER_S_MAX),
    },
    #[cfg(feature = "testing")]
    faults::SLOW,
    #[cfg(feature = "testing")]
    faults::SLOW_AFTER,
    #[cfg(feature = "testing")]
    faults::CRASH,
];

impl Setting {
    /// The setting of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Its value in `settings`.
    #[must_use]
    pub fn of(&self, settings: &Settings) -> u64 {
        (self.value)(settings)
    }

    /// Gives it a value; [`Settings::check`] judges all of them together.
    pub fn set(&self, settings: &mut Settings, value: u64) {
        *(self.slot)(settings) = value;
    }

    /// Least and greatest value beside the other values of `settings`.
    #[must_use]
    pub fn bounds(&self, settings: &Settings) -> (u64, u64) {
        (self.bounds)(settings)
    }
}

impl Settings {
    /// Refuses values outside their bounds.
    ///
    /// # Errors
    /// Names the setting, its value, the bounds and their reason.
    pub fn check(&self) -> Result<(), ConfigError> {
        for setting in SETTINGS {
            let value = setting.of(self);
            let (min, max) = setting.bounds(self);
            if value < min || value > max {
                return Err(ConfigError::Setting {
                    name: setting.name,
                    value,
                    min,
                    max,
                    why: setting.bounded_by,
                });
            }
        }
        Ok(())
    }

    /// These settings with other values for some of them; the version stays.
    ///
    /// # Errors
    /// [`ConfigError::NoSetting`], or what [`Settings::check`] says of the whole.
    pub fn with<'a>(
        &self,
        values: impl IntoIterator<Item = (&'a str, u64)>,
    ) -> Result<Self, ConfigError> {
        let mut next = self.clone();
        for (name, value) in values {
            let setting =
                Setting::named(name).ok_or_else(|| ConfigError::NoSetting(name.to_owned()))?;
            setting.set(&mut next, value);
        }
        next.check()?;
        Ok(next)
    }

    /// Whether `other` has the same values, whatever its version.
    #[must_use]
    pub fn same_values(&self, other: &Self) -> bool {
        self.changes_to(other).next().is_none()
    }

    /// What is another value in `next`: setting, from, to.
    pub fn changes_to<'a>(
        &'a self,
        next: &'a Self,
    ) -> impl Iterator<Item = (&'static Setting, u64, u64)> + 'a {
        let pairs = SETTINGS.iter().map(|s| (s, s.of(self), s.of(next)));
        pairs.filter(|(_, from, to)| from != to)
    }
}

/// The names of all settings, for messages.
#[must_use]
pub fn names() -> String {
    let names: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_reads_and_writes_its_own_field() {
        assert_eq!(Settings::default().check(), Ok(()));
        for (at, setting) in SETTINGS.iter().enumerate() {
            let mut settings = Settings::default();
            setting.set(&mut settings, 7);
            assert_eq!(setting.of(&settings), 7, "{}", setting.name);
            let default = Settings::default();
            let changed: Vec<&str> = default
                .changes_to(&settings)
                .map(|(setting, ..)| setting.name)
                .collect();
            assert_eq!(changed, [setting.name]);
            let names = SETTINGS.iter().map(|other| other.name);
            assert_eq!(names.clone().position(|n| n == setting.name), Some(at));
        }
    }

    #[test]
    fn a_change_is_judged_as_a_whole() {
        let settings = Settings::default();
        // Each alone would be out of bounds beside the others as they are.
        let both = settings.with([("lease_round_ms", 400), ("lease_ms", 1_000)]);
        assert!(matches!(
            both,
            Err(ConfigError::Setting {
                name: "link_silence_ms",
                min: 800,
                ..
            })
        ));
        let all = [
            ("lease_round_ms", 400),
            ("lease_ms", 1_000),
            ("link_silence_ms", 900),
        ];
        assert_eq!(settings.with(all).map(|next| next.lease_ms), Ok(1_000));
        let unknown = settings.with([("leese_ms", 1)]);
        assert!(matches!(unknown, Err(ConfigError::NoSetting(_))));
    }

    #[test]
    fn no_value_overflows_a_bound() {
        let wild = Settings {
            lease_round_ms: u64::MAX,
            ..Settings::default()
        };
        assert!(wild.check().is_err());
    }
}
