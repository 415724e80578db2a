//! The collector: the node that adds up all reports. It keeps nothing that the next reports would
//! not restore, so any node can take over without an election.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::Name;
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::messages::{Report, Resource, Summary};
use super::rates::SharedBucket;
use super::tally::Tally;
use super::{REPORT_EVERY, report_every};

/// Time in which a running node finds the collector and reports, besides two intervals. A new
/// collector waits that long for missing shards, and an older report is dropped.
const SILENCE_MAX: Duration = Duration::from_millis(2500);

#[derive(Debug, Default)]
pub(crate) struct Collector {
    prefixes: BTreeMap<Bytes, Tally>,
    /// The buckets by user, resource and limit. A new limit starts without the old debt.
    rates: BTreeMap<(Name, Resource, u64), SharedBucket>,
    swept: Option<Mono>,
}

impl Collector {
    /// Responds to a report from one of a cluster's `nodes`.
    pub(crate) fn on_report(
        &mut self,
        now: Mono,
        nodes: usize,
        from: NodeId,
        report: Report,
    ) -> Summary {
        let silence_max = SILENCE_MAX + 2 * report_every(nodes);
        if self.swept.is_none_or(|at| now.since(at) >= REPORT_EVERY) {
            self.swept = Some(now);
            let is_recent = |at| now.since(at) <= silence_max;
            self.prefixes.retain(|_, tally| tally.retain(is_recent));
            self.rates.retain(|_, bucket| bucket.retain(is_recent));
        }
        let mut summary = Summary::default();
        for report in report.prefixes {
            let tally = self.prefixes.entry(report.prefix.clone());
            let tally = tally.or_insert_with(|| Tally::new(now.plus(silence_max)));
            summary.prefixes.extend(tally.on_report(now, from, report));
        }
        for rate in report.rates {
            let bucket = self
                .rates
                .entry((rate.user, rate.resource, rate.limit_per_s));
            let bucket = bucket.or_insert_with(|| SharedBucket::new(now, rate.limit_per_s, nodes));
            summary.rates.push(bucket.on_report(now, from, rate.spent));
        }
        summary
    }
}
