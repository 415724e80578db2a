//! One budget for all that is read and sent to repair copies and to make new ones (FAULTS 31).

use std::time::Duration;

use catena_proto::time::Mono;

/// Who takes from it waits until what was taken before is paid. The rate may be another one each time: it is a setting.
#[derive(Clone, Copy, Debug, Default)]
pub struct RateLimiter {
    free_at: Mono,
}

impl RateLimiter {
    /// How long it takes until everything is paid.
    #[must_use]
    pub fn wait(&self, now: Mono) -> Duration {
        self.free_at.since(now)
    }

    /// Takes so many bytes; they may go after this time.
    pub fn take(&mut self, now: Mono, bytes: u64, per_second: u64) -> Duration {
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
    fn many_that_take_at_once_go_one_after_the_other_at_the_rate() {
        let mut limiter = RateLimiter::default();
        let now = Mono::from_nanos(5_000_000_000);
        let waits: Vec<u128> = (0..4)
            .map(|_| limiter.take(now, 500, 1000).as_millis())
            .collect();
        assert_eq!(waits, [0, 500, 1000, 1500]);
        // Time that nobody used is not saved up, and a higher rate counts from then on.
        let later = now.plus(Duration::from_secs(60));
        assert_eq!(limiter.take(later, 1000, 10_000), Duration::ZERO);
        assert_eq!(limiter.take(later, 1, 10_000), Duration::from_millis(100));
    }
}
