//! Polling for conditions, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

/// The timeout for anything that must eventually happen. It is generous, so that a busy two-core
/// machine does not fail a test.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Polls until `condition` holds. Fails the test with `what` after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    assert!(
        poll_until(condition),
        "timed out after {WAIT_TIMEOUT:?} waiting until {what}"
    );
}

/// Returns true if `condition` holds within [`WAIT_TIMEOUT`].
pub fn poll_until(mut condition: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    loop {
        let checked = Instant::now();
        if condition() {
            return true;
        }
        if started.elapsed() > WAIT_TIMEOUT {
            return false;
        }
        // Many conditions start a process. In a long wait, those must leave the CPU to the cluster.
        let pause = (4 * checked.elapsed()).min(started.elapsed() / 10);
        std::thread::sleep(pause.clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}

/// Returns the result of `work`. Fails the test with `what` after [`WAIT_TIMEOUT`].
pub async fn soon<T>(what: &str, work: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(WAIT_TIMEOUT, work).await;
    result.unwrap_or_else(|_| panic!("timed out after {WAIT_TIMEOUT:?} waiting until {what}"))
}

/// Like [`wait_until`], for an async test.
pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    eventually_some(what, async || condition().await.then_some(())).await;
}

/// Like [`eventually`], and returns the first value that `attempt` finds.
pub async fn eventually_some<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(found) = attempt().await {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    soon(what, polling).await
}
