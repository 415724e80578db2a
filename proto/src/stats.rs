//! How a node serves its clients, in numbers that can be added, subtracted and compared.
//!
//! They count from the start of a process and only grow, so that a report that is lost
//! costs nothing: whoever wants to know how it was lately subtracts an earlier one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Steps of [`Latencies`]: from 64 µs, doubling, to 16 s and beyond.
pub const LATENCY_BUCKETS: usize = 20;
const FIRST_STEP_MICROS: u64 = 64;

/// How many requests took how long: step `n` counts those of up to 64 µs · 2ⁿ, the last one the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Latencies([u64; LATENCY_BUCKETS]);

impl Latencies {
    /// Takes counts as they are.
    #[must_use]
    pub const fn new(counts: [u64; LATENCY_BUCKETS]) -> Self {
        Self(counts)
    }

    /// The counts, fastest first.
    #[must_use]
    pub const fn counts(&self) -> &[u64; LATENCY_BUCKETS] {
        &self.0
    }

    /// The step in which a request of this length counts.
    #[must_use]
    pub fn bucket(took: Duration) -> usize {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let times = micros.div_ceil(FIRST_STEP_MICROS).max(1);
        let step = times
            .checked_next_power_of_two()
            .map_or(LATENCY_BUCKETS, |times| times.trailing_zeros() as usize);
        step.min(LATENCY_BUCKETS - 1)
    }

    /// Longest time of a step; what is beyond the last one is told as its beginning.
    fn longest(step: usize) -> Duration {
        Duration::from_micros(FIRST_STEP_MICROS << step.min(LATENCY_BUCKETS - 2))
    }

    /// Requests of any length.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().fold(0, |sum, n| sum.saturating_add(*n))
    }

    /// What came since `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self(std::array::from_fn(|at| {
            self.0[at].saturating_sub(earlier.0[at])
        }))
    }

    /// Both together.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|at| {
            self.0[at].saturating_add(other.0[at])
        }))
    }

    /// The time that one request of `one_of` takes, and never fewer than `least` of them: among few requests a single
    /// one says nothing. `None` if there are not even so many.
    #[must_use]
    pub fn slowest(&self, one_of: u64, least: u64) -> Option<Duration> {
        let rank = (self.total() / one_of.max(1)).max(least).max(1);
        let mut slower = 0_u64;
        for step in (0..LATENCY_BUCKETS).rev() {
            slower = slower.saturating_add(self.0[step]);
            if slower >= rank {
                return Some(Self::longest(step));
            }
        }
        None
    }
}

/// What a node answered, and what it should have answered and did not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// Requests refused for a reason that lies with the node or its chain, not with the request.
    pub failed: u64,
    /// Linearizable reads, those that the node asks of itself among them.
    pub reads: Latencies,
    /// Writes, from the request to the commit.
    pub writes: Latencies,
}

impl RequestStats {
    /// Requests, answered or not.
    #[must_use]
    pub fn requests(&self) -> u64 {
        let answered = self.reads.total().saturating_add(self.writes.total());
        answered.saturating_add(self.failed)
    }

    /// What came since `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            failed: self.failed.saturating_sub(earlier.failed),
            reads: self.reads.since(&earlier.reads),
            writes: self.writes.since(&earlier.writes),
        }
    }

    /// Both together.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            failed: self.failed.saturating_add(other.failed),
            reads: self.reads.plus(&other.reads),
            writes: self.writes.plus(&other.writes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(times: &[(u64, u64)]) -> Latencies {
        let mut counts = [0; LATENCY_BUCKETS];
        for (count, micros) in times {
            counts[Latencies::bucket(Duration::from_micros(*micros))] += count;
        }
        Latencies::new(counts)
    }

    #[test]
    fn a_request_counts_in_the_first_step_that_is_long_enough() {
        for (micros, step) in [(0, 0), (64, 0), (65, 1), (128, 1), (129, 2), (u64::MAX, 19)] {
            let took = Duration::from_micros(micros);
            assert_eq!(Latencies::bucket(took), step, "{micros} µs");
        }
    }

    #[test]
    fn the_slowest_of_few_requests_says_nothing() {
        let few = of(&[(50, 60), (1, 900_000)]);
        assert_eq!(few.slowest(100, 5), Some(Duration::from_micros(64)));
        let many = of(&[(10_000, 60), (150, 900_000)]);
        assert_eq!(many.slowest(100, 5), Some(Duration::from_micros(64 << 14)));
        assert_eq!(many.slowest(4, 5), Some(Duration::from_micros(64)));
        assert_eq!(of(&[(4, 60)]).slowest(100, 5), None);
    }

    #[test]
    fn what_came_since_is_a_difference_and_never_below_zero() {
        let (early, late) = (of(&[(3, 60)]), of(&[(5, 60), (2, 1_000)]));
        assert_eq!(late.since(&early), of(&[(2, 60), (2, 1_000)]));
        assert_eq!(early.since(&late).total(), 0);
        assert_eq!(early.plus(&late).total(), 10);
    }
}
