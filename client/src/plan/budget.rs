//! The retry budget: a token bucket that first attempts fill and retries drain.
//!
//! It prevents retry storms, in which requests that timed out are resent on top of new ones and the
//! overload never ends. An empty bucket delays a retry instead of rejecting it.

use std::time::Duration;

use crate::limits;

/// The amount of one token. The bucket counts in thousandths of a token.
const TOKEN: u64 = 1000;

/// A token bucket that limits the rate of retries. It starts full.
#[derive(Debug)]
pub struct Budget {
    saved: u64,
    refilled_at: Duration,
    submitted_before: u64,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new()
    }
}

impl Budget {
    /// Creates a full bucket.
    pub const fn new() -> Self {
        Self {
            saved: limits::RETRIES_SAVED_MAX * TOKEN,
            refilled_at: Duration::ZERO,
            submitted_before: 0,
        }
    }

    /// Takes a token for one retry.
    ///
    /// `now` is the time since the client started, and `submitted` the number of attempts sent
    /// since then.
    ///
    /// # Errors
    /// Returns the time to wait before calling again, which is never zero.
    pub fn take(&mut self, now: Duration, submitted: u64) -> Result<(), Duration> {
        self.refill(now, submitted);
        match self.saved.checked_sub(TOKEN) {
            Some(rest) => {
                self.saved = rest;
                Ok(())
            }
            None => {
                let missing = TOKEN - self.saved;
                let micros = missing * 1000 / limits::RETRIES_PER_SECOND;
                Err(Duration::from_micros(micros.max(1)))
            }
        }
    }

    fn refill(&mut self, now: Duration, submitted: u64) {
        let passed = now.saturating_sub(self.refilled_at);
        let millis = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
        // Advance by whole milliseconds, so that frequent calls lose nothing to rounding.
        self.refilled_at += Duration::from_millis(millis);
        let by_time = millis.saturating_mul(limits::RETRIES_PER_SECOND);
        let by_use = submitted
            .saturating_sub(self.submitted_before)
            .saturating_mul(limits::RETRIES_PER_MILLE);
        self.submitted_before = self.submitted_before.max(submitted);
        self.saved = self
            .saved
            .saturating_add(by_time)
            .saturating_add(by_use)
            .min(limits::RETRIES_SAVED_MAX * TOKEN);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn full_bucket_covers_one_connection_of_retries() {
        let mut budget = Budget::new();
        let now = Duration::ZERO;
        for _ in 0..limits::RETRIES_SAVED_MAX {
            assert_eq!(budget.take(now, 0), Ok(()));
        }
        assert_eq!(budget.take(now, 0), Err(Duration::from_millis(50)));
        assert_eq!(budget.take(now + Duration::from_millis(50), 0), Ok(()));
    }

    #[test]
    fn ten_first_attempts_earn_one_retry() {
        let mut budget = Budget::new();
        while budget.take(Duration::ZERO, 0).is_ok() {}
        assert!(budget.take(Duration::ZERO, 9).is_err());
        assert_eq!(budget.take(Duration::ZERO, 10), Ok(()));
        assert!(budget.take(Duration::ZERO, 10).is_err());
    }

    proptest! {
        #[test]
        fn retries_never_exceed_their_share(steps in prop::collection::vec((0..500_u64, 0..200_u64, 0..100_u32), 1..60)) {
            let (mut budget, mut now, mut submitted, mut granted) = (Budget::new(), Duration::ZERO, 0, 0_u64);
            for (ms, more, wanted) in steps {
                now += Duration::from_millis(ms);
                submitted += more;
                for _ in 0..wanted {
                    match budget.take(now, submitted) {
                        Ok(()) => granted += 1,
                        Err(pause) => {
                            prop_assert!(!pause.is_zero());
                            break;
                        }
                    }
                }
            }
            let share = submitted * limits::RETRIES_PER_MILLE / 1000;
            let floor = u64::try_from(now.as_millis()).expect("short") * limits::RETRIES_PER_SECOND / 1000;
            prop_assert!(granted <= limits::RETRIES_SAVED_MAX + share + floor + 1);
        }
    }
}
