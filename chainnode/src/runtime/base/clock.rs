//! The node's only clock (rule R2), jitter, and a reusable timer.

use std::pin::Pin;
use std::time::Duration;

pub(crate) use catena_daemon::clock::{now, wall_ms};
use catena_proto::time::Mono;
use tokio::time::{Instant, Sleep};

/// Returns the time until `at`, or zero if it has passed.
pub(crate) fn until(at: Mono) -> Duration {
    at.since(now())
}

/// Returns the time until the clock's next multiple of `span` ([`Mono::next`]). Periodic tasks
/// sleep that long so that they wake up together.
pub(crate) fn until_next(span: Duration) -> Duration {
    let now = now();
    now.next(span).since(now)
}

/// Returns a random number for jitter and sampling. The clock is a sufficient fallback for that.
pub(crate) fn random() -> u64 {
    getrandom::u64().unwrap_or_else(|_| now().as_nanos())
}

/// A timer for a task that waits thousands of times a second. Registering a new timer for each wait
/// would wake the runtime.
pub(crate) struct ReusableTimer {
    sleep: Pin<Box<Sleep>>,
    set_to: Option<Mono>,
}

impl ReusableTimer {
    pub(crate) fn new() -> Self {
        Self {
            sleep: Box::pin(tokio::time::sleep(Duration::ZERO)),
            set_to: None,
        }
    }

    /// Resolves at `latest`, or at an earlier time that a previous call set. Never resolves for
    /// `None`. Cancel-safe.
    pub(crate) async fn wait_until(&mut self, latest: Option<Mono>) {
        let Some(latest) = latest else {
            return std::future::pending().await;
        };
        if self.set_to.is_none_or(|at| latest < at) {
            self.set_to = Some(latest);
            self.sleep.as_mut().reset(Instant::now() + until(latest));
        }
        self.sleep.as_mut().await;
        self.set_to = None;
    }
}
