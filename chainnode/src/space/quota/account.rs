//! A head's account of one quota, from which it admits writes.
//!
//! The engine lags behind the log by more than a small quota holds. So the head starts from the
//! engine's sample, and applies each record that it logs by the same rule.

use std::collections::BTreeMap;

use catena_proto::ids::Seq;
use catena_proto::range::KeyRange;
use catena_proto::record::{Effect, NewValue};
use catena_proto::turn::Reserve;

use super::messages::{Grant, LargeWrite, Part};
use super::sampling::Reading;
use super::{EVICTING_PERCENT_MAX, HURRY_FACTOR, Limit, PROBE_BYTES, percent_of};

/// The size that the write which fills a prefix may give it, in percent of its limit.
const FILLED_PERCENT_MAX: u64 = 108;
/// A write is large unless a head's share holds this many. Smaller writes would leave it no gap.
const SMALL_WRITES_PER_SHARE_MIN: u64 = 8;
/// The least margin of a full prefix, which is otherwise a tenth. Each [`Reserve`] adds one.
const MARGIN_BYTES_MIN: u64 = 4 << 20;
/// The reports without another attempt after which a write is forgotten. They outlast the backoff of
/// an SDK.
const SILENT_REPORTS_MAX: u32 = 6 * HURRY_FACTOR;

/// The result of one report for a head's part.
#[derive(Clone, Debug)]
pub struct Measure {
    pub(super) limit: Limit,
    /// A position up to which `reading` includes the log.
    pub(super) applied: Seq,
    pub(super) reading: Reading,
    pub(super) reported: Part,
    /// `None` if the collector has not responded, or does not know the use yet.
    pub(super) terms: Option<Terms>,
}

/// A head's knowledge of the rest of the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) other_shards_bytes: u64,
    /// The use from which the margin counts.
    pub(super) margin_from_bytes: u64,
    pub(super) can_evict: bool,
    /// The size below which evictions cannot reduce the head's part, as far as it is known.
    pub(super) kept_bytes: u64,
    pub(super) heads: u32,
    pub(super) grant: Grant,
}

/// The bytes that a write adds to a prefix, and the reserve that it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Growth {
    pub(crate) bytes: u64,
    pub(crate) reserve: Option<Reserve>,
}

/// The reason why a prefix does not admit a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restriction {
    /// The head waits for a grant or for evictions.
    Waiting,
    Full,
}

#[derive(Clone, Debug)]
pub(super) struct Account {
    measure: Measure,
    /// The end of the log when the account began to follow it.
    opened_at: Seq,
    /// The size of the part at the end of the log.
    bytes: u64,
    /// The growth that no report has included.
    added_bytes: u64,
    /// The position and the weight of sampled rows that the reading may lack, by hash.
    logged: BTreeMap<u64, (Seq, u64)>,
    /// The growth of rows in open prepares, by hash. Those may abort, so they delay other writes and
    /// never refuse one.
    prepared: BTreeMap<u64, u64>,
    prepared_bytes: u64,
    large_writes: LargeWrites,
}

impl Account {
    /// Returns the account after a measure. The caller must add the open prepares again.
    pub(super) fn new(mut measure: Measure, previous: Option<Self>, last: Seq) -> Self {
        let has_same_keys = |old: &Self| old.describes(&measure.reported.range, &measure.reading);
        let Some(mut account) = previous.filter(has_same_keys) else {
            // The collector has taken a size for exact that lacks the latest records.
            if !measure.reported.is_rough && measure.applied < last {
                measure.terms = None;
            }
            return Self {
                bytes: measure.reading.bytes,
                measure,
                opened_at: last,
                added_bytes: 0,
                logged: BTreeMap::new(),
                prepared: BTreeMap::new(),
                prepared_bytes: 0,
                large_writes: LargeWrites::default(),
            };
        };
        let added_bytes = account
            .added_bytes
            .saturating_sub(measure.reported.added_bytes);
        // The large write may have passed since the report, and must not be evicted at once.
        if let Some((terms, write)) = measure.terms.as_mut().zip(measure.reported.large_write)
            && added_bytes >= write.bytes
        {
            terms.grant.keep_bytes = terms.grant.keep_bytes.saturating_add(write.bytes);
        }
        // A rough size may be far from the one for which the old terms were made.
        if !measure.reading.is_rough {
            measure.terms = measure.terms.or(account.measure.terms);
        }
        account.large_writes.on_report();
        account.logged.retain(|_, (seq, _)| *seq > measure.applied);
        Self {
            bytes: account.bytes_from(measure.applied, &measure.reading),
            added_bytes,
            prepared: BTreeMap::new(),
            prepared_bytes: 0,
            measure,
            ..account
        }
    }

    /// Returns the size at the end of the log. A row that the reading already has counts once.
    fn bytes_from(&self, applied: Seq, reading: &Reading) -> u64 {
        let unapplied = self.logged.iter().filter(|(_, (seq, _))| *seq > applied);
        unapplied.fold(reading.bytes, |bytes, (hash, (_, weight))| {
            (bytes + weight).saturating_sub(reading.weight(*hash))
        })
    }

    /// Returns the hash of an effect's key, and its weights before and after.
    fn change_of(&self, Effect { key, value, .. }: &Effect) -> (u64, u64, u64) {
        let row_bytes = match value {
            NewValue::Gone => 0,
            NewValue::Whole(value) | NewValue::Restored { value, .. } => key.len() + value.len(),
            NewValue::Longer(delta) => key.len() + delta.bytes(),
        };
        let reading = &self.measure.reading;
        let hash = reading.hashing.of(key);
        (
            hash,
            self.weight(hash),
            reading.unit.weight(hash, row_bytes as u64),
        )
    }

    /// Returns the weight of a row at the end of the log.
    fn weight(&self, hash: u64) -> u64 {
        let logged = self.logged.get(&hash);
        logged.map_or_else(|| self.measure.reading.weight(hash), |(_, weight)| *weight)
    }

    /// Counts an effect. Returns true if it has made room.
    pub(super) fn on_logged(&mut self, seq: Seq, effect: &Effect) -> bool {
        let (hash, old, new) = self.change_of(effect);
        if old != new {
            self.logged.insert(hash, (seq, new));
            self.bytes = (self.bytes + new).saturating_sub(old);
            self.added_bytes += new.saturating_sub(old);
            self.prepared_bytes -= self.prepared.remove(&hash).unwrap_or(0);
        }
        new < old
    }

    pub(super) fn on_prepared(&mut self, effect: &Effect) {
        let (hash, old, new) = self.change_of(effect);
        if new > old {
            let replaced = self.prepared.insert(hash, new - old);
            self.prepared_bytes += new - old;
            self.prepared_bytes -= replaced.unwrap_or(0);
        }
    }

    /// Returns false after a split, a merge or a change of the hash function.
    pub(super) fn describes(&self, range: &KeyRange, reading: &Reading) -> bool {
        self.measure.reported.range == *range && self.measure.reading.hashing == reading.hashing
    }

    /// Adds the records after `applied` to a part that was made from `reading` alone.
    pub(super) fn complete(&self, part: Part, applied: Seq, reading: &Reading) -> Part {
        let bytes = self.bytes_from(applied, reading);
        let unapplied = self.logged.iter().filter(|(_, (seq, _))| *seq > applied);
        let squares = unapplied.fold(reading.squares, |squares, (hash, (_, weight))| {
            let old = reading.unit.square(reading.weight(*hash));
            (squares + reading.unit.square(*weight)).saturating_sub(old)
        });
        Part {
            bytes,
            added_bytes: self.added_bytes,
            // No other head may get the room of a prepare, whatever the grant is by now.
            room_bytes: self
                .prepared_bytes
                .max(self.granted_bytes().saturating_sub(bytes)),
            is_rough: reading.is_rough || (part.is_rough && applied < self.opened_at),
            row_bytes: squares / bytes.max(1),
            large_write: self.large_writes.first(),
            ..part
        }
    }

    /// Returns the growth that the latest grant still allows.
    pub(super) fn room_bytes(&self) -> u64 {
        self.granted_bytes().saturating_sub(self.bytes)
    }

    fn granted_bytes(&self) -> u64 {
        let grant = self.measure.terms.map(|terms| terms.grant);
        grant.map_or(0, |own| own.ceiling_bytes.saturating_add(own.extra_bytes))
    }

    pub(super) fn has_large_write(&self) -> bool {
        self.large_writes.first().is_some()
    }

    /// Returns the size of a row if it is so large that it counts exactly, and otherwise 0.
    pub(super) fn known_bytes(&self, key: &[u8]) -> u64 {
        let Measure {
            reading, reported, ..
        } = &self.measure;
        if reported.is_rough || reading.has_unread_rows {
            return 0;
        }
        reading
            .unit
            .exact_bytes(self.weight(reading.hashing.of(key)))
    }

    /// Returns the bytes that the head should evict now.
    pub(super) fn excess_bytes(&self) -> u64 {
        let Some(terms) = self.measure.terms else {
            return 0;
        };
        let excess_bytes = self.bytes.saturating_sub(terms.grant.keep_bytes);
        // The only head need not wait for the collector to make room.
        let write = self.large_writes.first().filter(|_| terms.heads == 1);
        let missing_bytes = write.map_or(0, |write| {
            let used_bytes = terms
                .other_shards_bytes
                .saturating_add(self.bytes + write.bytes);
            used_bytes.saturating_sub(write.used_bytes_max)
        });
        match missing_bytes {
            0 => excess_bytes,
            bytes => excess_bytes.max(bytes.max(self.measure.reported.row_bytes) + PROBE_BYTES),
        }
    }

    /// Returns true if a write of at most `bytes` needs neither [`Self::check`] nor
    /// [`Self::on_admitted`].
    pub(super) fn has_ample_room(&self, bytes: u64) -> bool {
        let fits = |terms: Terms| {
            !self.refuses_data(terms, bytes)
                && self.bytes + self.prepared_bytes + bytes <= terms.grant.ceiling_bytes
        };
        self.measure.terms.is_some_and(fits) && !self.has_large_write()
    }

    /// Returns true if the prefix is too full for an undeclared write of `bytes`.
    pub(super) fn refuses(&self, bytes: u64) -> bool {
        let terms = self.measure.terms;
        terms.is_some_and(|terms| self.refuses_data(terms, bytes))
    }

    fn refuses_data(&self, terms: Terms, bytes: u64) -> bool {
        let limit_bytes = self.measure.limit.bytes;
        let used_bytes = terms.other_shards_bytes.saturating_add(self.bytes);
        let overfills =
            used_bytes.saturating_add(bytes) > percent_of(limit_bytes, FILLED_PERCENT_MAX);
        // Evictions for a write that can never fit would only empty the cache.
        let least_bytes = terms.kept_bytes.min(self.bytes).saturating_add(bytes);
        let can_evict =
            terms.can_evict && least_bytes <= percent_of(limit_bytes, EVICTING_PERCENT_MAX);
        !can_evict && (used_bytes >= limit_bytes || overfills)
    }

    /// Decides on a write, and requests room for it if it is large.
    ///
    /// The result must not depend on whether a key is sampled. Otherwise the other keys would pass,
    /// and the estimate would fall behind.
    pub(super) fn check(&mut self, growth: Growth) -> Result<(), Restriction> {
        let terms = self.measure.terms.ok_or(Restriction::Waiting)?;
        let bytes = self.room_for(growth, terms);
        if !self.refuses_data(terms, bytes) {
            let percent = if terms.can_evict {
                EVICTING_PERCENT_MAX
            } else {
                FILLED_PERCENT_MAX
            };
            let used_bytes_max = percent_of(self.measure.limit.bytes, percent);
            return self.check_share(terms, bytes, terms.grant.ceiling_bytes, used_bytes_max);
        }
        let verdict = self.check_reserve(growth, terms);
        if verdict == Err(Restriction::Full) {
            self.large_writes.remove(bytes);
        }
        verdict
    }

    /// Returns the room that a write needs. A cache accepts a batch that exceeds its entire quota,
    /// once it has evicted almost everything else.
    fn room_for(&self, growth: Growth, terms: Terms) -> u64 {
        if terms.can_evict {
            growth.bytes.min(self.measure.limit.bytes)
        } else {
            growth.bytes
        }
    }

    fn check_reserve(&mut self, growth: Growth, terms: Terms) -> Result<(), Restriction> {
        let margin_bytes = MARGIN_BYTES_MIN.max(terms.margin_from_bytes / 10);
        let reported_bytes = self.measure.reported.bytes;
        let (margins, own_bytes, bytes) = match growth.reserve.ok_or(Restriction::Full)? {
            Reserve::Growing => (1, self.bytes, growth.bytes),
            // Another shard may have freed as much as this one has added since its report, and a
            // row of any size must be able to move.
            Reserve::Freeing | Reserve::Taking(_) => (2, self.bytes.min(reported_bytes), 1),
        };
        let used_bytes_max = terms
            .margin_from_bytes
            .saturating_add(margins * margin_bytes);
        let own_bytes_max = used_bytes_max.saturating_sub(terms.other_shards_bytes);
        if own_bytes + bytes > own_bytes_max {
            return Err(Restriction::Full);
        }
        let left_bytes = own_bytes_max.saturating_sub(reported_bytes);
        let ceiling_bytes = reported_bytes + left_bytes.div_ceil(terms.heads.max(1).into());
        self.check_share(terms, bytes, ceiling_bytes, used_bytes_max)
    }

    fn check_share(
        &mut self,
        terms: Terms,
        bytes: u64,
        ceiling_bytes: u64,
        used_bytes_max: u64,
    ) -> Result<(), Restriction> {
        let after_bytes = self.bytes + self.prepared_bytes + bytes;
        if after_bytes <= ceiling_bytes {
            return Ok(());
        }
        if self.measure.reported.bytes + bytes * SMALL_WRITES_PER_SHARE_MIN > ceiling_bytes {
            self.large_writes.on_attempt(bytes, used_bytes_max);
        }
        let mut raised_bytes = ceiling_bytes.saturating_add(terms.grant.extra_bytes);
        if terms.heads == 1 {
            raised_bytes =
                raised_bytes.max(used_bytes_max.saturating_sub(terms.other_shards_bytes));
        }
        let fits = self.large_writes.is_first(bytes) && after_bytes <= raised_bytes;
        fits.then_some(()).ok_or(Restriction::Waiting)
    }

    /// Ends the request for room of a write that all its prefixes have admitted.
    pub(super) fn on_admitted(&mut self, growth: Growth) {
        let Some(mut terms) = self.measure.terms else {
            return;
        };
        let bytes = self.room_for(growth, terms);
        if self.large_writes.is_first(bytes) {
            let Grant {
                ceiling_bytes,
                keep_bytes,
                extra_bytes,
            } = terms.grant;
            // The collector divides the evictions, because this shard may have no other row.
            terms.grant = Grant {
                ceiling_bytes: ceiling_bytes.saturating_add(extra_bytes),
                keep_bytes: keep_bytes.saturating_add(bytes),
                extra_bytes: 0,
            };
            self.measure.terms = Some(terms);
        }
        self.large_writes.remove(bytes);
    }
}

/// The writes that wait at a head because each needs much of the head's share of the room.
///
/// The head has refused them, and recognizes their next attempts only by size: within a power of
/// two, one write stands for all. The sizes take turns, so that none starves another.
///
/// The writes, oldest first, each with the number of reports since its latest attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct LargeWrites(Vec<(LargeWrite, u32)>);

const fn stands_for(write: &LargeWrite, bytes: u64) -> bool {
    write.bytes.leading_zeros() == bytes.leading_zeros()
}

impl LargeWrites {
    /// Returns the write for which the head requests room.
    pub(super) fn first(&self) -> Option<LargeWrite> {
        self.0.first().map(|(write, _)| *write)
    }

    pub(super) fn is_first(&self, bytes: u64) -> bool {
        self.first().is_some_and(|write| stands_for(&write, bytes))
    }

    pub(super) fn on_attempt(&mut self, bytes: u64, used_bytes_max: u64) {
        let with_age = |age| LargeWrite {
            bytes,
            used_bytes_max,
            age,
        };
        match self
            .0
            .iter_mut()
            .find(|(write, _)| stands_for(write, bytes))
        {
            None => self.0.push((with_age(0), 0)),
            // The first attempt after a report is that of the oldest write.
            Some((_, 0)) => {}
            Some(known) => *known = (with_age(known.0.age), 0),
        }
    }

    pub(super) fn remove(&mut self, bytes: u64) {
        self.0.retain(|(write, _)| !stands_for(write, bytes));
    }

    pub(super) fn on_report(&mut self) {
        self.0.retain_mut(|(write, silent_reports)| {
            write.age = write.age.saturating_add(1);
            *silent_reports += 1;
            *silent_reports <= SILENT_REPORTS_MAX
        });
    }
}
