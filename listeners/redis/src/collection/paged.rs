//! The reads and removals of a section that has a [tree](super::tree).
//!
//! Commands change such a section as any other, by edits that need no read. Reads lay the edits
//! over the tree, and the commit [folds](super::upkeep) them into it.

use std::ops::Range;

use bytes::Bytes;

use super::draft::Edit;
use super::page::{Effort, PAGES, Pages};
use super::ranges::merge;
use super::tree::Tree;
use super::view::Query;
use super::{Collection, Direction, Element, Kind, Section, Span, Upkeep, Wants, successor};
use crate::limits::{GROUP_BYTES_MAX, UNIT_OPS_MAX};

/// The elements and bytes that a writer reads beyond its need, for the pops that follow.
const AHEAD_LEN: u64 = 128;
const AHEAD_BYTES: u64 = 48 << 10;

/// The way to remove many elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    InPlace,
    /// The command [clears](Collection::clear) the collection, and adds the other elements again.
    Rebuild,
}

/// Takes up to `count` ranks from the end of `ranks` at which a read in `direction` begins.
fn take_ranks(ranks: &mut Range<u64>, direction: Direction, count: u64) -> Range<u64> {
    let count = count.min(ranks.end - ranks.start);
    match direction {
        Direction::Forward => {
            ranks.start += count;
            ranks.start - count..ranks.start
        }
        Direction::Backward => {
            ranks.end -= count;
            ranks.end..ranks.end + count
        }
    }
}

impl Collection<'_, '_> {
    /// Returns true if all stored elements of a section are in its tree.
    pub(crate) fn is_paged(&self, section: Section) -> bool {
        self.draft.trees.contains_key(&section) && self.draft.stored_rows(section) == 0
    }

    /// Returns true if a removal has left pages to the sweeper.
    pub(crate) fn has_unswept(&self) -> bool {
        self.draft
            .trees
            .values()
            .any(|tree| !tree.unlinked.is_empty())
    }

    /// Chooses the way to remove `removed` elements of a section, after which the collection has
    /// `kept`. It ends the run early if they are rows, and too many.
    pub(crate) fn begin_removal(&mut self, section: Section, removed: u64, kept: u64) -> Removal {
        if kept == 0 && removed > 0 {
            return Removal::Rebuild;
        }
        let (layout, kind) = (*self.buffer.layout(), self.draft.kind);
        if removed <= layout.few_removals || self.is_paged(section) {
            return Removal::InPlace;
        }
        let rows = if kind == Kind::SortedSet {
            2 * removed
        } else {
            removed
        };
        let exceeds_batch = rows > layout.batch_ops_max as u64;
        let may_convert = layout.has_pages && kind.ordered_sections().contains(&section);
        if exceeds_batch && may_convert && kept > layout.few_removals {
            self.await_upkeep(Upkeep::Convert);
        }
        // Adding elements again needs space, so it must be far cheaper. The removal from a queue
        // reads no values, and must work on a full disk.
        if kept < removed / 4 && (exceeds_batch || !kind.is_queue()) {
            return Removal::Rebuild;
        }
        self.has_room_for(removed, 0);
        Removal::InPlace
    }

    /// Removes the `count` elements of `span`. Returns their names, except for those in the pages
    /// that it leaves to the sweeper.
    pub(crate) fn remove_range(&mut self, section: Section, span: &Span, count: u64) -> Vec<Bytes> {
        if count == 0 {
            return Vec::new();
        }
        let mut left = count;
        if self.is_paged(section) {
            let Some(unlinked) = self.unlink(section, span) else {
                return Vec::new();
            };
            left = count.saturating_sub(unlinked);
        }
        let names = self.names(section, span, Direction::Forward, left);
        names
            .iter()
            .for_each(|name| self.remove_known(section, name));
        names
    }

    /// Unlinks the pages inside `span`, unless they are few. Returns the elements that this removes.
    fn unlink(&mut self, section: Section, span: &Span) -> Option<u64> {
        self.unpack(section);
        let (ranks, bytes) = self.on_tree(section, |tree, pages| tree.ranks(pages, span))?;
        let is_short = ranks.end - ranks.start <= self.buffer.layout().few_removals;
        if is_short && bytes <= GROUP_BYTES_MAX as u64 {
            return Some(0);
        }
        let before = self.draft.trees[&section].root.link;
        self.on_tree(section, |tree, pages| tree.unlink(pages, ranks.clone()))?;
        let after = self.draft.trees[&section].root.link;
        let mut removed = before.len.saturating_sub(after.len);
        // An edit whose element has gone with its page no longer replaces anything.
        let edits = span.select(&self.draft.part(section).edits);
        let replacing = edits.filter(|(_, edit)| edit.has_row);
        for name in Vec::from_iter(replacing.map(|(name, _)| name.clone())) {
            let place = self.on_tree(section, |tree, pages| tree.locate(pages, &name))?;
            if place.value.is_none() {
                let edits = &mut self.draft.part(section).edits;
                let value = edits.remove(&name)?.value;
                let has_row = false;
                edits.extend(value.is_some().then_some((name, Edit { value, has_row })));
                removed = removed.saturating_sub(1);
            }
        }
        self.note_removed(section, removed, before.bytes.saturating_sub(after.bytes));
        Some(removed)
    }

    /// Divides a span into the names that belong in the section's tree, and those that belong in
    /// rows. Both have some only while the section is being converted.
    pub(super) fn sides(&mut self, section: Section, span: &Span) -> Option<[Span; 2]> {
        let Some(len) = self.draft.trees.get(&section).map(Tree::len) else {
            return Some([Span::none(), span.clone()]);
        };
        if self.is_paged(section) {
            return Some([span.clone(), Span::none()]);
        }
        let last = len.saturating_sub(1)..len;
        let last = self.on_tree(section, |tree, pages| tree.slice(pages, last.clone()))?;
        let after_tree = last.first().map(|last| successor(&last.name));
        let before_rows = self.draft.part(section).stored.first.clone();
        let frontier = after_tree.unwrap_or_default().max(before_rows);
        let sides = [Span::below(frontier.clone()), Span::starting_at(frontier)];
        Some(sides.map(|side| span.within(&side)))
    }

    /// Returns up to `limit` elements of `span`, after the first `skip`, from the tree and the edits.
    pub(super) fn take_from_tree(
        &mut self,
        section: Section,
        mut span: Span,
        direction: Direction,
        mut skip: u64,
        limit: u64,
    ) -> Option<Vec<Element>> {
        let (mut ranks, _) = self.on_tree(section, |tree, pages| tree.ranks(pages, &span))?;
        if span
            .select(&self.draft.part(section).edits)
            .next()
            .is_none()
        {
            take_ranks(&mut ranks, direction, skip);
            return self.next_stored(section, &mut ranks, direction, limit);
        }
        while skip > self.buffer.layout().kept_skip_max {
            // All added elements may lie among the stored ones that are passed.
            let added = self.sum_edits(section, &span, |edit| edit.growth().max(0));
            let passed = skip
                .saturating_add_signed(-added)
                .min(ranks.end - ranks.start);
            if passed <= self.buffer.layout().kept_skip_max {
                break;
            }
            take_ranks(&mut ranks, direction, passed - 1);
            let last = self.next_stored(section, &mut ranks, direction, 1)?.pop()?;
            let [behind, rest] = span.divide_after(&last.name, direction);
            let growth = self.sum_edits(section, &behind, Edit::growth);
            (span, skip) = (
                rest,
                skip.saturating_sub(passed.saturating_add_signed(growth)),
            );
        }
        let (wanted, mut elements) = (skip + limit, Vec::new());
        // Pages grow, because any number of stored elements may have been removed.
        let mut page = wanted;
        while (elements.len() as u64) < wanted && !span.is_empty() {
            let stored = self.next_stored(section, &mut ranks, direction, page)?;
            let [behind, rest] = match stored.last().filter(|_| !ranks.is_empty()) {
                Some(last) => span.divide_after(&last.name, direction),
                None => [span, Span::none()],
            };
            let edits = direction.walk(behind.select(&self.draft.part(section).edits));
            let rows = stored.iter().map(|row| (&row.name, &row.value));
            let present = merge(rows, edits, direction).filter_map(|(name, value)| {
                let (name, value) = (name.clone(), value?.clone());
                Some(Element { name, value })
            });
            elements.extend(present.take(wanted as usize - elements.len()));
            (span, page) = (rest, 2 * page);
        }
        self.buffer.take_steps(elements.len());
        elements.drain(..elements.len().min(skip as usize));
        Some(elements)
    }

    /// Takes up to `count` of `ranks`, and returns their stored elements in `direction`.
    fn next_stored(
        &mut self,
        section: Section,
        ranks: &mut Range<u64>,
        direction: Direction,
        count: u64,
    ) -> Option<Vec<Element>> {
        let taken = take_ranks(ranks, direction, count);
        let count = taken.end - taken.start;
        if !self.has_room_for(count, 0) {
            return None;
        }
        let mut elements = self.on_tree(section, |tree, pages| {
            let elements = tree.slice(pages, taken.clone());
            if elements.is_none() {
                // The pops of a group all lack the same page, but will need those behind it.
                let average_bytes = tree.root.link.bytes / tree.len().max(1);
                let missed_bytes = tree.missed.saturating_mul(average_bytes);
                pages.ahead_bytes = Some(AHEAD_BYTES + missed_bytes.min(GROUP_BYTES_MAX as u64));
                let ahead = AHEAD_LEN + tree.missed.min(UNIT_OPS_MAX as u64);
                tree.slice(pages, take_ranks(&mut ranks.clone(), direction, ahead));
                tree.missed += count;
            }
            elements
        })?;
        if direction == Direction::Backward {
            elements.reverse();
        }
        self.buffer.take_steps(elements.len()).then_some(elements)
    }

    /// Runs an operation on the tree of a section. Returns `None` if the run is void.
    pub(super) fn on_tree<T>(
        &mut self,
        section: Section,
        mut operation: impl FnMut(&mut Tree, &mut Pages<'_>) -> Option<T>,
    ) -> Option<T> {
        let base = self.draft.base.clone()?;
        while !self.buffer.is_too_large() {
            let (tree, mut pages) = self.draft.tree(section, self.buffer.layout());
            let result = operation(tree, &mut pages);
            let Effort {
                missing,
                ahead,
                visited,
                written_bytes,
            } = pages.effort;
            self.buffer.take_steps(visited);
            self.buffer.count_work(written_bytes);
            if result.is_some() {
                return result;
            }
            if missing.is_empty() {
                self.buffer.incomplete = Some(base.key);
                return None;
            }
            let (mut wants, stored) = (Wants::default(), &self.draft.part(PAGES).stored);
            for (rows, count) in [(missing, 1), (ahead, 0)] {
                for row in rows {
                    wants.add(PAGES, stored, Query::Page(row), count);
                }
            }
            self.draft.view = Some(self.buffer.need_elements(base.clone(), wants)?);
        }
        None
    }
}
