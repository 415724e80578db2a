//! The wire forms of reports and summaries. Parsing drops what no node would send.

use bytes::Bytes;
use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::quota::{PREFIX_QUOTAS_MAX, USER_LIMITS_MAX};
use catena_proto::range::KeyRange;
use catena_proto::wire::{UsageReport, UsageSummary, usage_report, usage_summary};

use crate::space::quota::messages::{
    Grant, LargeWrite, Part, PrefixReport, PrefixSummary, RateReport, RateShare, Report, Resource,
    Summary, Total,
};

pub(super) fn report_out(cluster: ClusterId, node: NodeId, report: Report) -> UsageReport {
    let part_out = |part: Part| usage_report::Part {
        start_key: part.range.start,
        end_key: part.range.end.unwrap_or_default(),
        bytes: part.bytes,
        added_bytes: part.added_bytes,
        room_bytes: part.room_bytes,
        is_head: part.is_head,
        has_lease: part.has_lease,
        is_rough: part.is_rough,
        coldness: part.coldness,
        row_bytes: part.row_bytes,
        large_write: part.large_write.map(|write| usage_report::LargeWrite {
            bytes: write.bytes,
            used_bytes_max: write.used_bytes_max,
            age: write.age,
        }),
    };
    let prefix_out = |report: PrefixReport| usage_report::Prefix {
        prefix: report.prefix,
        limit_bytes: report.limit_bytes,
        evicts: report.evicts,
        known_bytes: report.known_bytes,
        full_bytes: report.full_bytes,
        evicted_keys: report.evicted_keys,
        parts: report.parts.into_iter().map(part_out).collect(),
    };
    let rate_out = |rate: RateReport| usage_report::Rate {
        user: rate.user.into(),
        counts_bytes: rate.resource == Resource::Bytes,
        limit_per_s: rate.limit_per_s,
        spent: rate.spent,
    };
    UsageReport {
        cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
        node_id: node.get(),
        prefixes: report.prefixes.into_iter().map(prefix_out).collect(),
        rates: report.rates.into_iter().map(rate_out).collect(),
    }
}

pub(super) fn report_in(report: UsageReport) -> Report {
    let part_in = |part: usage_report::Part| Part {
        range: KeyRange {
            start: part.start_key,
            end: Some(part.end_key).filter(|end| !end.is_empty()),
        },
        bytes: part.bytes,
        added_bytes: part.added_bytes,
        room_bytes: part.room_bytes,
        is_head: part.is_head,
        has_lease: part.has_lease,
        is_rough: part.is_rough,
        coldness: part.coldness.max(0.0),
        row_bytes: part.row_bytes,
        large_write: part.large_write.map(|write| LargeWrite {
            bytes: write.bytes,
            used_bytes_max: write.used_bytes_max,
            age: write.age,
        }),
    };
    let prefix_in = |report: usage_report::Prefix| PrefixReport {
        prefix: report.prefix,
        limit_bytes: report.limit_bytes,
        evicts: report.evicts,
        known_bytes: report.known_bytes,
        full_bytes: report.full_bytes,
        evicted_keys: report.evicted_keys,
        parts: report.parts.into_iter().map(part_in).collect(),
    };
    let rate_in = |rate: usage_report::Rate| {
        Some(RateReport {
            user: rate.user.parse().ok()?,
            resource: if rate.counts_bytes {
                Resource::Bytes
            } else {
                Resource::Requests
            },
            limit_per_s: rate.limit_per_s,
            spent: rate.spent,
        })
    };
    let prefixes = report.prefixes.into_iter().take(PREFIX_QUOTAS_MAX);
    let rates = report.rates.into_iter().take(2 * USER_LIMITS_MAX);
    Report {
        prefixes: prefixes.map(prefix_in).collect(),
        rates: rates.map_while(rate_in).collect(),
    }
}

pub(super) fn summary_out(summary: Summary) -> UsageSummary {
    let grant_out = |grant: Grant| usage_summary::Grant {
        ceiling_bytes: grant.ceiling_bytes,
        keep_bytes: grant.keep_bytes,
        extra_bytes: grant.extra_bytes,
    };
    let prefix_out = |summary: PrefixSummary| usage_summary::Prefix {
        prefix: summary.prefix,
        used_bytes: summary.total.used_bytes,
        full_bytes: summary.total.full_bytes,
        can_evict: summary.total.can_evict,
        heads: summary.total.heads,
        has_large_writes: summary.total.has_large_writes,
        evicted_keys: summary.total.evicted_keys,
        grants: summary.grants.into_iter().map(grant_out).collect(),
    };
    let share_out = |share: RateShare| usage_summary::Rate {
        balance: share.balance,
        refill_per_s: share.refill_per_s,
    };
    UsageSummary {
        prefixes: summary.prefixes.into_iter().map(prefix_out).collect(),
        rates: summary.rates.into_iter().map(share_out).collect(),
    }
}

pub(super) fn summary_in(summary: UsageSummary) -> Summary {
    let grant_in = |grant: usage_summary::Grant| Grant {
        ceiling_bytes: grant.ceiling_bytes,
        keep_bytes: grant.keep_bytes,
        extra_bytes: grant.extra_bytes,
    };
    let prefix_in = |summary: usage_summary::Prefix| PrefixSummary {
        prefix: summary.prefix,
        total: Total {
            used_bytes: summary.used_bytes,
            full_bytes: summary.full_bytes,
            can_evict: summary.can_evict,
            heads: summary.heads,
            has_large_writes: summary.has_large_writes,
            evicted_keys: summary.evicted_keys,
        },
        grants: summary.grants.into_iter().map(grant_in).collect(),
    };
    let share_in = |share: usage_summary::Rate| RateShare {
        balance: share.balance,
        refill_per_s: share.refill_per_s,
    };
    Summary {
        prefixes: summary.prefixes.into_iter().map(prefix_in).collect(),
        rates: summary.rates.into_iter().map(share_in).collect(),
    }
}
