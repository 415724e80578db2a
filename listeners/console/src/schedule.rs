//! The limits on how often a console calls other processes. No I/O.

use std::time::Duration;

use catena_proto::wire;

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

/// The shortest pause between two samples of a console that nobody watches.
pub(crate) const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The load above which the pause between samples grows, for a console that was not opened. Each
/// node then gets at most one request a second from all such consoles together.
const LOAD_AT_FULL_RATE_UNOPENED: u32 = 10;
/// The same for a console that was opened: at most five requests a second.
const LOAD_AT_FULL_RATE_OPENED: u32 = 50;
/// The load above which only opened consoles take samples. If all did, the calls would grow with
/// the square of the cluster's size, or the samples would be too far apart to be of use.
const LOAD_MAX_UNOPENED: u32 = 30;
/// The time for which a console counts as opened after its last request.
pub(crate) const OPENED_FOR: Duration = Duration::from_hours(7 * 24);
/// The pause of a console that takes no samples, before it checks the cluster's size again.
pub(crate) const SIZE_CHECK_INTERVAL: Duration = Duration::from_mins(10);

/// Returns the cost of calling every process, in calls to a cluster with few shards.
fn load(processes: usize, shards: usize) -> u32 {
    let load = processes.saturating_mul(shards.max(SHARDS_AT_FULL_RATE)) / SHARDS_AT_FULL_RATE;
    u32::try_from(load).unwrap_or(u32::MAX)
}

/// Decides how often a console that nobody watches samples the nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sampling {
    /// The pause in a small cluster.
    pub(crate) interval_min: Duration,
    /// Whether a browser has requested the state within [`OPENED_FOR`].
    pub(crate) was_opened: bool,
}

impl Sampling {
    /// Returns the pause between samples, or `None` if the cluster is too large to take any.
    pub(crate) fn interval(self, config: &wire::ClusterConfig) -> Option<Duration> {
        let processes = config.nodes.len() + config.masters.len();
        let load = load(processes, config.chains.len());
        let at_full_rate = if self.was_opened {
            LOAD_AT_FULL_RATE_OPENED
        } else if load <= LOAD_MAX_UNOPENED {
            LOAD_AT_FULL_RATE_UNOPENED
        } else {
            return None;
        };
        Some(self.interval_min.saturating_mul(load.max(at_full_rate)) / at_full_rate)
    }
}

/// Returns the pause after a collection that took `work` to summarize.
pub(crate) fn interval(processes: usize, shards: usize, work: Duration) -> Duration {
    INTERVAL_PER_PROCESS
        .saturating_mul(load(processes, shards))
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
    fn samples_thin_out_as_the_cluster_grows_and_then_need_an_opened_console() {
        let seconds = |nodes, shards| {
            let config = wire::ClusterConfig {
                nodes: vec![wire::NodeInfo::default(); nodes],
                chains: vec![wire::ChainConfig::default(); shards],
                ..Default::default()
            };
            [false, true].map(|was_opened| {
                let sampling = Sampling {
                    interval_min: SAMPLE_INTERVAL_MIN,
                    was_opened,
                };
                sampling
                    .interval(&config)
                    .map(|interval| interval.as_secs())
            })
        };
        assert_eq!(seconds(0, 0), [Some(10), Some(10)]);
        assert_eq!(seconds(30, 1000), [Some(30), Some(10)]);
        assert_eq!(seconds(31, 1), [None, Some(10)]);
        assert_eq!(seconds(10, 4000), [None, Some(10)]);
        assert_eq!(seconds(1000, 1), [None, Some(200)]);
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
