//! Which settings a node acts by when those that it was told to take make it crash.
//!
//! New settings are on probation until the node has run with them for a soak. One
//! that crashes again and again before that starts without them, with the ones
//! before, and says so: it needs no master for that, and reaches one again
//! (DESIGN §4.2). Pure: the runtime keeps this in the node's folder, and gives the time.

use std::time::Duration;

use catena_proto::config::Settings;
use catena_proto::ids::SettingsVersion;
use catena_proto::report::SettingsReport;
use catena_proto::time::Mono;
use serde::{Deserialize, Serialize};

/// A node has run with settings for so long without a crash: they are good for it (DESIGN §4.5).
pub const SOAK: Duration = Duration::from_secs(10 * 60);
/// So many crashes …
pub const CRASHES_MAX: usize = 3;
/// … within this time are a crash loop.
pub const CRASH_WINDOW: Duration = Duration::from_secs(5 * 60);

/// Settings that a node does without.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Refused {
    version: SettingsVersion,
    why: String,
}

/// What a node remembers of its settings, over its starts. Times are of the machine's clock since it was switched on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashLoopGuard {
    /// The newest settings that are good for this node; `None` before it had any.
    good: Option<Settings>,
    /// Newer ones, which it acts by and which have to prove themselves.
    trial: Option<Settings>,
    refused: Option<Refused>,
    /// When it took the settings that it acts by, or started with them: the later.
    since_ms: u64,
    /// Starts after a crash, since it took them; the newest.
    crashes_ms: Vec<u64>,
    /// The process runs. If this is still so at its next start, it crashed, or was killed: nobody can tell.
    running: bool,
    /// Which run of the machine the times are of.
    boot: String,
}

impl CrashLoopGuard {
    /// A process starts; `configured` is what its config says.
    pub fn start(&mut self, now: Mono, boot: &str, configured: &Settings) {
        // The machine went down, and the process with it: that is nobody's crash.
        let same_boot = self.boot == boot;
        if !same_boot {
            boot.clone_into(&mut self.boot);
            self.crashes_ms.clear();
        }
        if self.running && same_boot {
            self.crashes_ms.push(now.as_millis());
            self.forget_old(now);
        }
        (self.running, self.since_ms) = (true, now.as_millis());
        if self.crashes_ms.len() >= CRASHES_MAX
            && let Some(trial) = self.trial.take()
        {
            let why = format!(
                "it crashed {} times within {CRASH_WINDOW:?} after it took them, and starts with the ones before",
                self.crashes_ms.len()
            );
            let version = trial.version;
            self.refused = Some(Refused { version, why });
            self.crashes_ms.clear();
        }
        self.adopt(now, configured);
    }

    /// The node is told to act by these settings. True if it did not do so before, and does now.
    pub fn adopt(&mut self, now: Mono, configured: &Settings) -> bool {
        let refused = self.refused.as_ref().map(|refused| refused.version);
        if refused == Some(configured.version) || self.in_force() == Some(configured) {
            return false;
        }
        self.refused = None;
        self.since_ms = now.as_millis();
        self.crashes_ms.clear();
        // Without masters settings have no version, and there is nothing to go back to.
        let has_no_fallback =
            |good: &Settings| good.version == SettingsVersion::ZERO || good.same_values(configured);
        if self.good.as_ref().is_none_or(has_no_fallback) {
            (self.good, self.trial) = (Some(configured.clone()), None);
        } else {
            self.trial = Some(configured.clone());
        }
        true
    }

    /// Whether the settings on probation have proved themselves; then [`CrashLoopGuard::mark_good`] is due.
    #[must_use]
    pub fn is_soaked(&self, now: Mono) -> bool {
        self.trial.is_some() && self.age(now) >= SOAK
    }

    /// They are good from now on.
    pub fn mark_good(&mut self) {
        if let Some(trial) = self.trial.take() {
            self.good = Some(trial);
        }
    }

    /// The process ends because it was asked to.
    pub const fn stop(&mut self) {
        self.running = false;
    }

    /// How long the present process has acted by its settings.
    #[must_use]
    pub fn age(&self, now: Mono) -> Duration {
        now.since(Mono::from_millis(self.since_ms))
    }

    /// The settings that the node acts by; `None` before it had any.
    #[must_use]
    pub fn in_force(&self) -> Option<&Settings> {
        self.trial.as_ref().or(self.good.as_ref())
    }

    /// What the master is told.
    #[must_use]
    pub fn report(&self, now: Mono) -> SettingsReport {
        let recent = self.crashes_ms.iter().filter(|at| is_recent(**at, now));
        SettingsReport {
            version: self.in_force().map_or(SettingsVersion::ZERO, |s| s.version),
            crashes: u32::try_from(recent.count()).unwrap_or(u32::MAX),
            refused: self.refused.as_ref().map(|r| (r.version, r.why.clone())),
        }
    }

    fn forget_old(&mut self, now: Mono) {
        self.crashes_ms.retain(|at| is_recent(*at, now));
        let excess = self.crashes_ms.len().saturating_sub(CRASHES_MAX);
        self.crashes_ms.drain(..excess);
    }
}

fn is_recent(at_ms: u64, now: Mono) -> bool {
    now.since(Mono::from_millis(at_ms)) < CRASH_WINDOW
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(version: u64, lease_ms: u64) -> Settings {
        Settings {
            version: SettingsVersion::new(version),
            lease_ms,
            ..Settings::default()
        }
    }

    fn at(seconds: u64) -> Mono {
        Mono::from_millis(seconds * 1_000)
    }

    fn version(guard: &CrashLoopGuard) -> u64 {
        guard.in_force().map_or(0, |s| s.version.get())
    }

    /// A node with settings 1, which are good, that has just taken settings 2.
    fn guard_on_trial() -> CrashLoopGuard {
        let mut guard = CrashLoopGuard::default();
        guard.start(at(0), "a", &settings(1, 500));
        assert!(guard.adopt(at(10), &settings(2, 600)));
        assert_eq!(version(&guard), 2);
        guard
    }

    #[test]
    fn the_third_crash_soon_after_settings_were_taken_makes_the_node_start_without_them() {
        let mut guard = guard_on_trial();
        for (second, expected) in [(20, 2), (100, 2), (250, 1)] {
            assert_eq!(guard.report(at(second)).refused, None);
            guard.start(at(second), "a", &settings(2, 600));
            assert_eq!(version(&guard), expected, "at {second} s");
        }
        let report = guard.report(at(251));
        let (refused, why) = report.refused.expect("it does without them");
        assert!(refused.get() == 2 && why.contains("3 times"), "{why}");
        // It goes on so, also after a restart, until it is told of others.
        guard.stop();
        guard.start(at(300), "a", &settings(2, 600));
        assert_eq!((version(&guard), guard.report(at(300)).crashes), (1, 0));
        assert!(guard.adopt(at(310), &settings(3, 500)));
        assert_eq!((version(&guard), guard.report(at(310)).refused), (3, None));
        assert!(
            !guard.is_soaked(at(10_000)),
            "the old values need no probation"
        );
    }

    #[test]
    fn crashes_far_apart_clean_stops_and_power_cuts_are_no_loop() {
        let mut guard = guard_on_trial();
        for second in [100, 300, 500, 700, 900] {
            guard.start(at(second), "a", &settings(2, 600));
            assert_eq!(version(&guard), 2);
        }
        let mut guard = guard_on_trial();
        for second in [20, 21, 22, 23] {
            guard.stop();
            guard.start(at(second), "a", &settings(2, 600));
        }
        for (second, boot) in [(5, "b"), (6, "c"), (7, "d"), (8, "e")] {
            guard.start(at(second), boot, &settings(2, 600));
        }
        assert_eq!((version(&guard), guard.report(at(9)).crashes), (2, 0));
    }

    #[test]
    fn settings_are_good_after_a_soak_and_then_no_crash_takes_them_back() {
        let mut guard = guard_on_trial();
        assert!(!guard.is_soaked(at(10 + 599)));
        assert!(guard.is_soaked(at(10 + 600)));
        guard.mark_good();
        for second in [700, 701, 702, 703] {
            guard.start(at(second), "a", &settings(2, 600));
        }
        assert_eq!(version(&guard), 2);
        // The next ones fall back to these.
        guard.adopt(at(800), &settings(3, 700));
        for second in [801, 802, 803] {
            guard.start(at(second), "a", &settings(3, 700));
        }
        assert_eq!(version(&guard), 2);
    }

    #[test]
    fn the_first_settings_have_nothing_before_them() {
        let mut guard = CrashLoopGuard::default();
        guard.start(at(0), "a", &settings(0, 500));
        guard.adopt(at(1), &settings(1, 800));
        for second in [2, 3, 4, 5] {
            guard.start(at(second), "a", &settings(1, 800));
        }
        assert_eq!(version(&guard), 1);
        assert_eq!(guard.report(at(6)).refused, None);
    }
}
