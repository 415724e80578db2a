//! The decisions with which nodes enforce quotas, without a master and without a read per write.
//! See `docs/internals/quotas.md`.
//!
//! ```text
//! engine's sample ─▶ Ledger ── Report ──▶ Collector, on one node
//!                    │  ▲  ◀── Summary ──
//!            Measure ▼  │ Part
//!                 Allowances, in each head
//! ```
//!
//! This module must not do I/O or read a clock.

mod account;
mod allowance;
mod collector;
mod division;
mod ledger;
pub(crate) mod messages;
mod rates;
pub(crate) mod runtime;
pub(crate) mod sampling;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::ClusterConfig;
use catena_proto::quota::{Policy, PrefixQuota};
use catena_proto::standby::ClusterMode;

pub(crate) use self::account::{Growth, Restriction};
pub(crate) use self::allowance::{Allowances, Excess, QuotaInput};
pub(crate) use self::collector::Collector;
pub(crate) use self::ledger::Selector;
pub(crate) use self::ledger::{Finding, FullSize, Ledger, Survey};
pub(crate) use self::rates::Bucket;

/// Interval between the reports of a node in a small cluster.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// The reports per second that the collector receives from all nodes together.
const REPORTS_PER_S_MAX: u32 = 500;
/// The factor by which heads report more often while a large write waits. Such writes go one at a
/// time, and each takes two or three reports.
pub(crate) const HURRY_FACTOR: u32 = 10;
/// The size that an evicting prefix may reach while its writers run ahead of the evictions, in
/// percent of its limit.
const EVICTING_PERCENT_MAX: u64 = 112;
/// The coldness of a shard that is blocked from evicting. The other shards then take its share.
pub(crate) const COLDNESS_MIN: f64 = 1e-20;
/// An excess that only makes a head find out whether it can evict.
pub(crate) const PROBE_BYTES: u64 = 1;

/// A prefix quota that has a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    pub(crate) prefix: Bytes,
    pub(crate) bytes: u64,
    pub(crate) policy: Policy,
}

impl Limit {
    /// Returns the limits in force. A standby has none, since it must take whatever its primary has.
    pub(crate) fn all_of(config: &ClusterConfig) -> Vec<Self> {
        if config.standby.mode == ClusterMode::Standby {
            return Vec::new();
        }
        let limit_of = |quota: &PrefixQuota| {
            Some(Self {
                prefix: quota.prefix.clone(),
                bytes: quota.bytes?,
                policy: quota.policy,
            })
        };
        config.quotas.prefixes.iter().filter_map(limit_of).collect()
    }
}

/// Returns the interval between the reports of each of this many nodes.
pub(crate) fn report_every(nodes: usize) -> Duration {
    REPORT_EVERY.max(Duration::from_secs(nodes as u64) / REPORTS_PER_S_MAX)
}

/// Returns the fraction of a resource that one of `parties` gets. Half is divided equally, so that
/// an idle party can start at once, and half by recent use.
fn fraction(used: u64, used_by_all: u64, parties: usize) -> f64 {
    let equal = 1.0 / parties.max(1) as f64;
    match used_by_all.max(used) {
        0 => equal,
        all => equal.midpoint(used as f64 / all as f64),
    }
}

const fn percent_of(bytes: u64, percent: u64) -> u64 {
    (bytes / 100).saturating_mul(percent)
}

/// Adds numbers that peers have sent, and that may therefore overflow.
fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}
