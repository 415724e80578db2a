//! The collected samples, and their medians and ratios.

use std::collections::BTreeMap;

use catena_bench::Workload;
use serde::Serialize;

use crate::load::Sample;
use crate::systems::System;

/// The name of a load and the system that ran it.
pub(crate) type Series = (&'static str, System);

/// One point of a plot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    pub(crate) workload: Workload,
    pub(crate) system: System,
    pub(crate) sample: Sample,
}

/// A property of a sample that systems are compared by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Metric {
    Rate,
    P50,
    P99,
}

impl Metric {
    /// Returns the sample's value. A sample without a successful operation has no latency.
    pub(crate) fn of(self, sample: &Sample) -> Option<f64> {
        match self {
            Self::Rate => Some(sample.per_second),
            _ if sample.per_second == 0.0 => None,
            Self::P50 => Some(sample.p50_us),
            Self::P99 => Some(sample.p99_us),
        }
    }
}

/// The median and the range of a value over the rounds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

impl Spread {
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut all: Vec<f64> = values.collect();
        all.sort_by(f64::total_cmp);
        Some(Self {
            min: *all.first()?,
            median: all[(all.len() - 1) / 2].midpoint(all[all.len() / 2]),
            max: *all.last()?,
        })
    }
}

/// The samples of all rounds of all loads.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// The series in the order in which they were first measured.
    order: Vec<Series>,
    samples: BTreeMap<Series, Vec<Sample>>,
    pub(crate) points: Vec<Point>,
}

impl Results {
    /// Adds the sample of the next round.
    pub(crate) fn add(&mut self, name: &'static str, system: System, sample: Sample) {
        if !self.order.contains(&(name, system)) {
            self.order.push((name, system));
        }
        self.samples.entry((name, system)).or_default().push(sample);
    }

    pub(crate) fn series(&self) -> impl Iterator<Item = Series> {
        self.order.iter().copied()
    }

    /// Returns one sample per round; none if the series was skipped.
    pub(crate) fn samples(&self, series: Series) -> &[Sample] {
        self.samples.get(&series).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn errors(&self, series: Series) -> u64 {
        self.samples(series).iter().map(|it| it.errors).sum()
    }

    pub(crate) fn spread(
        &self,
        series: Series,
        of: impl Fn(&Sample) -> Option<f64>,
    ) -> Option<Spread> {
        Spread::of(self.samples(series).iter().filter_map(of))
    }

    /// Divides `ours` by `theirs` within each round, which cancels slow changes of the machine.
    pub(crate) fn ratio(&self, ours: Series, theirs: Series, metric: Metric) -> Option<Spread> {
        let rounds = self.samples(ours).iter().zip(self.samples(theirs));
        let ratios = rounds.filter_map(|(a, b)| Some(metric.of(a)? / metric.of(b)?));
        Spread::of(ratios.filter(|ratio| ratio.is_finite()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_taken_within_rounds() {
        let mut results = Results::default();
        for (ours, theirs) in [(10.0, 10.0), (20.0, 5.0), (90.0, 30.0)] {
            for (system, per_second) in [(System::Catena, ours), (System::Redis, theirs)] {
                results.add(
                    "load",
                    system,
                    Sample {
                        per_second,
                        ..Sample::default()
                    },
                );
            }
        }
        let against = |peer| results.ratio(("load", System::Catena), ("load", peer), Metric::Rate);
        assert_eq!(
            against(System::Redis),
            Some(Spread {
                min: 1.0,
                median: 3.0,
                max: 4.0
            })
        );
        assert_eq!(against(System::Etcd), None);
    }
}
