//! Settings that do harm, for tests of roll-outs. Only with the feature `testing`.

use serde::{Deserialize, Serialize};

use super::{Setting, Unit};
use crate::level::Level;

/// What a node does to itself and its clients, on purpose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InjectedFaults {
    /// Each request takes so much longer.
    pub slow_ms: u64,
    /// They do so only when the node has had the settings for so long.
    pub slow_after_ms: u64,
    /// The process is aborted when it has had the settings for so long; 0: never.
    pub crash_ms: u64,
}

/// An hour: nobody's test waits for longer.
const HARM_MS_MAX: u64 = 3_600_000;
const BOUNDED_BY: &str = "no test waits for an hour";

pub(super) const SLOW: Setting = Setting {
    name: "testing_slow_ms",
    unit: Unit::Milliseconds,
    since: Level::RELEASE_0_1,
    about: "TESTING: each request takes so much longer",
    bounded_by: BOUNDED_BY,
    slot: |settings| &mut settings.faults.slow_ms,
    value: |settings| settings.faults.slow_ms,
    bounds: |_| (0, HARM_MS_MAX),
};

pub(super) const SLOW_AFTER: Setting = Setting {
    name: "testing_slow_after_ms",
    unit: Unit::Milliseconds,
    since: Level::RELEASE_0_1,
    about: "TESTING: testing_slow_ms begins when a node has had it for so long",
    bounded_by: BOUNDED_BY,
    slot: |settings| &mut settings.faults.slow_after_ms,
    value: |settings| settings.faults.slow_after_ms,
    bounds: |_| (0, HARM_MS_MAX),
};

pub(super) const CRASH: Setting = Setting {
    name: "testing_crash_ms",
    unit: Unit::Milliseconds,
    since: Level::RELEASE_0_1,
    about: "TESTING: a node aborts when it has had this for so long; 0 is never",
    bounded_by: BOUNDED_BY,
    slot: |settings| &mut settings.faults.crash_ms,
    value: |settings| settings.faults.crash_ms,
    bounds: |_| (0, HARM_MS_MAX),
};
