//! The thresholds of a rollout's health checks, each with its reason.

use std::time::Duration;

/// The window over which request statistics are compared. Reports arrive every second, so their
/// timing blurs at most a third of it.
pub const WINDOW: Duration = Duration::from_secs(3);
/// The number of consecutive bad windows that cause a rollback. A build, a backup or a noisy
/// neighbor can spoil one or two.
pub const BAD_WINDOWS: u32 = 4;
/// The minimum number of requests for a window to count. Each node probes itself twenty times a
/// second, so an idle cluster has enough.
pub const REQUESTS_MIN: u64 = 20;
/// The minimum number of requests at or above a latency percentile. In a small sample, a single
/// outlier would be the p99.
pub const SLOW_MIN: u64 = 5;
/// The minimum number of failed requests for a regression, regardless of the error rate.
pub const FAILED_MIN: u64 = 5;
/// The number of crashes since a node applied the settings that causes a rollback. A single one may
/// be unrelated.
pub const CRASHES_MIN: u32 = 2;
/// The time after which an unreachable node with the new settings counts as lost rather than
/// restarting.
pub const LOST_AFTER: Duration = Duration::from_secs(60);
/// Crashed or lost nodes count only if they are at least one in this many of the nodes with the new
/// settings. Among a thousand machines, one is always failing.
pub const AFFECTED_ONE_IN: usize = 10;
/// The time for which a rollout must be stuck before a hold is logged.
pub const HOLD_AFTER: Duration = Duration::from_secs(10);

/// The relative and absolute thresholds that a regression must both exceed. A ratio alone would
/// flag 200 µs against 50 µs, and a difference alone would flag nodes that were already slow.
#[derive(Clone, Copy, Debug)]
pub struct RegressionThreshold {
    /// The minimum ratio of error rates, or of latencies.
    pub times: u32,
    /// The latency percentile, as "the slowest one in this many": 100 is the p99.
    pub one_of: u64,
    /// The minimum increase of the error rate, in percentage points.
    pub failed_percent: u64,
    /// The minimum increase of the latency.
    pub slower_by: Duration,
}

/// The regression thresholds for the comparison with the nodes that have the old settings, in the
/// same window. Load and noise affect both groups.
pub const VERSUS_CONTROL: RegressionThreshold = RegressionThreshold {
    times: 4,
    one_of: 100,
    failed_percent: 5,
    slower_by: Duration::from_millis(50),
};
/// The regression thresholds for the comparison with the baseline from before the rollout. They are
/// high, since the load may have changed. They catch regressions that affect whole chains, and are
/// the only comparison once all nodes have the new settings.
pub const VERSUS_BASELINE: RegressionThreshold = RegressionThreshold {
    times: 8,
    one_of: 4,
    failed_percent: 25,
    slower_by: Duration::from_secs(1),
};
