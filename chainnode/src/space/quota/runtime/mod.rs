//! Measures the use of quotas and exchanges it with the other nodes. `crate::space::quota` makes the
//! decisions. No request may wait for anything here, and nothing runs while there is no quota.
//!
//! A series of the metrics exists only while its quota does.

#![allow(clippy::disallowed_methods, reason = "runtime: I/O and timers")]

pub(crate) mod dead_rows;
pub(crate) mod exchange;
pub(crate) mod task;
pub(crate) mod users;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::Name;
use catena_proto::ids::ShardId;
use catena_proto::node_quotas::{NodeQuotas, PrefixStatus};
use catena_proto::quota::{PrefixUse, QuotaUse};
use catena_proto::range::printable;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::sync::{Notify, broadcast};

use self::dead_rows::DeadRows;
use self::users::UserRates;
use super::{Finding, Ledger, Limit};
use crate::runtime::state::topology::Topology;

/// The number of evicted keys by which a receiver may fall behind before it misses some.
const UNREPORTED_EVICTIONS_MAX: usize = 8192;
/// The exchanges after which the grants reflect a finding: one may be under way, the next informs
/// the head, and the last carries the head's reaction.
const EXCHANGES_PER_FINDING: usize = 3;
/// The longest wait for one of those. Writers wait meanwhile, for up to 2 s in all.
const EXCHANGE_WAIT_MAX: Duration = Duration::from_millis(500);

/// The use of quotas, as this node knows it.
#[derive(Debug)]
pub(crate) struct QuotaState {
    topology: Arc<Topology>,
    ledger: Mutex<Ledger>,
    pub(crate) users: UserRates,
    /// Signaled when the replicas have received a config.
    pub(crate) configured: Notify,
    /// Signaled at the end of each exchange with the collector.
    exchanged: Notify,
    /// The keys that this node evicts.
    pub(crate) evictions: broadcast::Sender<Bytes>,
    pub(crate) dead_rows: DeadRows,
}

impl QuotaState {
    pub(crate) fn new(topology: Arc<Topology>) -> Self {
        let users = UserRates::default();
        users.configure(&topology.config());
        Self {
            topology,
            ledger: Mutex::default(),
            users,
            configured: Notify::new(),
            exchanged: Notify::new(),
            evictions: broadcast::Sender::new(UNREPORTED_EVICTIONS_MAX),
            dead_rows: DeadRows::default(),
        }
    }

    /// Records what a head can evict, for the next report.
    pub(crate) fn set_finding(&self, shard: ShardId, prefix: &Bytes, finding: Finding) {
        self.ledger.lock().set_finding(shard, prefix, finding);
    }

    /// Waits until the grants reflect the findings so far, unless the collector is slow.
    pub(crate) async fn await_grants(&self) {
        for _ in 0..EXCHANGES_PER_FINDING {
            let _ = tokio::time::timeout(EXCHANGE_WAIT_MAX, self.exchanged.notified()).await;
        }
    }

    pub(crate) fn count_evicted(&self, prefix: &Bytes, keys: u64) {
        self.ledger.lock().count_evicted(prefix, keys);
    }

    fn publish_low_quotas(&self) {
        let limits = Limit::all_of(&self.topology.config());
        let ledger = self.ledger.lock();
        let is_low = |limit: &Limit| {
            let total = ledger.total(&limit.prefix);
            total.is_some_and(|total| total.is_low(limit.bytes))
        };
        let flag = &self.topology.has_low_quota;
        flag.store(limits.iter().any(is_low), Ordering::Relaxed);
    }

    /// Returns the use for the masters, which only display it.
    pub(crate) fn quota_use(&self) -> QuotaUse {
        QuotaUse {
            prefixes: self.prefixes().into_iter().map(|(_, used)| used).collect(),
            users: self.users.recent_use(),
        }
    }

    /// Returns the limit in bytes and the use of each prefix that has been measured.
    fn prefixes(&self) -> Vec<(u64, PrefixUse)> {
        let limits = Limit::all_of(&self.topology.config());
        let ledger = self.ledger.lock();
        let use_of = |Limit { prefix, bytes, .. }| {
            let total = ledger.total(&prefix)?;
            let used = PrefixUse {
                bytes: total.used_bytes,
                is_refusing: total.is_refusing(bytes),
                evicted_keys: ledger.evicted_keys(&prefix),
                prefix,
            };
            Some((bytes, used))
        };
        limits.into_iter().filter_map(use_of).collect()
    }
}

impl NodeQuotas for QuotaState {
    fn prefix(&self, prefix: &[u8]) -> Option<PrefixStatus> {
        let quota = self.topology.config().quotas.of_prefix(prefix)?.clone();
        let total = self.ledger.lock().total(prefix).unwrap_or_default();
        Some(PrefixStatus {
            used_bytes: total.used_bytes,
            evicted_keys: total.evicted_keys,
            is_refusing: quota.bytes.is_some_and(|bytes| total.is_refusing(bytes)),
            quota,
        })
    }

    fn charge(&self, user: &Name, requests: u64, bytes: u64) {
        if let Some(rate) = self.users.of(user) {
            rate.charge(requests, bytes);
        }
    }

    fn delay(&self, user: &Name) -> Option<Duration> {
        self.users.of(user)?.delay()
    }
}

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
