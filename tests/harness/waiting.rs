//! Polling for conditions, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

/// The timeout for anything that must eventually happen. It is generous, so that a busy two-core
/// machine does not fail a test.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `condition` holds. Fails the test with `what` after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    assert!(
        poll_until(condition),
        "timed out after {WAIT_TIMEOUT:?} waiting until {what}"
    );
}

/// Returns true if `condition` holds within [`WAIT_TIMEOUT`].
pub(crate) fn poll_until(mut condition: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    while !condition() {
        if started.elapsed() > WAIT_TIMEOUT {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}
