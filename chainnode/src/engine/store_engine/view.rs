//! Implements [`View`] on a store's snapshot: decodes its rows, progress and sessions.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::access::SessionOwner;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::{LogTime, SessionId, ShardId};
use catena_proto::packed_rows::PackedRows;
use catena_proto::salvage::{DAMAGED_RANGES_MAX, Salvage};
use catena_proto::transaction::{LogPosition, OpenRecord};

use super::shifts::Shifts;
use super::{span_of, walk_prefix};
use crate::engine::meta::{self, MetaKey};
use crate::engine::range_set::{RangeSet, single_key};
use crate::engine::store::{Reads, Space};
use crate::engine::{
    EngineError, Page, PageLimit, PageStep, Progress, RowDigests, StoredRow, StoredSession, View,
    blocking, rows,
};

/// The stored size of the values at which a page of keys ends, since their blocks must be read.
const SKIPPED_BYTES_MAX: usize = 8 << 20;
/// Maximum damaged ranges of one read. A state transfer may add one to its message.
const RANGES_MAX: usize = DAMAGED_RANGES_MAX - 1;

/// A view over a store's snapshot.
pub(super) struct StoreView<R> {
    pub(super) reads: R,
    /// The shifts at the time of the snapshot.
    pub(super) shifts: Arc<Shifts>,
    /// The damaged ranges at the time of the snapshot.
    pub(super) damaged: Arc<RangeSet>,
}

impl<R: Reads> StoreView<R> {
    /// Returns a page, and the tombstone at which it stopped if it met `tombstones_max` of them.
    pub(super) fn read_page(
        &self,
        range: &KeyRange,
        limit: PageLimit,
        reverse: bool,
        tombstones_max: usize,
    ) -> Result<(Page, Option<Bytes>), EngineError> {
        blocking::may_read_disk();
        let mut page = Page::default();
        let mut bytes_left = limit.bytes;
        let visit = &mut |key: Bytes, raw| {
            let row = self.shifts.decode_row(&key, &raw)?;
            let bytes = key.len() + row.value.len();
            let first = page.rows.is_empty();
            if page.rows.len() >= limit.rows || (bytes > bytes_left && !first) {
                page.more = true;
                return Ok(ControlFlow::Break(()));
            }
            bytes_left = bytes_left.saturating_sub(bytes);
            page.rows.push((key, row));
            Ok(ControlFlow::Continue(()))
        };
        let span = span_of(range);
        let stopped = self
            .reads
            .walk_step(Space::Rows, span, reverse, tombstones_max, visit)?;
        Ok((page, stopped))
    }
}

impl<R: Reads + Send> View for StoreView<R> {
    fn get(&self, key: &[u8]) -> Result<Option<StoredRow>, EngineError> {
        match self.known_row(key)? {
            Some(raw) => self.shifts.decode_row(key, &raw).map(Some),
            None => Ok(None),
        }
    }

    fn page(&self, range: &KeyRange, limit: PageLimit, reverse: bool) -> Result<Page, EngineError> {
        let (page, _) = self.read_page(range, limit, reverse, usize::MAX)?;
        self.check_complete(range, page.resume(), reverse)?;
        Ok(page)
    }

    fn page_step(
        &self,
        range: &KeyRange,
        limit: PageLimit,
        reverse: bool,
        tombstones_max: usize,
    ) -> Result<PageStep, EngineError> {
        let (page, stopped) = self.read_page(range, limit, reverse, tombstones_max)?;
        let mut step = PageStep::from(page);
        step.resume = stopped.or(step.resume);
        self.check_complete(range, step.resume.as_ref(), reverse)?;
        Ok(step)
    }

    fn key_step(
        &self,
        range: &KeyRange,
        limit: PageLimit,
        reverse: bool,
        tombstones_max: usize,
    ) -> Result<PageStep, EngineError> {
        blocking::may_read_disk();
        let (mut page, mut buffer) = (Page::default(), Vec::new());
        let (mut key_bytes, mut skipped_bytes) = (0, 0);
        let span = span_of(range);
        let stopped =
            self.reads
                .walk_stored(span, reverse, tombstones_max, &mut |key, stored| {
                    key_bytes += key.len();
                    skipped_bytes += stored.stored_bytes();
                    let is_large = key_bytes > limit.bytes || skipped_bytes > SKIPPED_BYTES_MAX;
                    page.more =
                        page.rows.len() >= limit.rows || (is_large && !page.rows.is_empty());
                    if page.more {
                        return Ok(ControlFlow::Break(()));
                    }
                    let row = self
                        .shifts
                        .read(key, rows::read_head(key, stored, &mut buffer)?);
                    page.rows.push((Bytes::copy_from_slice(key), row));
                    Ok(ControlFlow::Continue(()))
                })?;
        let mut step = PageStep::from(page);
        step.resume = stopped.or(step.resume);
        self.check_complete(range, step.resume.as_ref(), reverse)?;
        Ok(step)
    }

    fn pack(
        &self,
        range: &KeyRange,
        plain_bytes_max: u64,
    ) -> Result<Option<(PackedRows, bool)>, EngineError> {
        let packed = self.pack_rows(range, plain_bytes_max)?;
        let partial = packed.as_ref().filter(|(_, has_more)| *has_more);
        self.check_complete(range, partial.map(|(rows, _)| &rows.last_key), false)?;
        Ok(packed)
    }

    fn salvage(&self, range: &KeyRange, limit: PageLimit) -> Result<Salvage, EngineError> {
        self.salvage_rows(range, limit)
    }

    fn prints(&self, range: &KeyRange, limit: PageLimit) -> Result<RowDigests, EngineError> {
        let mut found = RowDigests::default();
        self.reads
            .walk(Space::Rows, span_of(range), false, &mut |key, raw| {
                let bytes = key.len() + raw.len();
                let is_full = found.rows.len() >= limit.rows || found.bytes + bytes > limit.bytes;
                if is_full && !found.rows.is_empty() {
                    found.more = true;
                    return Ok(ControlFlow::Break(()));
                }
                found.bytes += bytes;
                let print = self.shifts.digest(&key, &raw);
                found.rows.push((key, print));
                Ok(ControlFlow::Continue(()))
            })?;
        Ok(found)
    }

    fn progress(&self, shard: ShardId) -> Result<Progress, EngineError> {
        let key = MetaKey::Progress(shard).encode();
        let Some(raw) = self.reads.get(Space::Meta, &key)? else {
            return Ok(Progress::default());
        };
        meta::decode_progress(meta::payload(&key, &raw)?).ok_or_else(|| meta::corrupt(&key))
    }

    fn sessions(&self, shard: ShardId) -> Result<Vec<StoredSession>, EngineError> {
        let mut found: Vec<StoredSession> = Vec::new();
        walk_prefix(
            &self.reads,
            &meta::sessions_prefix(shard),
            &mut |key, raw| {
                let payload = meta::payload(&key, &raw)?;
                match MetaKey::decode(&key) {
                    Some(MetaKey::Session(_, session)) => {
                        let used =
                            meta::decode_used(&payload).ok_or_else(|| meta::corrupt(&key))?;
                        session_of(&mut found, session).used = used;
                    }
                    Some(MetaKey::Slot(_, session, slot)) => {
                        let row = meta::decode_slot(session, slot, &payload)
                            .ok_or_else(|| meta::corrupt(&key))?;
                        session_of(&mut found, session).slots.push(row);
                    }
                    Some(MetaKey::Owner(..)) if meta::decode_owner(&payload).is_some() => {}
                    Some(MetaKey::Transaction(..) | MetaKey::Dependency { .. }) => {}
                    _ => return Err(meta::corrupt(&key)),
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(found)
    }

    fn session_owners(
        &self,
        shard: ShardId,
    ) -> Result<BTreeMap<SessionId, SessionOwner>, EngineError> {
        let mut found = BTreeMap::new();
        walk_prefix(
            &self.reads,
            &meta::sessions_prefix(shard),
            &mut |key, raw| {
                if let Some(MetaKey::Owner(_, session)) = MetaKey::decode(&key) {
                    let owner = meta::decode_owner(&meta::payload(&key, &raw)?);
                    found.insert(session, owner.ok_or_else(|| meta::corrupt(&key))?);
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(found)
    }

    fn transactions(&self, shard: ShardId) -> Result<Vec<OpenRecord>, EngineError> {
        let mut found = Vec::new();
        walk_prefix(
            &self.reads,
            &meta::transactions_prefix(shard),
            &mut |key, raw| {
                if let Some(MetaKey::Transaction(_, seq)) = MetaKey::decode(&key) {
                    // A slice would keep the engine's whole block in memory.
                    let bytes = Bytes::copy_from_slice(&meta::payload(&key, &raw)?);
                    let record = Some(OpenRecord { seq, bytes }).filter(OpenRecord::is_valid);
                    found.push(record.ok_or_else(|| meta::corrupt(&key))?);
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(found)
    }

    fn dependencies(&self, shard: ShardId) -> Result<Vec<LogPosition>, EngineError> {
        let (prefix, mut found) = (meta::dependencies_prefix(shard), Vec::new());
        walk_prefix(&self.reads, &prefix, &mut |key, raw| {
            if let Some(MetaKey::Dependency { named, .. }) = MetaKey::decode(&key) {
                let position = meta::decode_dependency(named, &meta::payload(&key, &raw)?);
                found.push(position.ok_or_else(|| meta::corrupt(&key))?);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }
}

/// Returns the entry for `session`. Keys arrive in order, so it is the last one or a new one.
fn session_of(found: &mut Vec<StoredSession>, session: SessionId) -> &mut StoredSession {
    if found.last().is_none_or(|last| last.session != session) {
        found.push(StoredSession {
            session,
            used: LogTime::ZERO,
            slots: Vec::new(),
        });
    }
    let last = found.len() - 1;
    &mut found[last]
}

/// Reads all that is left of a range with corrupt blocks, corrupt rows or damaged ranges.
impl<R: Reads + Send> StoreView<R> {
    /// See [`View::salvage`].
    pub(super) fn salvage_rows(
        &self,
        range: &KeyRange,
        limit: PageLimit,
    ) -> Result<Salvage, EngineError> {
        let mut covered = range.clone();
        let mut damaged = self.marked_ranges(&mut covered)?;
        let page = match self.read_page(&covered, limit, false, usize::MAX) {
            Err(EngineError::Damaged { .. }) => {
                self.read_each(&mut covered, limit, &mut damaged)?
            }
            page => page?.0,
        };
        let mut salvage = page.into_salvage(&covered);
        salvage.damaged = first_ranges(&damaged, &mut salvage.covered);
        salvage
            .rows
            .retain(|row| salvage.covered.contains(&row.key));
        Ok(salvage)
    }

    /// Returns the first damaged ranges without their deleted keys, and ends `covered` after them.
    fn marked_ranges(&self, covered: &mut KeyRange) -> Result<RangeSet, EngineError> {
        let mut marked = RangeSet::from_iter(first_ranges(&self.damaged, covered));
        let (notes, mut count) = (meta::deleted_keys(covered), 0);
        let walked = self
            .reads
            .walk(Space::Meta, span_of(&notes), false, &mut |note, _| {
                let key = meta::deleted_row(&note);
                if count == RANGES_MAX {
                    covered.end = Some(key);
                    return Ok(ControlFlow::Break(()));
                }
                count += 1;
                marked.remove(&single_key(&key));
                Ok(ControlFlow::Continue(()))
            });
        match walked {
            // A key whose note is unreadable stays unknown.
            Ok(()) | Err(EngineError::Damaged { .. }) => Ok(marked),
            Err(why) => Err(why),
        }
    }

    /// Reads the keys of one survey, ends `covered` with it, and adds what it cannot read to
    /// `damaged`. A get fails only if a corrupt block may hold the key's newest entry, so it neither
    /// returns an overwritten row nor loses the rows that other tables have in that block's range.
    fn read_each(
        &self,
        covered: &mut KeyRange,
        limit: PageLimit,
        damaged: &mut RangeSet,
    ) -> Result<Page, EngineError> {
        let survey = self.reads.survey(span_of(covered))?;
        covered.end = survey.next.or(covered.end.take());
        damaged.extend(survey.unreadable);
        let (mut page, mut bytes) = (Page::default(), 0);
        // The first of the consecutive keys that have failed. They become one range.
        let mut first_failed = None;
        for key in survey.keys {
            let row = match self.get(&key) {
                Err(EngineError::Damaged { .. }) => {
                    let end = Some(key_after(&key));
                    let start = first_failed.get_or_insert(key).clone();
                    damaged.insert(KeyRange { start, end });
                    continue;
                }
                row => row?,
            };
            first_failed = None;
            let Some(row) = row else {
                damaged.remove(&single_key(&key));
                continue;
            };
            bytes += key.len() + row.value.len();
            let is_full = page.rows.len() >= limit.rows || bytes > limit.bytes;
            if is_full && !page.rows.is_empty() {
                page.more = true;
                break;
            }
            page.rows.push((key, row));
        }
        Ok(page)
    }
}

/// Returns the first ranges within `covered`, and ends that before any further one.
fn first_ranges(set: &RangeSet, covered: &mut KeyRange) -> Vec<KeyRange> {
    let mut ranges: Vec<_> = set.within(covered).take(RANGES_MAX + 1).collect();
    if ranges.len() > RANGES_MAX {
        covered.end = ranges.pop().map(|further| further.start);
    }
    ranges
}
