//! The delays of interactive transactions under contention.
//!
//! Among optimistic transactions the first to commit wins, so a request that backs off loses to
//! every new one. A client that has had conflicts therefore delays its *first* tries the most, by
//! up to a window that conflicts widen and commits narrow. Retries wait less, the older they are.

use std::time::Duration;

use crate::limits::{
    CONTENTION_AGE_MAX, CONTENTION_MEMORY, CONTENTION_SEED_MAX, CONTENTION_WINDOW_MAX,
    CONTENTION_WINDOW_MIN,
};

/// The contention window of one client. Times count from the client's start.
#[derive(Debug)]
pub(crate) struct Contention {
    window: Duration,
    window_max: Duration,
    last_conflict_at: Duration,
    last_try_ended_at: Duration,
}

impl Contention {
    /// Creates the state of a client without conflicts, whose transactions may take `timeout`.
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            window: Duration::ZERO,
            window_max: CONTENTION_WINDOW_MAX.min(timeout / 2),
            last_conflict_at: Duration::ZERO,
            last_try_ended_at: Duration::ZERO,
        }
    }

    /// Returns the delay before a first try. The time for which the client was idle counts.
    pub(crate) fn first_delay(&mut self, now: Duration, random: u16) -> Duration {
        if now.saturating_sub(self.last_conflict_at) >= CONTENTION_MEMORY {
            self.window = Duration::ZERO;
        }
        let delay = self.window / 2 + share(self.window / 2, random);
        delay.saturating_sub(now.saturating_sub(self.last_try_ended_at))
    }

    /// Records a try that lasted `took` and conflicted. Returns the delay before the next try of
    /// its request, which has the given `age`.
    pub(crate) fn conflicted(
        &mut self,
        now: Duration,
        took: Duration,
        age: Duration,
        random: u16,
    ) -> Duration {
        let seed = (took.saturating_mul(3)).clamp(CONTENTION_WINDOW_MIN, CONTENTION_SEED_MAX);
        self.window = (self.window * 2).max(seed).min(self.window_max);
        (self.last_conflict_at, self.last_try_ended_at) = (now, now);
        // The delay falls only to half. Without any, old requests would overload the shards.
        let aged = age
            .min(CONTENTION_AGE_MAX)
            .div_duration_f64(CONTENTION_AGE_MAX);
        share(self.window / 3, random).mul_f64(1.0 - aged / 2.0)
    }

    /// Records a try without a conflict.
    pub(crate) fn committed(&mut self, now: Duration) {
        self.last_try_ended_at = now;
        self.window = self.window * 3 / 4;
        if self.window < CONTENTION_WINDOW_MIN {
            self.window = Duration::ZERO;
        }
    }
}

/// Returns a part of `total` that is proportional to `random`.
fn share(total: Duration, random: u16) -> Duration {
    total * u32::from(random) / u32::from(u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: Duration = Duration::ZERO;
    const TRY: Duration = Duration::from_millis(10);

    fn after_conflicts(count: usize, timeout: Duration) -> Contention {
        let mut contention = Contention::new(timeout);
        for _ in 0..count {
            contention.conflicted(ZERO, TRY, ZERO, 0);
        }
        contention
    }

    fn saturated() -> Contention {
        after_conflicts(100, Duration::from_secs(60))
    }

    #[test]
    fn client_without_conflicts_never_waits() {
        let mut contention = after_conflicts(0, Duration::from_secs(5));
        assert_eq!(contention.first_delay(ZERO, u16::MAX), ZERO);
        contention.committed(TRY);
        assert_eq!(contention.first_delay(TRY, u16::MAX), ZERO);
    }

    #[test]
    fn conflicts_double_the_window_up_to_half_the_timeout() {
        let longest = |count| after_conflicts(count, 20 * TRY).first_delay(ZERO, u16::MAX);
        assert_eq!([1, 2, 3].map(longest), [3 * TRY, 6 * TRY, 10 * TRY]);
    }

    #[test]
    fn older_requests_wait_less() {
        let retry = |age| saturated().conflicted(ZERO, TRY, age, u16::MAX);
        let [young, old, oldest] = [ZERO, CONTENTION_AGE_MAX / 2, Duration::MAX].map(retry);
        assert!(saturated().first_delay(ZERO, 0) > young);
        assert!(young > old && old > oldest && oldest > ZERO);
    }

    #[test]
    fn commits_close_the_window() {
        let mut contention = saturated();
        (0..30).for_each(|_| contention.committed(ZERO));
        assert_eq!(contention.first_delay(ZERO, u16::MAX), ZERO);
    }

    #[test]
    fn idle_time_counts_and_old_conflicts_are_forgotten() {
        let mut contention = saturated();
        let delay = contention.first_delay(TRY, u16::MAX);
        assert_eq!(delay + TRY, CONTENTION_WINDOW_MAX);
        contention.committed(CONTENTION_MEMORY);
        assert_eq!(contention.first_delay(CONTENTION_MEMORY, u16::MAX), ZERO);
    }
}
