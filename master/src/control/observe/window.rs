//! Request statistics over a time window, computed from the cumulative counters in node reports.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::{Incarnation, NodeId, SettingsVersion};
use catena_proto::stats::RequestStats;
use catena_proto::time::Mono;

use super::Observed;

/// An open window: the counters of every reporting node at its start.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    began: Mono,
    samples: BTreeMap<NodeId, Sample>,
}

/// A snapshot of a node's counters, with the incarnation and settings that they belong to.
#[derive(Clone, Copy, Debug)]
struct Sample {
    incarnation: Incarnation,
    settings: SettingsVersion,
    stats: RequestStats,
}

/// The statistics of a closed window, for the nodes that reported at both ends with the same
/// incarnation and settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct WindowStats(BTreeMap<NodeId, RequestStats>);

impl Window {
    pub(crate) fn open(observed: &Observed, now: Mono) -> Self {
        Self {
            began: now,
            samples: samples(observed, now).collect(),
        }
    }

    pub(crate) const fn age(&self, now: Mono) -> Duration {
        now.since(self.began)
    }

    pub(crate) fn close(&self, observed: &Observed, now: Mono) -> WindowStats {
        let seen = samples(observed, now).filter_map(|(node, last)| {
            let first = self.samples.get(&node)?;
            // A restart resets the counters, and a window with two versions of the settings says
            // nothing about either.
            let same = (first.incarnation, first.settings) == (last.incarnation, last.settings);
            same.then(|| (node, last.stats.since(&first.stats)))
        });
        WindowStats(seen.collect())
    }
}

fn samples(observed: &Observed, now: Mono) -> impl Iterator<Item = (NodeId, Sample)> {
    let reporting = observed
        .nodes()
        .filter(move |(_, seen)| seen.is_reporting(now));
    reporting.filter_map(|(node, seen)| {
        let report = &seen.last.as_ref()?.report;
        let sample = Sample {
            incarnation: seen.incarnation,
            settings: report.settings.version,
            stats: report.figures,
        };
        Some((node, sample))
    })
}

impl WindowStats {
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Returns the combined statistics of `nodes`.
    pub(crate) fn of<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> RequestStats {
        let stats = nodes.into_iter().filter_map(|node| self.0.get(node));
        stats.fold(RequestStats::default(), |sum, stats| sum.plus(stats))
    }

    /// Returns the combined statistics of all nodes.
    pub(crate) fn all(&self) -> RequestStats {
        self.of(self.0.keys())
    }
}
