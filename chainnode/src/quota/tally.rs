//! The collector's account of one prefix: it counts each key range once, and divides the remaining
//! room and the evictions among the heads.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::ids::NodeId;
use catena_proto::range::KeyRange;
use catena_proto::time::Mono;

use super::messages::{Grant, Part, PrefixReport, PrefixSummary, Total};
use super::sampling::DURABLE_UNIT_BYTES;
use super::{fraction, sum};

/// The room that is granted beyond the limit, in percent. Without it, the grants would shrink as the
/// prefix approaches its limit, and writers would be delayed forever instead of refused.
const SLACK_PERCENT: u64 = 3;
/// The same for a prefix that evicts, whose writers run ahead of the evictions.
const EVICTING_SLACK_PERCENT: u64 = 12;
/// The growth that heads leave to the next division of evictions, in percent of the limit. If each
/// evicted all that it adds, a busy shard could never take space from an idle one.
const SHARED_GROWTH_PERCENT: u64 = 3;
/// The records by which the engine of a busy node may lag behind its log.
const UNAPPLIED_BYTES: u64 = 64 << 20;
/// A count visits all reports, so it is repeated only after one in this many has been replaced.
const COUNTS_PER_ROUND: usize = 16;

#[derive(Debug)]
pub(super) struct Tally {
    /// The latest report of each node, in which a part's room is that of its latest grant.
    reports: BTreeMap<NodeId, (Mono, PrefixReport)>,
    uncounted_reports: usize,
    /// The time until which a new tally waits for all heads; `None` once it has stopped waiting.
    waits_until: Option<Mono>,
    count: Count,
}

/// The sums over all reports.
#[derive(Debug, Default)]
struct Count {
    total: Total,
    /// The ranges that no node reports, and their last known size.
    gaps: Vec<KeyRange>,
    gap_bytes: u64,
    is_rough: bool,
    heads: usize,
    added_bytes: u64,
    room_bytes: u64,
    eviction_weight: f64,
}

impl Tally {
    pub(super) fn new(waits_until: Mono) -> Self {
        Self {
            reports: BTreeMap::new(),
            uncounted_reports: 0,
            waits_until: Some(waits_until),
            count: Count::default(),
        }
    }

    /// Drops old reports. Returns false if none is left.
    pub(super) fn retain(&mut self, is_recent: impl Fn(Mono) -> bool) -> bool {
        self.reports.retain(|_, (at, _)| is_recent(*at));
        !self.reports.is_empty()
    }

    /// Returns the response to a report, or `None` if the use is too uncertain for a decision.
    pub(super) fn on_report(
        &mut self,
        now: Mono,
        from: NodeId,
        report: PrefixReport,
    ) -> Option<PrefixSummary> {
        let (prefix, limit_bytes) = (report.prefix.clone(), report.limit_bytes);
        self.reports.insert(from, (now, report));
        self.uncounted_reports += 1;
        if self.uncounted_reports * COUNTS_PER_ROUND >= self.reports.len() {
            self.uncounted_reports = 0;
            self.recount(now, &KeyRange::prefix(prefix.clone()));
        }
        let mut total = self.count.total;
        let is_uncertain = self.count.is_rough && rough_bytes_max(total.used_bytes) >= limit_bytes;
        if self.waits_until.is_some() || is_uncertain {
            return None;
        }
        let (_, report) = self.reports.get_mut(&from)?;
        total.can_evict = report.evicts && (total.can_evict || total.used_bytes < limit_bytes);
        let grants = self.count.grant(report);
        Some(PrefixSummary {
            prefix,
            total,
            grants,
        })
    }

    fn recount(&mut self, now: Mono, keys: &KeyRange) {
        let reports = || self.reports.values().map(|(_, report)| report);
        let counted = choose_parts(&self.reports);
        let gaps = gaps_between(&counted, keys);
        if let Some(until) = self.waits_until {
            // A head that has not reported may hold a grant from the previous collector.
            if now < until && !(gaps.is_empty() && counted.iter().all(|part| part.is_head)) {
                return;
            }
            self.waits_until = None;
            // The median ignores a node that has been away.
            let known = reports().map(|report| report.known_bytes);
            let mut known: Vec<u64> = known.filter(|bytes| *bytes > 0).collect();
            known.sort_unstable();
            self.count.total.used_bytes = known.get(known.len() / 2).copied().unwrap_or(0);
        }
        let reported_bytes = sum(counted.iter().map(|part| part.bytes));
        let gap_bytes = if gaps.is_empty() {
            0
        } else if gaps == self.count.gaps {
            self.count.gap_bytes
        } else {
            // Rows do not vanish with their nodes, so the total stays as it was.
            self.count.total.used_bytes.saturating_sub(reported_bytes)
        };
        let heads = || {
            reports()
                .flat_map(|report| &report.parts)
                .filter(|part| part.is_head)
        };
        self.count = Count {
            total: Total {
                used_bytes: reported_bytes.saturating_add(gap_bytes),
                can_evict: counted.iter().any(|part| eviction_weight(part) > 0.0),
                evicted_keys: sum(reports().map(|report| report.evicted_keys)),
            },
            gaps,
            gap_bytes,
            is_rough: counted.iter().any(|part| part.is_rough),
            heads: heads().count(),
            added_bytes: sum(heads().map(|part| part.added_bytes)),
            room_bytes: sum(heads().map(|part| part.room_bytes)),
            eviction_weight: counted
                .iter()
                .filter(|part| part.is_head)
                .map(|part| eviction_weight(part))
                .sum(),
        };
    }
}

impl Count {
    /// Replaces the grants of one node. All grants together stay within the limit and its slack.
    fn grant(&mut self, report: &mut PrefixReport) -> Vec<Grant> {
        let limit_bytes = report.limit_bytes;
        let slack = if report.evicts {
            EVICTING_SLACK_PERCENT
        } else {
            SLACK_PERCENT
        };
        let bytes_max = limit_bytes.saturating_add(limit_bytes / 100 * slack);
        let free_bytes = bytes_max.saturating_sub(self.total.used_bytes);
        let heads = || report.parts.iter().filter(|part| part.is_head);
        let returned_bytes = sum(heads().map(|part| part.room_bytes));
        self.room_bytes = self.room_bytes.saturating_sub(returned_bytes);
        let (added_bytes, head_count) = (self.added_bytes, self.heads);
        let share_of = |part: &Part| fraction(part.added_bytes, added_bytes, head_count);
        // Other nodes may still hold more than their shares, until they report.
        let unassigned_bytes = free_bytes.saturating_sub(self.room_bytes) as f64;
        let divided_bytes =
            (unassigned_bytes / heads().map(share_of).sum::<f64>()).min(free_bytes as f64);
        let grant_to = |part: &mut Part| {
            if !part.is_head {
                return Grant::default();
            }
            part.room_bytes = (divided_bytes * share_of(part)) as u64;
            self.room_bytes = self.room_bytes.saturating_add(part.room_bytes);
            Grant {
                ceiling_bytes: part.bytes.saturating_add(part.room_bytes),
                keep_bytes: self.keep_bytes(part, limit_bytes),
            }
        };
        report.parts.iter_mut().map(grant_to).collect()
    }

    fn keep_bytes(&self, part: &Part, limit_bytes: u64) -> u64 {
        let shared_bytes = (limit_bytes / 100 * SHARED_GROWTH_PERCENT) as f64;
        let shared = (shared_bytes / self.added_bytes.max(part.added_bytes) as f64).min(1.0);
        let bytes = part
            .bytes
            .saturating_add((part.added_bytes as f64 * shared) as u64);
        let used_bytes = self.total.used_bytes;
        if used_bytes <= limit_bytes {
            return bytes.saturating_add(limit_bytes - used_bytes);
        }
        let share = eviction_weight(part) / self.eviction_weight.max(f64::MIN_POSITIVE);
        let excess_bytes = ((used_bytes - limit_bytes) as f64 * share.min(1.0)) as u64;
        // Every head keeps an excess, so that it finds out whether it can evict.
        bytes.saturating_sub(excess_bytes.max(1))
    }
}

fn eviction_weight(part: &Part) -> f64 {
    part.bytes as f64 * part.coldness
}

/// Returns the most that a rough estimate can stand for: four standard errors more, and the
/// records that the engine may lack.
fn rough_bytes_max(bytes: u64) -> u64 {
    let keys = bytes / DURABLE_UNIT_BYTES;
    bytes.saturating_add(4 * keys.isqrt() * DURABLE_UNIT_BYTES + UNAPPLIED_BYTES)
}

/// Returns the most trustworthy parts that do not overlap, in key order. Nodes learn of a split or a
/// merge at different times, so parts are matched by their keys and not by their shards.
fn choose_parts(reports: &BTreeMap<NodeId, (Mono, PrefixReport)>) -> Vec<&Part> {
    let mut parts = Vec::new();
    for (at, report) in reports.values() {
        parts.extend(report.parts.iter().map(|part| (*at, part)));
    }
    parts.sort_by_key(|(at, part)| Reverse((part.has_lease, part.is_head, !part.is_rough, *at)));
    let mut chosen = BTreeMap::<&Bytes, &Part>::new();
    for (_, part) in parts {
        let KeyRange { start, end } = &part.range;
        let end = end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let before_end = chosen
            .range::<&Bytes, _>((Bound::Unbounded, end))
            .next_back();
        if before_end.is_none_or(|(_, other)| other.range.overlap(&part.range).is_none()) {
            chosen.insert(start, part);
        }
    }
    chosen.into_values().collect()
}

fn gaps_between(parts: &[&Part], keys: &KeyRange) -> Vec<KeyRange> {
    let starts =
        std::iter::once(Some(&keys.start)).chain(parts.iter().map(|part| part.range.end.as_ref()));
    let ends = parts
        .iter()
        .map(|part| Some(&part.range.start))
        .chain([keys.end.as_ref()]);
    let between = starts.zip(ends).filter_map(|(start, end)| {
        let (start, end) = (start?.clone(), end.cloned());
        Some(KeyRange { start, end })
    });
    between.filter(|gap| !gap.is_empty()).collect()
}
