//! The limits on how often a console calls other processes. No I/O.

use std::time::Duration;

/// The shortest pause between two collections of one process.
pub(crate) const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The pause per process of the cluster. Even if the console of every process is open, each master
/// and node then gets at most 20 status requests a second from all of them together.
const INTERVAL_PER_PROCESS: Duration = Duration::from_millis(50);
/// The number of shards above which the pause grows further. Every status has the whole config.
const SHARDS_AT_FULL_RATE: usize = 1000;
/// The least ratio of the pause to the time spent on summarizing: a tenth of a core at most.
const PAUSE_PER_WORK: u32 = 10;
/// The most collections that leave out a failing master. With it, a small cluster's console shows
/// a restarted master within ten seconds.
const SKIPPED_MAX: u32 = 7;

/// Returns the pause after a collection that took `work` to summarize.
pub(crate) fn interval(processes: usize, shards: usize, work: Duration) -> Duration {
    let load = processes.saturating_mul(shards.max(SHARDS_AT_FULL_RATE)) / SHARDS_AT_FULL_RATE;
    let by_size = INTERVAL_PER_PROCESS.saturating_mul(u32::try_from(load).unwrap_or(u32::MAX));
    by_size
        .max(work.saturating_mul(PAUSE_PER_WORK))
        .max(INTERVAL_MIN)
}

/// Exponential backoff, counted in collections: consecutive failures skip 0, 1, 3, 7, 7, ... of
/// them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    /// The collections to skip after the next failure.
    next: u32,
    /// The collections that are still to be skipped.
    left: u32,
    /// The reason for the last failure; empty after a success.
    reason: String,
}

impl Backoff {
    /// Returns the reason for the last failure if this collection must skip the call.
    pub(crate) fn skip(&mut self) -> Option<String> {
        self.left = self.left.checked_sub(1)?;
        Some(self.reason.clone())
    }

    /// Records the result of a call: the reason if it failed.
    pub(crate) fn record(&mut self, failure: Option<&String>) {
        *self = failure.map_or_else(Self::default, |reason| Self {
            next: (2 * self.next + 1).min(SKIPPED_MAX),
            left: self.next,
            reason: reason.clone(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_with_the_cluster_and_with_the_work() {
        let seconds = |processes, shards, work_ms| {
            interval(processes, shards, Duration::from_millis(work_ms)).as_secs_f64()
        };
        assert_eq!(seconds(0, 0, 0), 1.0);
        assert_eq!(seconds(20, 1000, 100), 1.0);
        assert_eq!(seconds(100, 1, 0), 5.0);
        assert_eq!(seconds(100, 4000, 0), 20.0);
        assert_eq!(seconds(6, 1, 700), 7.0);
    }

    #[test]
    fn failures_skip_ever_more_collections_until_a_success() {
        let (mut backoff, mut calls) = (Backoff::default(), String::new());
        for collection in 0..26 {
            let is_skipped = backoff.skip().is_some_and(|reason| reason == "down");
            if !is_skipped {
                backoff.record((collection < 20).then(|| "down".to_owned()).as_ref());
            }
            calls.push(if is_skipped { '.' } else { 'x' });
        }
        assert_eq!(calls, "xx.x...x.......x.......xxx");
    }
}
