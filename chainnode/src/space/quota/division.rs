//! The collector's division of a prefix's room and evictions among the heads.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::messages::{Grant, Part, PrefixReport};
use super::{COLDNESS_MIN, EVICTING_PERCENT_MAX, PROBE_BYTES, fraction, percent_of, sum};

/// The size up to which room is granted, in percent of the limit. At 100, the grants would shrink as
/// the prefix approaches its limit, and writers would be delayed forever instead of refused.
const GRANTED_PERCENT_MAX: u64 = 103;
/// The growth that heads leave to the next division of evictions, in percent of the limit. If each
/// evicted all that it adds, a busy shard could never take space from an idle one.
const SHARED_GROWTH_PERCENT: u64 = 3;
/// The factor by which the mean coldness exceeds that of a hot part. Equal parts differ by less.
const HOT_FACTOR: f64 = 8.0;
/// The room that small writes keep while large ones wait, in percent of the limit.
const SMALL_WRITES_PERCENT: u64 = 1;

/// A division. It names each part by its first key.
#[derive(Debug, Default)]
pub(super) struct Division {
    used_bytes: u64,
    heads: usize,
    added_bytes: u64,
    /// The room of all grants that heads may still use.
    room_bytes: u64,
    /// The parts whose large writes go next.
    chosen: BTreeSet<Bytes>,
    /// The room that is withheld for large writes.
    withheld_bytes: u64,
    /// The size to which evictions reduce the prefix.
    pub(super) target_bytes: u64,
    evictions: BTreeMap<Bytes, Eviction>,
    /// The mean coldness of the bytes in the parts that can evict.
    coldness: f64,
}

/// The bytes that a part should evict, and its size at that time.
#[derive(Clone, Copy, Debug)]
struct Eviction {
    bytes: u64,
    from_bytes: u64,
}

pub(super) fn eviction_weight(part: &Part) -> f64 {
    part.bytes as f64 * part.coldness
}

impl Division {
    /// Divides the limit of `report` again. `counted` are the parts that make up `used_bytes`, and
    /// `heads` may include replaced ones, which still get grants.
    pub(super) fn next(
        &self,
        report: &PrefixReport,
        used_bytes: u64,
        heads: &[&Part],
        counted: &[&Part],
    ) -> Self {
        let mut division = Self {
            used_bytes,
            heads: heads.len(),
            added_bytes: sum(heads.iter().map(|part| part.added_bytes)),
            room_bytes: sum(heads.iter().map(|part| part.room_bytes)),
            target_bytes: report.limit_bytes,
            ..Self::default()
        };
        let can_evict = |part: &&Part| report.evicts && part.is_head && eviction_weight(part) > 0.0;
        let evicting = Vec::from_iter(counted.iter().copied().filter(can_evict));
        division.choose_large_writes(report.limit_bytes, counted, !evicting.is_empty());
        division.divide_evictions(evicting, |part| {
            self.pending_bytes(part, report.limit_bytes)
        });
        division
    }

    /// Chooses the oldest large writes that fit. If the very oldest does not, evictions make room.
    fn choose_large_writes(&mut self, limit_bytes: u64, parts: &[&Part], can_evict: bool) {
        let writes = parts
            .iter()
            .filter_map(|part| Some((part.large_write?, &part.range.start)));
        let mut writes = Vec::from_iter(writes);
        writes.sort_by_key(|(write, _)| Reverse(write.age));
        for (write, start) in writes {
            let before_bytes_max = write.used_bytes_max.saturating_sub(write.bytes);
            if self.withheld_bytes == 0 && self.used_bytes > before_bytes_max {
                // Small writes go on, and must not undo the evictions.
                let growth_bytes =
                    percent_of(limit_bytes, SHARED_GROWTH_PERCENT + SMALL_WRITES_PERCENT);
                self.target_bytes = limit_bytes.min(before_bytes_max.saturating_sub(growth_bytes));
            }
            let fits = self.used_bytes.saturating_add(self.withheld_bytes) <= before_bytes_max;
            if fits || can_evict {
                self.withheld_bytes = self.withheld_bytes.saturating_add(write.bytes);
                if !fits {
                    return;
                }
                self.chosen.insert(start.clone());
            }
        }
    }

    /// Returns the large rows, in bytes, that a head may be evicting already. They stay with it when
    /// the weights change, or two heads would evict for the same excess.
    fn pending_bytes(&self, part: &Part, limit_bytes: u64) -> u64 {
        let has_large_rows = part.row_bytes >= percent_of(limit_bytes, SMALL_WRITES_PERCENT);
        match self.evictions.get(&part.range.start) {
            Some(Eviction { bytes, from_bytes })
                if has_large_rows && part.coldness > COLDNESS_MIN =>
            {
                bytes.saturating_sub(from_bytes.saturating_sub(part.bytes))
            }
            _ => 0,
        }
    }

    /// Divides the excess by weight, in entire rows. If each head rounded its own share up, they
    /// would together free far too much.
    fn divide_evictions(&mut self, mut parts: Vec<&Part>, pending_bytes: impl Fn(&Part) -> u64) {
        let excess_bytes = self.used_bytes.saturating_sub(self.target_bytes);
        let weight: f64 = parts.iter().map(|part| eviction_weight(part)).sum();
        self.coldness = weight / sum(parts.iter().map(|part| part.bytes)).max(1) as f64;
        parts.sort_by(|first, second| eviction_weight(second).total_cmp(&eviction_weight(first)));
        parts.sort_by_cached_key(|part| Reverse(pending_bytes(part)));
        let mut undivided_bytes =
            excess_bytes.saturating_sub(sum(parts.iter().map(|part| pending_bytes(part))));
        let mut left_bytes = excess_bytes;
        for part in parts {
            let share_bytes = (excess_bytes as f64 * eviction_weight(part) / weight).ceil() as u64;
            let pending = pending_bytes(part);
            let bytes = share_bytes.clamp(pending, pending.saturating_add(undivided_bytes));
            let bytes = bytes.min(left_bytes).min(part.bytes);
            let rounded_bytes = bytes
                .checked_next_multiple_of(part.row_bytes)
                .unwrap_or(bytes);
            // A head puts off an excess below the size of a row, which would delay a large write.
            let bytes = match self.withheld_bytes {
                0 => rounded_bytes.min(left_bytes),
                _ => rounded_bytes,
            };
            left_bytes = left_bytes.saturating_sub(bytes);
            undivided_bytes = undivided_bytes.saturating_sub(bytes.saturating_sub(pending));
            let eviction = Eviction {
                bytes,
                from_bytes: part.bytes,
            };
            self.evictions.insert(part.range.start.clone(), eviction);
        }
    }

    /// Replaces the grants of one node. Room that other nodes hold is not granted before they have
    /// reported again.
    pub(super) fn grant(&mut self, report: &mut PrefixReport) -> Vec<Grant> {
        let limit_bytes = report.limit_bytes;
        let heads = || report.parts.iter().filter(|part| part.is_head);
        let returned_bytes = sum(heads().map(|part| part.room_bytes));
        self.room_bytes = self.room_bytes.saturating_sub(returned_bytes);
        let small_bytes = percent_of(limit_bytes, SMALL_WRITES_PERCENT);
        let extras = Vec::from_iter(
            report
                .parts
                .iter()
                .map(|part| self.grant_extra(part, small_bytes)),
        );

        let percent = if report.evicts {
            EVICTING_PERCENT_MAX
        } else {
            GRANTED_PERCENT_MAX
        };
        let free_bytes = percent_of(limit_bytes, percent).saturating_sub(self.used_bytes);
        let shared_bytes = free_bytes
            .saturating_sub(self.withheld_bytes)
            .max(small_bytes.min(free_bytes));
        let (added_bytes, head_count) = (self.added_bytes, self.heads);
        let share_of = |part: &Part| fraction(part.added_bytes, added_bytes, head_count);
        let unassigned_bytes = free_bytes.saturating_sub(self.room_bytes) as f64;
        let own_shares: f64 = heads().map(share_of).sum();
        let divided_bytes = (unassigned_bytes / own_shares).min(shared_bytes as f64);
        let unheld_bytes = (unassigned_bytes - returned_bytes as f64).max(0.0) / own_shares;
        let evicts = report.evicts;
        let grant_to = |(part, extra_bytes): (&mut Part, u64)| {
            if !part.is_head {
                return Grant::default();
            }
            let mut share_bytes = (divided_bytes * share_of(part)) as u64;
            let mut held_bytes = share_bytes;
            // A head may use its old grant until this one arrives, so the room that it loses is not
            // free yet. A cache has too little room for that to matter.
            if !evicts {
                let gained_bytes = (unheld_bytes * share_of(part)) as u64;
                share_bytes = share_bytes.min(part.room_bytes.saturating_add(gained_bytes));
                held_bytes = share_bytes.max(part.room_bytes.saturating_sub(extra_bytes));
            }
            part.room_bytes = held_bytes.saturating_add(extra_bytes);
            self.room_bytes = self.room_bytes.saturating_add(held_bytes);
            // Small writes must not take the room that evictions make for a large one.
            let is_making_room = self.withheld_bytes > 0 && self.chosen.is_empty();
            let evicted_bytes = if is_making_room {
                self.excess_bytes(part)
            } else {
                0
            };
            let kept_bytes = part.bytes.saturating_sub(evicted_bytes);
            Grant {
                ceiling_bytes: kept_bytes.saturating_add(share_bytes),
                keep_bytes: self.keep_bytes(part, limit_bytes, share_bytes),
                extra_bytes,
            }
        };
        report.parts.iter_mut().zip(extras).map(grant_to).collect()
    }

    /// Returns the room for a part's large write, or 0 if that must wait.
    fn grant_extra(&mut self, part: &Part, small_bytes: u64) -> u64 {
        let granted = part.large_write.filter(|write| {
            let after_bytes = sum([self.used_bytes, self.room_bytes, write.bytes].into_iter());
            part.is_head
                && self.chosen.contains(&part.range.start)
                && after_bytes.saturating_sub(small_bytes) <= write.used_bytes_max
        });
        let bytes = granted.map_or(0, |write| write.bytes);
        self.room_bytes = self.room_bytes.saturating_add(bytes);
        bytes
    }

    /// Returns the size above which a head evicts, if it may grow by `share_bytes`.
    fn keep_bytes(&self, part: &Part, limit_bytes: u64, share_bytes: u64) -> u64 {
        let shared_bytes = percent_of(limit_bytes, SHARED_GROWTH_PERCENT) as f64;
        let shared = (shared_bytes / self.added_bytes.max(part.added_bytes) as f64).min(1.0);
        let mut growth_bytes = (part.added_bytes as f64 * shared) as u64;
        // A hot part waits for the others' evictions. Its own would take the keys that are in use.
        if part.coldness > 0.0 && part.coldness * HOT_FACTOR < self.coldness {
            growth_bytes = growth_bytes.max(share_bytes);
        }
        let bytes = part.bytes.saturating_add(growth_bytes);
        if self.used_bytes <= self.target_bytes {
            return bytes.saturating_add(self.target_bytes - self.used_bytes);
        }
        bytes.saturating_sub(self.excess_bytes(part).saturating_add(PROBE_BYTES))
    }

    fn excess_bytes(&self, part: &Part) -> u64 {
        let eviction = self.evictions.get(&part.range.start);
        eviction.map_or(0, |eviction| eviction.bytes)
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::range::KeyRange;

    use super::*;

    #[test]
    fn the_eviction_of_a_large_row_stays_with_its_head_unless_that_is_blocked() {
        let part = |prefix: &'static str, coldness| Part {
            range: KeyRange::prefix(prefix.into()),
            bytes: 600,
            added_bytes: 0,
            room_bytes: 0,
            is_head: true,
            has_lease: true,
            is_rough: false,
            coldness,
            row_bytes: 600,
            large_write: None,
        };
        let mut division = Division::default();
        for (coldness, evicting) in [(2.0, "a"), (0.5, "a"), (COLDNESS_MIN, "b")] {
            let report = PrefixReport {
                prefix: Bytes::new(),
                limit_bytes: 1000,
                evicts: true,
                known_bytes: 0,
                full_bytes: 0,
                evicted_keys: 0,
                parts: vec![part("a", coldness), part("b", 1.0)],
            };
            let parts = Vec::from_iter(&report.parts);
            division = division.next(&report, 1200, &parts, &parts);
            for (start, eviction) in &division.evictions {
                assert_eq!(eviction.bytes > 0, start == evicting, "{coldness}");
            }
        }
    }
}
