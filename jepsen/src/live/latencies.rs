//! A latency histogram that allocates on first use, because most time slots of a run may be empty.

use hdrhistogram::Histogram;

/// Precision of recorded values: two significant digits, or 1 %.
const SIGNIFICANT_DIGITS: u8 = 2;
/// Largest recorded latency in microseconds: one hour. Longer ones are clamped to it.
const LATENCY_US_MAX: u64 = 3_600_000_000;

/// A mergeable histogram of latencies in microseconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Latencies(Option<Histogram<u32>>);

// The counts are integers, so equality is reflexive.
impl Eq for Latencies {}

impl Latencies {
    /// Creates an empty histogram.
    #[must_use]
    pub const fn new() -> Self {
        Self(None)
    }

    /// Records one latency.
    pub fn add(&mut self, micros: u64) {
        let histogram = self.0.get_or_insert_with(|| {
            Histogram::new_with_max(LATENCY_US_MAX, SIGNIFICANT_DIGITS).expect("valid bounds")
        });
        histogram.saturating_record(micros);
    }

    /// Adds all samples of `other`.
    pub fn merge(&mut self, other: &Self) {
        match (&mut self.0, &other.0) {
            (Some(sum), Some(other)) => sum.add(other).expect("equal bounds"),
            (None, _) => self.clone_from(other),
            (_, None) => {}
        }
    }

    /// Returns the latency at `quantile` (0 to 1) in microseconds, or `None` without samples.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        Some(self.0.as_ref()?.value_at_quantile(quantile) as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_accurate_after_a_merge() {
        let (mut low, mut high) = (Latencies::new(), Latencies::new());
        assert_eq!(low.quantile(0.5), None);
        (1..=500).for_each(|ms| low.add(ms * 1_000));
        (501..=1_000).for_each(|ms| high.add(ms * 1_000));
        let mut all = Latencies::new();
        all.merge(&low);
        all.merge(&high);
        for quantile in [0.01, 0.5, 0.99, 1.0] {
            let seconds = all.quantile(quantile).expect("has samples") / 1e6;
            assert!(
                (seconds / quantile - 1.0).abs() < 0.02,
                "{quantile}: {seconds}"
            );
        }
        all.add(u64::MAX);
        assert!(all.quantile(1.0).expect("has samples") > 6e7);
        low.merge(&all);
        assert_eq!(low.quantile(1.0), all.quantile(1.0));
    }
}
