//! A node's metrics about quotas. A series exists only while its quota does.

use std::fmt;
use std::sync::atomic::Ordering;

use catena_proto::quota::PrefixUse;
use catena_proto::range::printable;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::QuotaState;

type Labels = Vec<(&'static str, String)>;

impl Collector for QuotaState {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (encoder, prefixes) = (&mut encoder, self.prefixes());
        let of_prefixes = |value: fn(u64, &PrefixUse) -> u64| {
            prefixes.iter().map(move |(limit, used)| {
                (
                    vec![("prefix", printable(&used.prefix))],
                    value(*limit, used),
                )
            })
        };
        let gauge = |(labels, value): (Labels, u64)| (labels, ConstGauge::new(value));
        let counter = |(labels, value): (Labels, u64)| (labels, ConstCounter::new(value));
        let help = "The quota of a prefix that this node enforces.";
        encode(
            encoder,
            "quota_limit_bytes",
            help,
            of_prefixes(|limit, _| limit).map(gauge),
        )?;
        let help = "The size of a prefix in the cluster, as this node knows it.";
        encode(
            encoder,
            "quota_used_bytes",
            help,
            of_prefixes(|_, used| used.bytes).map(gauge),
        )?;
        let help = "Keys that this node has evicted from a prefix.";
        let evicted = of_prefixes(|_, used| used.evicted_keys);
        encode(encoder, "quota_evicted_keys", help, evicted.map(counter))?;
        let mut throttled = Vec::new();
        for rate in self.users.all() {
            for meter in rate
                .meters
                .iter()
                .filter(|meter| meter.limit_per_s.is_some())
            {
                let (user, limit) = (rate.user.to_string(), meter.resource.name().to_owned());
                let count = meter.throttled.load(Ordering::Relaxed);
                throttled.push((vec![("user", user), ("limit", limit)], count));
            }
        }
        let help = "Times that a user's rate limit has refused or delayed a request on this node.";
        encode(
            encoder,
            "quota_throttled",
            help,
            throttled.into_iter().map(counter),
        )
    }
}

fn encode<M: EncodeMetric>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    series: impl Iterator<Item = (Labels, M)>,
) -> fmt::Result {
    let mut series = series.peekable();
    let Some((_, first)) = series.peek() else {
        return Ok(());
    };
    let mut family = encoder.encode_descriptor(name, help, None, first.metric_type())?;
    series.try_for_each(|(labels, metric)| metric.encode(family.encode_family(&labels)?))
}
