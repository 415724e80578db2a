//! Exponential backoff. It has no clock and no randomness, so that pure cores can use it: a caller
//! waits by itself, and adds the jitter that it needs.

use std::time::Duration;

/// A delay that doubles with each failure, up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    /// Creates a backoff whose delay is `first`, which must not exceed `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            delay: first,
        }
    }

    /// Returns the current delay.
    #[must_use]
    pub const fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the delay after this many further `doublings`, for a caller that stores a count.
    #[must_use]
    pub fn delay_after(&self, doublings: u32) -> Duration {
        let factor = 2_u32.saturating_pow(doublings);
        self.delay.saturating_mul(factor).min(self.max)
    }

    /// Doubles the delay.
    pub fn double(&mut self) {
        self.delay = self.delay_after(1);
    }

    /// Returns the current delay, and doubles it for the next call.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay;
        self.double();
        delay
    }

    /// Returns to the first delay, after a success.
    pub const fn reset(&mut self) {
        self.delay = self.first;
    }

    /// Skips to the maximum delay.
    pub const fn saturate(&mut self) {
        self.delay = self.max;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_maximum_until_it_is_reset() {
        let (first, max) = (Duration::from_millis(100), Duration::from_millis(500));
        let mut backoff = Backoff::new(first, max);
        let counted = [0, 1, 2, 3, u32::MAX].map(|doublings| backoff.delay_after(doublings));
        let stepped = [(); 5].map(|()| backoff.next_delay());
        assert_eq!(
            stepped.map(|delay| delay.as_millis()),
            [100, 200, 400, 500, 500]
        );
        assert_eq!(counted, stepped);
        backoff.reset();
        assert_eq!(backoff.delay(), first);
        backoff.saturate();
        assert_eq!(backoff.delay(), max);
    }
}
