//! Rate limiter for the bytes that scrub, repair and state transfer read and send.

use std::time::Duration;

use catena_proto::time::Mono;

/// A rate limiter without bursts: each request waits for the time that earlier requests have
/// reserved.
///
/// The rate is passed with each call because it is a setting that may change.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RateLimiter {
    free_at: Mono,
}

impl RateLimiter {
    /// Returns the delay until the next request may proceed.
    #[must_use]
    pub(crate) fn wait(&self, now: Mono) -> Duration {
        self.free_at.since(now)
    }

    /// Reserves `bytes` at `per_second` bytes per second, and returns the delay before they may be
    /// used.
    pub(crate) fn take(&mut self, now: Mono, bytes: u64, per_second: u64) -> Duration {
        let wait = self.wait(now);
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(per_second.max(1));
        let duration = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.free_at = now.plus(wait).plus(duration);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_requests_are_spaced_at_the_rate() {
        let mut limiter = RateLimiter::default();
        let now = Mono::from_nanos(5_000_000_000);
        let waits: Vec<u128> = (0..4)
            .map(|_| limiter.take(now, 500, 1000).as_millis())
            .collect();
        assert_eq!(waits, [0, 500, 1000, 1500]);
        // Idle time earns no credit, and a higher rate applies at once.
        let later = now.plus(Duration::from_secs(60));
        assert_eq!(limiter.take(later, 1000, 10_000), Duration::ZERO);
        assert_eq!(limiter.take(later, 1, 10_000), Duration::from_millis(100));
    }
}
