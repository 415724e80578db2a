//! Request statistics that nodes report to the masters: failure counts and latency histograms.
//!
//! The counters are cumulative since process start, so a lost report loses no data. Subtract an
//! earlier sample to get the statistics of an interval.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The number of buckets in [`Latencies`]. Their bounds double from 64 µs to 16 s.
pub const LATENCY_BUCKETS: usize = 20;
const FIRST_BUCKET_MICROS: u64 = 64;

/// A latency histogram. Bucket `n` counts requests of up to 64 µs · 2ⁿ, and the last bucket counts
/// the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Latencies([u64; LATENCY_BUCKETS]);

impl Latencies {
    /// Creates a histogram from bucket counts.
    #[must_use]
    pub const fn new(counts: [u64; LATENCY_BUCKETS]) -> Self {
        Self(counts)
    }

    /// Returns the bucket counts, fastest first.
    #[must_use]
    pub const fn counts(&self) -> &[u64; LATENCY_BUCKETS] {
        &self.0
    }

    /// Returns the index of the bucket for a latency.
    #[must_use]
    pub fn bucket(took: Duration) -> usize {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let times = micros.div_ceil(FIRST_BUCKET_MICROS).max(1);
        let bucket = times
            .checked_next_power_of_two()
            .map_or(LATENCY_BUCKETS, |times| times.trailing_zeros() as usize);
        bucket.min(LATENCY_BUCKETS - 1)
    }

    /// Returns a bucket's upper bound. For the last, unbounded bucket it returns the lower bound.
    #[must_use]
    pub fn upper_bound(bucket: usize) -> Duration {
        Duration::from_micros(FIRST_BUCKET_MICROS << bucket.min(LATENCY_BUCKETS - 2))
    }

    /// Returns the number of requests in all buckets.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().fold(0, |sum, n| sum.saturating_add(*n))
    }

    /// Returns the increase of each counter since the sample `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self(std::array::from_fn(|at| {
            self.0[at].saturating_sub(earlier.0[at])
        }))
    }

    /// Returns the element-wise sum of `self` and `other`.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|at| {
            self.0[at].saturating_add(other.0[at])
        }))
    }

    /// Returns the latency bound of the slowest `1 / one_of` of the requests; `one_of = 100` gives
    /// p99.
    ///
    /// The tail includes at least `least` requests, so that one outlier in a small sample does not
    /// decide the result. Returns `None` if there are fewer requests than that.
    #[must_use]
    pub fn slowest(&self, one_of: u64, least: u64) -> Option<Duration> {
        let rank = (self.total() / one_of.max(1)).max(least).max(1);
        let mut slower = 0_u64;
        for bucket in (0..LATENCY_BUCKETS).rev() {
            slower = slower.saturating_add(self.0[bucket]);
            if slower >= rank {
                return Some(Self::upper_bound(bucket));
            }
        }
        None
    }
}

/// A node's cumulative request statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// Requests that failed because of the node or its chain, not because of the request.
    pub failed: u64,
    /// Latencies of linearizable reads, including the node's own probes.
    pub reads: Latencies,
    /// Latencies of writes, from request to commit.
    pub writes: Latencies,
}

impl RequestStats {
    /// Returns the number of requests, successful or failed.
    #[must_use]
    pub fn requests(&self) -> u64 {
        let succeeded = self.reads.total().saturating_add(self.writes.total());
        succeeded.saturating_add(self.failed)
    }

    /// Returns the increase of each counter since the sample `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            failed: self.failed.saturating_sub(earlier.failed),
            reads: self.reads.since(&earlier.reads),
            writes: self.writes.since(&earlier.writes),
        }
    }

    /// Returns the element-wise sum of `self` and `other`.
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
    fn latency_falls_in_the_first_bucket_that_covers_it() {
        for (micros, bucket) in [(0, 0), (64, 0), (65, 1), (128, 1), (129, 2), (u64::MAX, 19)] {
            let took = Duration::from_micros(micros);
            assert_eq!(Latencies::bucket(took), bucket, "{micros} µs");
        }
    }

    #[test]
    fn one_outlier_does_not_decide_the_tail_latency() {
        let few = of(&[(50, 60), (1, 900_000)]);
        assert_eq!(few.slowest(100, 5), Some(Duration::from_micros(64)));
        let many = of(&[(10_000, 60), (150, 900_000)]);
        assert_eq!(many.slowest(100, 5), Some(Duration::from_micros(64 << 14)));
        assert_eq!(many.slowest(4, 5), Some(Duration::from_micros(64)));
        assert_eq!(of(&[(4, 60)]).slowest(100, 5), None);
    }

    #[test]
    fn differences_saturate_at_zero() {
        let (early, late) = (of(&[(3, 60)]), of(&[(5, 60), (2, 1_000)]));
        assert_eq!(late.since(&early), of(&[(2, 60), (2, 1_000)]));
        assert_eq!(early.since(&late).total(), 0);
        assert_eq!(early.plus(&late).total(), 10);
    }
}
