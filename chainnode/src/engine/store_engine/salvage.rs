//! Reads all that is left of a range with corrupt blocks, corrupt rows or damaged ranges.

use std::ops::ControlFlow;

use catena_proto::config::{KeyRange, key_after};
use catena_proto::salvage::{DAMAGED_RANGES_MAX, Salvage};

use super::span_of;
use super::view::StoreView;
use crate::engine::range_set::{RangeSet, single_key};
use crate::engine::store::{Reads, Space};
use crate::engine::{EngineError, Page, PageLimit, View, meta};

/// Maximum damaged ranges of one read. A state transfer may add one to its message.
const RANGES_MAX: usize = DAMAGED_RANGES_MAX - 1;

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
