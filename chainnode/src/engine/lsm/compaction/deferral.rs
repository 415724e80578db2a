//! Decides when compression waits for a quieter time.
//!
//! Compressing a KiB costs about as much CPU time as the rest of its put. A store that is written
//! quickly therefore writes its tables uncompressed. The compaction thread rewrites them when the
//! writes slow down, or during a long load if the machine has a core to spare.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: measures the rate of writes"
)]

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The rate of writes from which a store is busy. Compressing this much takes 2% of a core.
const BUSY_BYTES_PER_SECOND: f64 = (4 << 20) as f64;
/// The shortest time over which that rate is measured, so that a small flush is never a burst.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(1);
/// A store stays busy for the filling time of its last memtable plus this margin, by when the next
/// flush has renewed the state.
const BUSY_MARGIN: Duration = Duration::from_secs(1);
/// A rewrite is contended if it has waited for a CPU core for longer than its duration divided by
/// this.
const CONTENDED_DIVISOR: u32 = 4;
/// The time for which a busy store starts no rewrite: after a contended rewrite, and when it
/// becomes busy, since most bursts end sooner.
const CONTENDED_PAUSE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Times {
    /// The time of the first commit in the memtable.
    filling_since: Option<Instant>,
    busy_until: Option<Instant>,
    contended_until: Option<Instant>,
}

/// The recent load of one store.
#[derive(Debug, Default)]
pub(in crate::engine::lsm) struct Deferral(Mutex<Times>);

impl Deferral {
    pub(in crate::engine::lsm) fn on_first_commit(&self, now: Instant) {
        self.0.lock().filling_since = Some(now);
    }

    /// Measures the rate at which a memtable of `bytes` was filled.
    pub(in crate::engine::lsm) fn on_flush(&self, now: Instant, bytes: u64) {
        let mut times = self.0.lock();
        let Some(since) = times.filling_since.take() else {
            return;
        };
        let filling = now.duration_since(since).max(RATE_WINDOW_MIN);
        if bytes as f64 >= BUSY_BYTES_PER_SECOND * filling.as_secs_f64() {
            if times.busy_until.is_none_or(|until| now >= until) {
                times.contended_until = Some(now + CONTENDED_PAUSE);
            }
            times.busy_until = Some(now + filling + BUSY_MARGIN);
        }
    }

    /// Records how long the rewrite of a table took, and how much of that it waited for a core.
    pub(in crate::engine::lsm) fn on_rewrite(
        &self,
        now: Instant,
        elapsed: Duration,
        cpu_wait: Duration,
    ) {
        if cpu_wait > elapsed / CONTENDED_DIVISOR {
            self.0.lock().contended_until = Some(now + CONTENDED_PAUSE);
        }
    }

    /// Returns true if flushes and merges should leave compression for later.
    pub(in crate::engine::lsm) fn is_busy(&self, now: Instant) -> bool {
        self.0.lock().busy_until.is_some_and(|until| now < until)
    }

    /// Returns true if compressing a table now would not slow down writes.
    pub(in crate::engine::lsm) fn may_rewrite(&self, now: Instant) -> bool {
        !self.is_busy(now) || (self.0.lock().contended_until).is_none_or(|until| now >= until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fast_writes_defer_and_only_contention_delays_the_rewrite() {
        let (deferral, start) = (Deferral::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let is_busy_after = |first, flushed, mib: u64| {
            deferral.on_first_commit(at(first));
            deferral.on_flush(at(flushed), mib << 20);
            deferral.is_busy(at(flushed))
        };
        assert!(!is_busy_after(0, 0, 3) && !is_busy_after(0, 5, 19));
        assert!(is_busy_after(100, 105, 20), "idle time does not count");

        assert!(!deferral.may_rewrite(at(110)));
        assert!(deferral.may_rewrite(at(111)) && !deferral.is_busy(at(111)));

        // A load that goes on.
        for flushed in 200..=260 {
            assert!(is_busy_after(flushed - 1, flushed, 64));
            assert_eq!(deferral.may_rewrite(at(flushed)), flushed == 260);
        }
        let second = Duration::from_secs(1);
        deferral.on_rewrite(at(260), 5 * second, second);
        assert!(deferral.may_rewrite(at(261)));
        deferral.on_rewrite(at(261), 3 * second, second);
        assert!(!deferral.may_rewrite(at(261)));
    }
}
