//! Detection of a CPU quota that this node exhausts.
//!
//! The kernel cannot stop a thread in the middle of some system calls, and takes the excess time from
//! the following periods. With a tenth of a core, a call of 200 ms thus stops every thread for 2 s.
//! The node cannot report then, so the leader must know the risk beforehand.

use std::time::Duration;

use catena_proto::time::Mono;

const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// The time for which a node counts as throttled. It spans the lulls in a saturating load.
const THROTTLED_FOR: Duration = Duration::from_secs(10);

/// The recent throttling of this process.
#[derive(Debug, Default)]
pub(super) struct ThrottleWatch {
    /// The time and the value of the last sample.
    sampled: Option<(Mono, u64)>,
    throttled_at: Option<Mono>,
}

impl ThrottleWatch {
    /// Reads the number of throttled periods, if a sample is due.
    pub(super) fn sample(&mut self, now: Mono, read: impl FnOnce() -> u64) {
        if self
            .sampled
            .is_some_and(|(at, _)| now.since(at) < SAMPLE_EVERY)
        {
            return;
        }
        let periods = read();
        let before = self.sampled.replace((now, periods));
        if before.is_some_and(|(_, before)| periods > before) {
            self.throttled_at = Some(now);
        }
    }

    pub(super) fn is_throttled(&self, now: Mono) -> bool {
        self.throttled_at
            .is_some_and(|at| now.since(at) < THROTTLED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_throttling_counts() {
        let mut watch = ThrottleWatch::default();
        let mut sample = |seconds: u64, periods| {
            let now = Mono::from_millis(seconds * 1000);
            watch.sample(now, || periods);
            watch.is_throttled(now)
        };
        assert!(!sample(1, 50), "the group is older than the process");
        assert!(!sample(2, 50));
        assert!(sample(3, 51));
        assert!(sample(12, 51));
        assert!(!sample(13, 51));
    }
}
