//! The harm that some settings do on purpose, so that a roll-out has something to find. Only with the feature `testing`:
//! in every other build [`slowness`] is a constant, and the code that asks for it folds away.

use std::sync::Arc;
use std::time::Duration;

use super::settings::SettingsStore;
use crate::runtime::state::lifecycle::Lifecycle;

/// How much longer a request is to take.
#[cfg(feature = "testing")]
fn injected_delay(settings: &SettingsStore) -> Option<Duration> {
    let faults = settings.current().get().faults;
    let age = || settings.age(crate::runtime::base::clock::now());
    let begun = faults.slow_ms > 0 && age() >= Duration::from_millis(faults.slow_after_ms);
    begun.then(|| Duration::from_millis(faults.slow_ms))
}

#[cfg(not(feature = "testing"))]
const fn injected_delay(_: &SettingsStore) -> Option<Duration> {
    None
}

/// Ends the process as a crash would, when it is time.
#[cfg(feature = "testing")]
pub(crate) fn crash_if_due(settings: &SettingsStore) {
    let crash_ms = settings.current().get().faults.crash_ms;
    if crash_ms > 0
        && settings.age(crate::runtime::base::clock::now()) >= Duration::from_millis(crash_ms)
    {
        tracing::error!("TESTING: this node crashes because a setting says so");
        catena_daemon::stderr::flush();
        // The system ends this process; there is nothing to do about it if it does not.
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
            self.lifecycle.sleep(delay).await;
        }
    }
}
