//! Failpoints that settings trigger (delays and crashes), so that rollout tests have a regression
//! to detect. Without the feature `testing`, [`injected_delay`] is a constant and its callers
//! compile to nothing.

use std::sync::Arc;
use std::time::Duration;

use super::settings::SettingsStore;
use crate::runtime::state::lifecycle::Lifecycle;

/// Returns the delay to add to each request, if any.
#[cfg(feature = "testing")]
fn injected_delay(settings: &SettingsStore) -> Option<Duration> {
    let faults = settings.current().get().harm;
    let age = || settings.age(crate::runtime::base::clock::now());
    let begun = faults.slow_ms > 0 && age() >= Duration::from_millis(faults.slow_after_ms);
    begun.then(|| Duration::from_millis(faults.slow_ms))
}

#[cfg(not(feature = "testing"))]
const fn injected_delay(_: &SettingsStore) -> Option<Duration> {
    None
}

/// Kills the process once the settings have been in force for `crash_ms`.
#[cfg(feature = "testing")]
pub(crate) fn crash_if_due(settings: &SettingsStore) {
    let crash_ms = settings.current().get().harm.crash_ms;
    if crash_ms > 0
        && settings.age(crate::runtime::base::clock::now()) >= Duration::from_millis(crash_ms)
    {
        tracing::error!("TESTING: crashing as a setting requests");
        catena_daemon::stderr::flush();
        // Nothing can be done if the signal fails.
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}

/// The failpoint that delays requests.
#[derive(Clone)]
pub(crate) struct Slowdown {
    pub(crate) settings: Arc<SettingsStore>,
    pub(crate) lifecycle: Arc<Lifecycle>,
}

impl Slowdown {
    /// Returns the delay to add to a request, if any.
    pub(crate) fn delay(&self) -> Option<Duration> {
        injected_delay(&self.settings)
    }

    /// Sleeps for [`Self::delay`].
    pub(crate) async fn apply(&self) {
        if let Some(delay) = self.delay() {
            Box::pin(self.lifecycle.sleep(delay)).await;
        }
    }
}
