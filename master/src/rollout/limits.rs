//! What a roll-out judges by, each with its reason.

use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::rollout_limits::*;

/// Figures are compared over so long. Reports come each second, so that their edges blur a third of it at most.
pub const WINDOW: Duration = Duration::from_secs(3);
/// So many windows in a row have to look harmful: a compiler, a backup or a neighbour's load spoils one or two.
pub const BAD_WINDOWS: u32 = 4;
/// Fewer requests in a window say nothing. Nodes ask themselves twenty times a second each, so that an idle cluster has
/// figures too.
pub const REQUESTS_MIN: u64 = 20;
/// A time counts as that of the slowest part only if so many requests took as long: among few, a single hiccup is the
/// slowest hundredth.
pub const SLOW_MIN: u64 = 5;
/// Failures that are fewer say nothing, whatever their share.
pub const FAILED_MIN: u64 = 5;
/// A node that crashed so often since it took the settings did not do so by chance; one kill may be anything.
pub const CRASHES_MIN: u32 = 2;
/// A node that has the settings and is gone for this long is not merely restarting.
pub const LOST_AFTER: Duration = Duration::from_secs(60);
/// Crashed or lost nodes count when they are one of so many that have the settings: among a thousand, some machine
/// always breaks.
pub const AFFECTED_ONE_IN: usize = 10;
/// What a roll-out waits for is written down once it has waited so long.
pub const HOLD_AFTER: Duration = Duration::from_secs(10);

/// How much worse figures have to be, in times *and* beyond a floor: times alone condemn 200 µs beside 50, a floor
/// alone condemns whoever was slow before.
#[derive(Clone, Copy, Debug)]
pub struct RegressionThreshold {
    /// So many times the share of failures, or the time.
    pub times: u32,
    /// The time that one of so many requests takes: 100 for the p99.
    pub one_of: u64,
    /// And so many more failures of a hundred requests.
    pub failed_percent: u64,
    /// And so much longer.
    pub slower_by: Duration,
}

/// Against the nodes that have not got the settings, at the same time: load and noise meet both.
pub const VERSUS_CONTROL: RegressionThreshold = RegressionThreshold {
    times: 4,
    one_of: 100,
    failed_percent: 5,
    slower_by: Duration::from_millis(50),
};
/// Against the time before the roll-out. Much may have changed since, so that only what nobody would call noise counts;
/// it finds what harms whole chains, others' members too, and what is left to compare with when all have the settings.
pub const VERSUS_BASELINE: RegressionThreshold = RegressionThreshold {
    times: 8,
    one_of: 4,
    failed_percent: 25,
    slower_by: Duration::from_secs(1),
};
