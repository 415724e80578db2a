//! Fault injection settings for rollout tests. Compiled only with the `testing` feature.

use serde::{Deserialize, Serialize};

use super::{Setting, Unit};
use crate::level::Level;

/// Faults that a node injects into itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InjectedFaults {
    /// The delay added to each request, in milliseconds.
    pub slow_ms: u64,
    /// The delay starts this many milliseconds after the node adopts the settings.
    pub slow_after_ms: u64,
    /// The process aborts this many milliseconds after it adopts the settings; 0 disables this.
    pub crash_ms: u64,
}

/// Maximum of each fault injection setting: one hour, longer than any test waits.
const FAULT_MS_MAX: u64 = 3_600_000;
const BOUNDED_BY: &str = "no test waits for an hour";

pub(super) const SLOW: Setting = Setting {
    name: "testing_slow_ms",
    unit: Unit::Milliseconds,
    since: Level::RELEASE_0_1,
    about: "TESTING: delay added to each request",
    bounded_by: BOUNDED_BY,
    set: |settings, value| settings.harm.slow_ms = value,
    value: |settings| settings.harm.slow_ms,
    bounds: |_| (0, FAULT_MS_MAX),
};

pub(super) const SLOW_AFTER: Setting = Setting {
    name: "testing_slow_after_ms",
    unit: Unit::Milliseconds,
    since: Level::RELEASE_0_1,
    about: "TESTING: time after adopting the settings at which testing_slow_ms takes effect",
    bounded_by: BOUNDED_BY,
    set: |settings, value| settings.harm.slow_after_ms = value,
    value: |settings| settings.harm.slow_after_ms,
    bounds: |_| (0, FAULT_MS_MAX),
};

pub(super) const CRASH: Setting = Setting {
    name: "testing_crash_ms",
    unit: Unit::Milliseconds,
    since: Level::RELEASE_0_1,
    about: "TESTING: time after adopting the settings at which the node aborts; 0 disables this",
    bounded_by: BOUNDED_BY,
    set: |settings, value| settings.harm.crash_ms = value,
    value: |settings| settings.harm.crash_ms,
    bounds: |_| (0, FAULT_MS_MAX),
};
