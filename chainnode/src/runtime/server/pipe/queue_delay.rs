//! How long a frame of a pipe was on its way, though no two clocks are compared.
//!
//! A time-out says what is left of it when the frame is made. While this process
//! stands still, frames wait in its sockets, and when it goes on, each would get
//! its whole time again: work for callers who have gone, at the worst moment
//! (FAULTS 33). So a frame also says when it was made, counted from the opening of
//! its pipe. What it took longer than the fastest one has been taken off its time.

use std::time::Duration;

use catena_proto::time::Mono;

/// The fastest frame is looked for in this span and the one before it, so that clocks that run differently
/// (ρ is a thousandth at most) do not add up: to some 30 ms at worst, which [`DELAY_MIN`] covers.
const WINDOW: Duration = Duration::from_secs(10);
/// A delay below this is the network's or the scheduler's, and nobody's stall.
const DELAY_MIN: Duration = Duration::from_millis(50);

/// Frames that keep their distance for this long were not held up.
const STEADY: Duration = Duration::from_millis(100);

/// The shortest way seen, as the difference of two clocks: only differences of it mean anything.
#[derive(Debug, Default)]
pub(crate) struct QueueDelay {
    since: Mono,
    /// In the span that began at `since`, and in the one before.
    least: Option<Duration>,
    least_before: Option<Duration>,
    /// A frame, and when it was made, that took as long as all since.
    steady: Option<(Duration, Duration)>,
}

impl QueueDelay {
    /// How much longer than the fastest one a frame took, that came `now` and was made `sent` after its pipe was opened.
    pub(crate) fn observe(&mut self, now: Mono, sent: Duration) -> Duration {
        let offset = now.since(Mono::ZERO).saturating_sub(sent);
        if self.least.is_none() || now.since(self.since) >= WINDOW {
            self.least_before = self.least.take();
            self.since = now;
        }
        // Frames that waited together come at once, each later by less. If they keep their distance, nothing waited: the
        // client's clock stood still meanwhile, as in a machine that was suspended.
        match self.steady {
            Some((first, made)) if first.abs_diff(offset) < DELAY_MIN => {
                if sent.saturating_sub(made) >= STEADY {
                    (self.least, self.least_before) = (Some(offset), None);
                }
            }
            _ => self.steady = Some((offset, sent)),
        }
        let least = self.least.map_or(offset, |least| least.min(offset));
        self.least = Some(least);
        let fastest = self.least_before.map_or(least, |before| before.min(least));
        let excess = offset.saturating_sub(fastest);
        if excess < DELAY_MIN {
            Duration::ZERO
        } else {
            excess
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn frames_queued_during_a_stall_report_the_stall_as_delay() {
        let mut queue_delay = QueueDelay::default();
        let opened = Mono::from_millis(70_000);
        assert_eq!(queue_delay.observe(opened.plus(ms(3)), ms(0)), ms(0));
        assert_eq!(queue_delay.observe(opened.plus(ms(1001)), ms(1000)), ms(0));
        // It stands still for 30 s, longer than any span.
        let resumed = opened.plus(ms(31_001));
        assert_eq!(queue_delay.observe(resumed, ms(1100)), ms(29_900));
        assert_eq!(queue_delay.observe(resumed, ms(21_000)), ms(10_000));
        assert_eq!(queue_delay.observe(resumed, ms(31_000)), ms(0));
    }

    #[test]
    fn suspended_client_clock_causes_only_a_brief_delay() {
        let mut queue_delay = QueueDelay::default();
        assert_eq!(queue_delay.observe(Mono::from_millis(1_000), ms(0)), ms(0));
        for (now, sent, excess) in [(4_500, 500, 3_000), (4_550, 550, 3_000), (4_600, 600, 0)] {
            assert_eq!(
                queue_delay.observe(Mono::from_millis(now), ms(sent)),
                ms(excess)
            );
        }
    }

    proptest! {
        /// Clocks whose rates differ by ρ, and a network that takes up to 5 ms: no frame is ever late.
        #[test]
        fn clock_drift_causes_no_delay(
            faster in any::<bool>(),
            steps in prop::collection::vec((1..5_000_u64, 0..5_u64), 1..200),
        ) {
            let (mut queue_delay, mut sent, opened) = (QueueDelay::default(), 0, Mono::from_millis(50_000));
            for (pause, latency) in steps {
                sent += pause;
                let drift = sent / 1000;
                let here = if faster { sent + drift } else { sent - drift };
                prop_assert_eq!(queue_delay.observe(opened.plus(ms(here + latency)), ms(sent)), ms(0));
            }
        }

        /// However long it stood still, and whatever came before, a frame is late by that, give or take its way.
        #[test]
        fn delay_never_exceeds_the_transit_time(
            steps in prop::collection::vec((1..3_000_u64, 0..60_000_u64), 1..50),
        ) {
            let (mut queue_delay, mut sent, mut now) = (QueueDelay::default(), 0, 0);
            for (pause, delay) in steps {
                sent += pause;
                // Frames of one stream keep their order.
                now = (sent + delay).max(now);
                let excess = queue_delay.observe(Mono::from_millis(now), ms(sent));
                prop_assert!(excess <= ms(now - sent));
            }
        }
    }
}
