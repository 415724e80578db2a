//! Crash-loop protection: falls back to the last-known-good settings.
//!
//! New settings are on trial until the node has run with them for [`SOAK`]. A node that crashes
//! repeatedly before then starts with the previous settings and reports that. The fallback needs no
//! master, so the node can reach one again. This module does no I/O: the runtime stores the state
//! in the data directory and passes in the time.

use std::time::Duration;

use catena_proto::config::Settings;
use catena_proto::ids::SettingsVersion;
use catena_proto::report::SettingsReport;
use catena_proto::time::Mono;
use serde::{Deserialize, Serialize};

/// Time that a node must run with new settings, without a crash, before they count as good.
pub const SOAK: Duration = Duration::from_secs(10 * 60);
/// Number of crashes with settings on trial that count as a crash loop, however far apart they are.
pub const CRASHES_MAX: usize = 3;
/// The window in which crashes with good settings are reported. A rollout compares new settings with
/// those.
pub const CRASH_WINDOW: Duration = Duration::from_secs(5 * 60);

/// Settings that the node rejected after a crash loop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Refused {
    version: SettingsVersion,
    why: String,
}

/// A node's settings and recent crashes, kept across restarts.
///
/// Times are relative to the machine's boot. The field names are the format of `settings.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashLoopGuard {
    /// The last-known-good settings; `None` until the node has any.
    good: Option<Settings>,
    /// Newer settings that are in force but have not finished their soak.
    trial: Option<Settings>,
    refused: Option<Refused>,
    /// The later of the process start and the adoption of the settings in force.
    since_ms: u64,
    /// Times of the latest starts after a crash, since the settings were adopted.
    crashes_ms: Vec<u64>,
    /// True while the process runs. If still set at the next start, the process crashed or was
    /// killed; the two cannot be distinguished.
    running: bool,
    /// The id of the boot to which the times refer.
    boot: String,
}

impl CrashLoopGuard {
    /// Records a process start. `configured` are the settings in the node's config.
    pub fn start(&mut self, now: Mono, boot: &str, configured: &Settings) {
        // A reboot also ends the process, but does not count as a crash.
        let same_boot = self.boot == boot;
        if !same_boot {
            boot.clone_into(&mut self.boot);
            self.crashes_ms.retain(|_| self.trial.is_some());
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
                "node crashed {} times since it adopted these settings, and fell back to the \
                 previous ones",
                self.crashes_ms.len()
            );
            let version = trial.version;
            self.refused = Some(Refused { version, why });
            self.crashes_ms.clear();
        }
        self.adopt(now, configured);
    }

    /// Adopts `configured` unless a crash loop rejected it. Returns true if the settings in force
    /// changed.
    pub fn adopt(&mut self, now: Mono, configured: &Settings) -> bool {
        let refused = self.refused.as_ref().map(|refused| refused.version);
        if refused == Some(configured.version) || self.in_force() == Some(configured) {
            return false;
        }
        self.refused = None;
        self.since_ms = now.as_millis();
        self.crashes_ms.clear();
        // Without masters, settings have no version and there is nothing to fall back to.
        let has_no_fallback =
            |good: &Settings| good.version == SettingsVersion::ZERO || good.same_values(configured);
        if self.good.as_ref().is_none_or(has_no_fallback) {
            (self.good, self.trial) = (Some(configured.clone()), None);
        } else {
            self.trial = Some(configured.clone());
        }
        true
    }

    /// Returns true if the settings on trial have finished their soak. The caller then calls
    /// [`CrashLoopGuard::mark_good`].
    #[must_use]
    pub fn is_soaked(&self, now: Mono) -> bool {
        self.trial.is_some() && self.age(now) >= SOAK
    }

    /// Makes the settings on trial the last-known-good ones.
    pub fn mark_good(&mut self) {
        if let Some(trial) = self.trial.take() {
            self.good = Some(trial);
            self.crashes_ms.clear();
        }
    }

    /// Records a graceful shutdown.
    pub const fn stop(&mut self) {
        self.running = false;
    }

    /// Returns the time for which this process has run with the settings in force.
    #[must_use]
    pub fn age(&self, now: Mono) -> Duration {
        now.since(Mono::from_millis(self.since_ms))
    }

    /// Returns the settings in force; `None` until the node has any.
    #[must_use]
    pub fn in_force(&self) -> Option<&Settings> {
        self.trial.as_ref().or(self.good.as_ref())
    }

    /// Returns the report for the masters.
    #[must_use]
    pub fn report(&self, now: Mono) -> SettingsReport {
        let recent = self.crashes_ms.iter().filter(|at| self.counts(**at, now));
        SettingsReport {
            version: self.in_force().map_or(SettingsVersion::ZERO, |s| s.version),
            crashes: u32::try_from(recent.count()).unwrap_or(u32::MAX),
            refused: self.refused.as_ref().map(|r| (r.version, r.why.clone())),
        }
    }

    fn forget_old(&mut self, now: Mono) {
        let old = self.crashes_ms.partition_point(|at| !self.counts(*at, now));
        let excess = self.crashes_ms.len().saturating_sub(CRASHES_MAX);
        self.crashes_ms.drain(..old.max(excess));
    }

    fn counts(&self, crash_ms: u64, now: Mono) -> bool {
        self.trial.is_some() || now.since(Mono::from_millis(crash_ms)) < CRASH_WINDOW
    }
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

    /// Returns the guard of a node whose settings 1 are good, and that has just adopted settings 2.
    fn guard_on_trial() -> CrashLoopGuard {
        let mut guard = CrashLoopGuard::default();
        guard.start(at(0), "a", &settings(1, 500));
        assert!(guard.adopt(at(10), &settings(2, 600)));
        assert_eq!(version(&guard), 2);
        guard
    }

    #[test]
    fn the_third_crash_after_new_settings_falls_back_to_the_previous_ones() {
        let mut guard = guard_on_trial();
        for (second, expected) in [(20, 2), (100, 2), (250, 1)] {
            assert_eq!(guard.report(at(second)).refused, None);
            guard.start(at(second), "a", &settings(2, 600));
            assert_eq!(version(&guard), expected, "at {second} s");
        }
        let report = guard.report(at(251));
        let (refused, why) = report.refused.expect("the settings are rejected");
        assert!(refused.get() == 2 && why.contains("3 times"), "{why}");
        // The fallback lasts across restarts, until other settings arrive.
        guard.stop();
        guard.start(at(300), "a", &settings(2, 600));
        assert_eq!((version(&guard), guard.report(at(300)).crashes), (1, 0));
        assert!(guard.adopt(at(310), &settings(3, 500)));
        assert_eq!((version(&guard), guard.report(at(310)).refused), (3, None));
        assert!(
            !guard.is_soaked(at(10_000)),
            "the previous values need no trial"
        );
    }

    #[test]
    fn crashes_that_keep_settings_from_soaking_count_however_rare_and_across_a_reboot() {
        let mut guard = guard_on_trial();
        guard.start(at(400), "a", &settings(2, 600));
        guard.start(at(800), "a", &settings(2, 600));
        guard.start(at(5), "b", &settings(2, 600));
        assert_eq!((version(&guard), guard.report(at(390)).crashes), (2, 2));
        guard.start(at(400), "b", &settings(2, 600));
        assert_eq!(version(&guard), 1);
        guard.start(at(500), "b", &settings(2, 600));
        assert_eq!(
            [600, 900].map(|second| guard.report(at(second)).crashes),
            [1, 0]
        );
    }

    #[test]
    fn clean_stops_and_reboots_are_not_a_crash_loop() {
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
    fn soaked_settings_are_not_rolled_back_by_crashes() {
        let mut guard = guard_on_trial();
        assert!(!guard.is_soaked(at(10 + 599)));
        assert!(guard.is_soaked(at(10 + 600)));
        guard.mark_good();
        for second in [700, 701, 702, 703] {
            guard.start(at(second), "a", &settings(2, 600));
        }
        assert_eq!(version(&guard), 2);
        // Later settings fall back to these.
        guard.adopt(at(800), &settings(3, 700));
        for second in [801, 802, 803] {
            guard.start(at(second), "a", &settings(3, 700));
        }
        assert_eq!(version(&guard), 2);
    }

    #[test]
    fn the_first_settings_have_no_fallback() {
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
