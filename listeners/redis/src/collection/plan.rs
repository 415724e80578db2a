//! The writes that store a run's collections: headers, element rows and new generations.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_composite::{
    Extent, Generation, Seal, {self as composite},
};
use catena_proto::batch::{Change, ChangeOp};
use catena_proto::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX, LARGE_BATCH_OP_BYTES, VALUE_BYTES_MAX};
use catena_proto::range::KeyRange;
use catena_proto::rng::Rng;

use super::draft::{Part, edge_of};
use super::page::PAGES;
use super::view::SHARED_BYTES_MAX;
use super::{Draft, ELEMENT_OVERHEAD_BYTES, Revision, Section};
use super::{SUFFIX_BYTES_MAX, row_key, row_range, row_value};
use crate::limits::{COPY_BYTES_MAX, COPY_ROWS_MAX, GROUP_OPS_MAX, UNIT_OPS_MAX};

/// The longest row key that leaves room for the names of elements.
pub(crate) const LARGE_KEY_BYTES_MAX: usize =
    KEY_BYTES_MAX - composite::ELEMENT_OVERHEAD_BYTES - SUFFIX_BYTES_MAX;
/// The part of a batch that element rows may fill. The rest is for headers, strings and events.
const BATCH_ELEMENT_BYTES_MAX: usize = BATCH_BYTES_MAX / 4 * 3;

/// About what an element or an edit takes in a page, beside its name and value.
const EDIT_IN_PAGE_BYTES: usize = 5;
/// The room that is always left for pages, so that edits at the ends of a tree need no backlog.
const FOLDED_BYTES_MIN: usize = 64 << 10;

/// The sizes at which collections are handled differently. Only tests change those.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    /// True if the cluster's level allows new trees.
    pub(crate) has_pages: bool,
    /// A collection is small while its elements and bytes are within one of these pairs.
    pub(crate) small_max: [(u64, u64); 2],
    /// The elements that a range skips by reading them, which saves a round trip.
    pub(crate) kept_skip_max: u64,
    /// The operations of a batch, beyond which element rows are staged.
    pub(crate) batch_ops_max: usize,
    /// The size at which a page is split.
    pub(crate) page_bytes: usize,
    /// The size of the pages that one commit rewrites, beyond which edits go to a backlog.
    pub(crate) folded_bytes_max: usize,
    /// The elements of a range that are always removed one by one, and leave nothing to sweep.
    pub(crate) few_removals: u64,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            has_pages: false,
            // Every write copies the header. But a generation costs two commits, which a nearly
            // empty queue of large jobs must not pay for each job.
            small_max: [(256, 7 << 10), (16, 32 << 10)],
            kept_skip_max: 128,
            batch_ops_max: UNIT_OPS_MAX - GROUP_OPS_MAX,
            // A pop writes one page of each height, and a full disk admits 8 KiB for it.
            page_bytes: 3 << 10,
            folded_bytes_max: BATCH_ELEMENT_BYTES_MAX / 2,
            few_removals: 1024,
        }
    }
}

impl Layout {
    /// Returns the size of the pages that a commit of these collections has room to rewrite.
    pub(crate) fn folding_room<'a>(
        &self,
        drafts: impl Iterator<Item = (&'a Bytes, &'a Draft)>,
    ) -> usize {
        let edited_bytes = drafts.map(|(key, draft)| batch_bytes(key, draft)).sum();
        // The last page may exceed the room, and so may the pages above it.
        let left = (BATCH_ELEMENT_BYTES_MAX - 2 * FOLDED_BYTES_MIN).saturating_sub(edited_bytes);
        left.max(FOLDED_BYTES_MIN).min(self.folded_bytes_max)
    }

    pub(super) fn is_small(&self, draft: &Draft) -> bool {
        let (len, bytes) = draft.size();
        let fits = |&(len_max, bytes_max): &(u64, u64)| len <= len_max && bytes <= bytes_max;
        draft.base.is_none() && self.small_max.iter().any(fits)
    }
}

/// The reason why the result of a run cannot be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// A key is that of an element row.
    ReservedKey,
    LongKey,
    LargeElement,
    LargeCopy,
    /// The header in this row counts elements whose rows are missing.
    Incomplete(Bytes),
}

/// A generation that a commit's header is the first to name.
#[derive(Debug)]
pub(crate) struct NewGeneration {
    pub(crate) key: Bytes,
    pub(crate) generation: Generation,
    /// The rows to write before the commit, if they are not part of it.
    pub(crate) staging: Option<Staging>,
}

/// The rows of a new generation: those of an old one, if any, with edits.
#[derive(Debug)]
pub(crate) struct Staging {
    /// The old generation, and the ranges of its rows.
    pub(crate) source: Option<(Revision, Vec<KeyRange>)>,
    source_prefix_bytes: usize,
    prefix: Bytes,
    /// The edited rows, by their new keys. A removed one has no value.
    edits: BTreeMap<Bytes, Option<Bytes>>,
}

impl Staging {
    /// Returns the new rows for rows of the source, except for the edited ones.
    pub(crate) fn copies(&self, mut rows: Vec<(Bytes, Bytes)>) -> Vec<(Bytes, Bytes)> {
        rows.retain_mut(|(key, _)| {
            *key = [&self.prefix, &key[self.source_prefix_bytes..]]
                .concat()
                .into();
            !self.edits.contains_key(key)
        });
        rows
    }

    /// Returns the rows that the run has written.
    pub(crate) fn into_written(self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.edits
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
    }
}

/// The edits that lead from one revision to the next, for the [cache](super::Cache).
#[derive(Debug)]
pub(crate) struct Succession {
    pub(super) base: Option<Revision>,
    pub(super) revision: Revision,
    pub(super) parts: Vec<Part>,
}

/// The part of a commit that large collections add to its batch.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) generations: Vec<NewGeneration>,
    pub(crate) successions: Vec<Succession>,
    /// The memory of the rows to stage.
    pub(crate) staged_bytes: usize,
    /// About the number of largest batches that staging writes, with the rows that it copies.
    staged_batches: u64,
}

impl Plan {
    pub(crate) const fn has_staging(&self) -> bool {
        self.staged_batches > 0
    }

    /// Returns true if staging takes much longer than any commit.
    pub(crate) const fn is_long(&self) -> bool {
        self.staged_batches > 2
    }
}

/// Turns the changed collections of a run into rows.
#[derive(Debug)]
pub(crate) struct Planner {
    seal: Seal,
    layout: Layout,
    nonces: Rng,
    /// The room for further element rows in the batch.
    ops_left: usize,
    bytes_left: usize,
    pub(crate) changes: Vec<Change>,
    pub(crate) plan: Plan,
}

impl Planner {
    /// Begins a batch with up to `other_ops` conditions and changes. `seed` must be used only once.
    pub(crate) fn new(seal: Seal, layout: Layout, seed: u64, other_ops: usize) -> Self {
        Self {
            seal,
            layout,
            nonces: Rng::new(seed),
            ops_left: layout.batch_ops_max.saturating_sub(other_ops),
            bytes_left: BATCH_ELEMENT_BYTES_MAX,
            changes: Vec::new(),
            plan: Plan::default(),
        }
    }

    /// Lifts the limits of a batch, for a caller that writes the changes in several.
    pub(crate) const fn without_staging(mut self) -> Self {
        (self.ops_left, self.bytes_left) = (usize::MAX, usize::MAX);
        self
    }

    /// Plans the element rows of a collection, and returns its header.
    pub(crate) fn add(&mut self, key: &Bytes, mut draft: Draft) -> Result<Bytes, Refusal> {
        if self.layout.is_small(&draft) {
            return Ok(self.seal.header(key, None, &draft.encode(None)));
        }
        if key.len() > LARGE_KEY_BYTES_MAX {
            return Err(Refusal::LongKey);
        }
        if draft.has_large_element {
            return Err(Refusal::LargeElement);
        }
        if draft.base.is_none() {
            draft.parts.iter_mut().for_each(leave_header);
            if self.layout.has_pages {
                draft.plant_trees(&self.layout);
            }
        }
        let (ops, bytes) = (draft.edit_count(), batch_bytes(key, &draft));
        let is_moved = draft.base.as_ref().is_some_and(|base| base.key != key);
        let is_staged = is_moved || ops > self.ops_left || bytes > self.bytes_left;
        let Extent {
            rows: all_rows,
            bytes: all_bytes,
        } = draft.extent();
        if is_staged && !is_moved && (all_rows > COPY_ROWS_MAX || all_bytes > COPY_BYTES_MAX) {
            return Err(Refusal::LargeCopy);
        }
        let kept = draft
            .base
            .as_ref()
            .filter(|_| !is_staged)
            .map(|base| base.generation);
        let generation = kept.unwrap_or_else(|| Generation(self.nonces.next_u64().max(1)));
        let (prefix, tag) = (
            self.seal.element_prefix(key, generation),
            self.nonces.next_u64(),
        );
        let (key, changes) = (key.clone(), element_changes(&prefix, &draft)?);
        let header = self
            .seal
            .header(&key, Some(generation), &draft.encode(Some(tag)));
        let mut staging = None;
        if is_staged {
            self.plan.staged_bytes += bytes;
            let batches = (all_rows / UNIT_OPS_MAX as u64).max(all_bytes / BATCH_BYTES_MAX as u64);
            self.plan.staged_batches += batches + 1;
            staging = Some(self.staging(prefix, &draft, changes));
        } else {
            // The fence of a new generation takes a condition and a change.
            self.ops_left = self.ops_left.saturating_sub(ops + 2);
            self.bytes_left -= bytes;
            self.changes.extend(changes);
        }
        if kept.is_none() {
            let key = key.clone();
            self.plan.generations.push(NewGeneration {
                key,
                generation,
                staging,
            });
        }
        // A view takes pages without a copy, so they need no limit here.
        let copied = (0..).zip(&draft.parts).filter(|(at, _)| *at != PAGES.0);
        let copied = copied.map(|(_, part)| edited_bytes(part, 3 * ELEMENT_OVERHEAD_BYTES));
        if copied.sum::<usize>() <= SHARED_BYTES_MAX {
            self.plan.successions.push(Succession {
                base: draft.base,
                revision: Revision {
                    key,
                    generation,
                    tag,
                },
                parts: draft.parts,
            });
        }
        Ok(header)
    }

    fn staging(&self, prefix: Bytes, draft: &Draft, changes: Vec<Change>) -> Staging {
        let edit = |Change { key, op }| match op {
            ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => (key, Some(value)),
            _ => (key, None),
        };
        let mut staging = Staging {
            source: None,
            source_prefix_bytes: 0,
            prefix,
            edits: changes.into_iter().map(edit).collect(),
        };
        if let Some(base) = &draft.base {
            let source = self.seal.element_prefix(&base.key, base.generation);
            let range = |(number, part): (u8, &Part)| {
                let kept = part.stored.bounds().within(&part.current.bounds());
                (!kept.is_empty()).then(|| row_range(&source, Section(number), &kept))
            };
            let ranges = (0..).zip(&draft.parts).filter_map(range).collect();
            staging.source = Some((base.clone(), ranges));
            staging.source_prefix_bytes = source.len();
        }
        staging
    }
}

/// Makes edits of all elements of a small collection's section, and finds its bounds.
fn leave_header(part: &mut Part) {
    part.unpack();
    let edge = |name: &Bytes| name.slice_ref(edge_of(name));
    part.current.first = part.edits.keys().next().map(edge).unwrap_or_default();
    part.current.last = part.edits.keys().next_back().map(edge).unwrap_or_default();
}

/// Returns about the size that the edits would add to a batch.
fn batch_bytes(key: &[u8], draft: &Draft) -> usize {
    let row_bytes = key.len() + composite::ELEMENT_OVERHEAD_BYTES + LARGE_BATCH_OP_BYTES;
    let section_bytes = |(number, part): (u8, &Part)| {
        // The edits of a tree share rows.
        let is_shared = draft
            .trees
            .get(&Section(number))
            .is_some_and(|tree| !tree.is_folded);
        let overhead = if is_shared {
            EDIT_IN_PAGE_BYTES
        } else {
            row_bytes
        };
        edited_bytes(part, overhead)
    };
    (0..).zip(&draft.parts).map(section_bytes).sum()
}

/// Returns the size of a section's edits, with `overhead` bytes for each.
fn edited_bytes(part: &Part, overhead: usize) -> usize {
    let edits = part.edits.iter();
    let sizes = edits.map(|(name, edit)| name.len() + edit.value.as_ref().map_or(0, Bytes::len));
    sizes.map(|size| overhead + size).sum()
}

fn element_changes(prefix: &[u8], draft: &Draft) -> Result<Vec<Change>, Refusal> {
    let mut changes = Vec::with_capacity(draft.edit_count());
    for (number, part) in (0..).zip(&draft.parts) {
        for (name, edit) in &part.edits {
            let op = match edit.value.as_ref().map(|value| row_value(name, value)) {
                None => ChangeOp::Delete,
                Some(value) if value.len() > VALUE_BYTES_MAX => return Err(Refusal::LargeElement),
                // The head reads the old row for this, and a quota then counts only the growth.
                Some(value) if edit.has_row => ChangeOp::PutKeepingTtl { value },
                Some(value) => ChangeOp::Put { value, ttl: None },
            };
            let key = row_key(prefix, Section(number), name);
            changes.push(Change { key, op });
        }
    }
    Ok(changes)
}
