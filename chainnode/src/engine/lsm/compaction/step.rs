//! One step of a compaction: reuses the next tables that need no merge, and writes at most one.
//!
//! A step only produces fragments. The parent module puts them into the version.
//!
//! Reuse keeps a sorted load from being rewritten again and again.
//!
//! A merge outputs a run's table as it is where only that input run has entries: a trivial move.
//! The edges of a table usually do overlap others, since a flush also holds metadata and concurrent
//! requests arrive slightly out of order. A merge then rewrites only those edges.
//!
//! With several ascending streams, each flush holds a part of every stream and must be rewritten
//! once. That merge ends its tables between the streams, so that later ones can reuse them.

use std::iter::Peekable;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use catena_proto::config::key_after;

use crate::engine::lsm::cursor::{Merge, is_sample};
use crate::engine::lsm::error::Error;
use crate::engine::lsm::keys::KeySpan;
use crate::engine::lsm::sstable::{JobNo, TableOptions, entry_bytes};
use crate::engine::lsm::state::Storage;
use crate::engine::lsm::version::{Fragment, SortedRun, Version};

/// Maximum size of the tombstones that one step drops, as a multiple of the table size.
const INPUT_TABLES_MAX: u64 = 4;
/// Maximum tables that one step reuses. Each costs a few block reads.
const REUSED_TABLES_MAX: usize = 64;
/// Lower limit of a step's output size, in bytes, however little disk space is free.
const OUTPUT_BYTES_MIN: u64 = 256 << 10;
/// Bytes that a compaction writes between two fsyncs. This is more than for a flush, since a
/// compaction writes more and no request waits for it.
const UNSYNCED_BYTES_MAX: u64 = 4 << 20;

/// The input of one step.
pub(super) struct Step<'a> {
    pub(super) storage: &'a Storage,
    pub(super) is_stopping: &'a AtomicBool,
    pub(super) version: &'a Version,
    pub(super) job: JobNo,
    /// Indexes of the input runs in the version.
    pub(super) runs: Range<usize>,
    /// Keys that are not merged yet; never empty.
    pub(super) rest: KeySpan,
    pub(super) may_reuse: bool,
    pub(super) defers_compression: bool,
    pub(super) compression_threads: usize,
    /// Position among the input runs of the one that was read last, and so the source of an error.
    pub(super) last_input: usize,
}

/// The result of a step.
pub(super) struct StepOutput {
    /// The range of the input runs that `fragments` replace; never empty.
    pub(super) merged: KeySpan,
    pub(super) fragments: Vec<Fragment>,
    /// Size of the new table, in bytes.
    pub(super) written_bytes: u64,
    /// Size of the parts of the reused tables that no run refers to, in bytes.
    pub(super) hidden_bytes: u64,
}

impl Step<'_> {
    pub(super) fn run(&mut self) -> Result<StepOutput, Error> {
        let (mut fragments, rewritten) = self.reuse_tables();
        let hidden = |Fragment { table, keys }: &Fragment| {
            table.outline.bytes() - table.outline.bytes_within(keys)
        };
        let hidden_bytes = fragments.iter().map(hidden).sum();
        let (written, end) = self.rewrite(&rewritten)?;
        let merged = self.rest.start.clone()..end;
        self.check_inputs(&merged, &fragments)?;
        let written_bytes = written.as_ref().map_or(0, |part| part.table.info.bytes);
        fragments.extend(written);
        Ok(StepOutput {
            merged,
            fragments,
            written_bytes,
            hidden_bytes,
        })
    }

    /// Returns the reusable fragments that come first, and the range from there to the next one.
    fn reuse_tables(&self) -> (Vec<Fragment>, KeySpan) {
        let runs = &self.version.runs[self.runs.clone()];
        let (mut reused, mut rest) = (Vec::new(), self.rest.clone());
        while self.may_reuse
            && let Some(part) = first_reusable(runs, &rest, self.storage.table_bytes)
        {
            let before = rest.start..part.keys.start.clone();
            if reused.len() == REUSED_TABLES_MAX || !has_no_entries(runs, &before) {
                return (reused, before);
            }
            rest.start = part.keys.end.clone();
            reused.push(part);
        }
        (reused, rest)
    }

    /// Merges the first entries of a range into a table, unless it drops them all. Also returns the
    /// end of the part that it has merged.
    fn rewrite(&mut self, keys: &KeySpan) -> Result<(Option<Fragment>, Bytes), Error> {
        if keys.is_empty() {
            return Ok((None, keys.end.clone()));
        }
        let (storage, all) = (self.storage, &self.version.runs);
        let mut merge = Merge::new(&all[self.runs.clone()], keys, false);
        merge.job = Some(self.job);
        let mut input = Input {
            merge,
            drops_tombstones: self.runs.start == 0,
            bytes_left: INPUT_TABLES_MAX * storage.table_bytes,
        };
        let others = all[..self.runs.start].iter().chain(&all[self.runs.end..]);
        let others = others.filter(|_| self.may_reuse);
        let merged = Bytes::new()..keys.start.clone();
        let previous = all.get(self.runs.start);
        let previous = previous.and_then(|run| run.within(&merged).last());
        let seams = SeamFinder::new(others, keys, previous, storage.table_bytes);
        let written = self.write_table(&mut input, seams);
        self.last_input = input.merge.last_input;
        let next = input
            .merge
            .entry()
            .map(|next| Bytes::copy_from_slice(next.key()));
        Ok((written?, next.unwrap_or_else(|| keys.end.clone())))
    }

    fn write_table(
        &self,
        input: &mut Input<'_>,
        mut seams: SeamFinder<'_>,
    ) -> Result<Option<Fragment>, Error> {
        if !input.advance()? {
            return Ok(None);
        }
        let table = self.storage.dir.write(self.table_options(), |table| {
            while let Some(entry) = input.merge.entry()
                && table.has_room_for(entry.key()[0])
                && !seams.is_seam(entry.key(), table.bytes())
            {
                table.add(entry.key(), entry.value())?;
                if !input.advance()? || self.is_stopping.load(Ordering::Relaxed) {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(Some(table.into()))
    }

    fn table_options(&self) -> TableOptions {
        let room = (self.storage.disk_size().free_bytes / 2).max(OUTPUT_BYTES_MIN);
        TableOptions {
            bytes_max: self.storage.table_bytes.min(room),
            unsynced_bytes_max: UNSYNCED_BYTES_MAX,
            defers_compression: self.defers_compression,
            compression_threads: self.compression_threads,
        }
    }

    /// Checks the inputs against the manifest after they were read. The step replaces all of
    /// `merged`, so an entry that it did not see would be lost. A reused table loses nothing.
    fn check_inputs(&mut self, merged: &KeySpan, reused: &[Fragment]) -> Result<(), Error> {
        for (position, run) in self.version.runs[self.runs.clone()].iter().enumerate() {
            self.last_input = position;
            for Fragment { table, keys } in run.within(merged) {
                if is_sample((&keys.start).max(&merged.start)) {
                    continue;
                }
                let is_reused = reused.iter().any(|part| part.table.info == table.info);
                table.check((!is_reused).then_some(self.job))?;
            }
        }
        Ok(())
    }
}

/// The merged entries that a step rewrites.
struct Input<'a> {
    /// The cursor over the input runs. Its current entry is the first one that the step has not
    /// consumed.
    merge: Merge<'a>,
    /// True if no older run exists, whose entries a tombstone would have to hide.
    drops_tombstones: bool,
    /// Bytes of tombstones that this step may still drop.
    bytes_left: u64,
}

impl Input<'_> {
    /// Advances to the next entry that must be kept. Returns false at the end of the range, or once
    /// the step has used up its input budget.
    fn advance(&mut self) -> Result<bool, Error> {
        loop {
            let Some(entry) = self.merge.advance()? else {
                return Ok(false);
            };
            if self.bytes_left == 0 {
                return Ok(false);
            }
            if entry.value().is_some() || !self.drops_tombstones {
                return Ok(true);
            }
            self.bytes_left = self.bytes_left.saturating_sub(entry_bytes(entry.key(), 0));
        }
    }
}

/// The share of a table that must be reused, in percent. The rest stays on disk as garbage until a
/// full compaction, and must not be enough to trigger one.
const REUSED_PERCENT_MIN: u64 = 75;
/// Divisor of the target size of a table. A smaller table is reused only if a larger one follows
/// it, so that merges keep the number of files in proportion to the data.
const LARGE_DIVISOR: u64 = 2;
/// Divisor of the target size of a table. This much data of other runs between two consecutive
/// output keys separates two streams.
const SEAM_DIVISOR: u64 = 8;
/// Divisor of the target size of a table. A smaller rest of a stream gets no table of its own, and
/// becomes an edge of the next one.
const REST_DIVISOR: u64 = 8;

fn is_large(part: &Fragment, table_bytes: u64) -> bool {
    part.table.info.plain_bytes() >= table_bytes / LARGE_DIVISOR
}

/// Returns the first fragment in `rest` that a merge of `runs` can reuse: no other run has an entry
/// in its range. Looks only as far as one step can rewrite.
pub(super) fn first_reusable(
    runs: &[SortedRun],
    rest: &KeySpan,
    table_bytes: u64,
) -> Option<Fragment> {
    let is_large = |part: &Fragment| is_large(part, table_bytes);
    let first_of = |(position, run): (usize, &SortedRun)| {
        let others = runs[..position].iter().chain(&runs[position + 1..]);
        let (parts, mut ahead_bytes) = (run.within(rest), 0);
        for (at, part) in parts.iter().enumerate() {
            // After a failed read, the rewrite meets the error again and reports it.
            if (is_large(part) || parts.get(at + 1).is_some_and(is_large))
                && let Ok(Some(keys)) = exclusive_keys(part, rest, others.clone())
            {
                let table = part.table.clone();
                return Some(Fragment { table, keys });
            }
            ahead_bytes += if at > 0 {
                part.table.info.plain_bytes()
            } else {
                0
            };
            if ahead_bytes > table_bytes {
                break;
            }
        }
        None
    };
    let firsts = runs.iter().enumerate().filter_map(first_of);
    firsts.min_by(|one, other| one.keys.start.cmp(&other.keys.start))
}

/// Returns the widest range around the middle of a fragment's table in which `others` have no
/// entry, if that holds enough of the table.
fn exclusive_keys<'a>(
    part: &Fragment,
    rest: &KeySpan,
    others: impl Iterator<Item = &'a SortedRun>,
) -> Result<Option<KeySpan>, Error> {
    let outline = &part.table.outline;
    let mut keys = (&part.keys.start).max(&rest.start).clone()..part.keys.end.clone();
    let Some(middle) = outline.middle().filter(|middle| keys.contains(*middle)) else {
        return Ok(None);
    };
    let is_enough =
        |keys: &KeySpan| 100 * outline.bytes_within(keys) >= REUSED_PERCENT_MIN * outline.bytes();
    for run in others {
        if !is_enough(&keys) {
            break;
        }
        if let Some(next) = first_key(run, &(middle.clone()..keys.end.clone()), false)? {
            keys.end = next;
        }
        if let Some(previous) = first_key(run, &(keys.start.clone()..middle.clone()), true)? {
            keys.start = key_after(&previous);
        }
    }
    Ok(is_enough(&keys).then_some(keys))
}

/// Returns true if the runs are known to have no entry in a range, not even a tombstone.
pub(super) fn has_no_entries(runs: &[SortedRun], keys: &KeySpan) -> bool {
    let mut firsts = runs.iter().map(|run| first_key(run, keys, false));
    firsts.all(|first| matches!(first, Ok(None)))
}

fn first_key(run: &SortedRun, keys: &KeySpan, reverse: bool) -> Result<Option<Bytes>, Error> {
    if keys.is_empty() {
        return Ok(None);
    }
    let mut entries = Merge::new(std::slice::from_ref(run), keys, reverse);
    let first = entries.advance()?;
    Ok(first.map(|entry| Bytes::copy_from_slice(entry.key())))
}

/// The intervals of the outlines of one run, in key order.
type Intervals<'a> = Peekable<Box<dyn Iterator<Item = (&'a Bytes, u64)> + 'a>>;

/// Finds the seam between two streams in the keys of one output table, from the outlines of the
/// runs that the merge leaves alone: the later stream's earlier rows lie there.
pub(super) struct SeamFinder<'a> {
    others: Vec<Intervals<'a>>,
    /// The first key of `others`, which spares most entries a look at each run.
    next: Option<&'a Bytes>,
    /// The offset in the table at which the current stream begins.
    stream_offset: u64,
    /// Bytes of that stream after which the table may end. A seam is only worth a smaller table if
    /// later merges can reuse it.
    stream_bytes_min: u64,
    /// Bytes of the other runs that are mixed with that stream's keys.
    mixed_bytes: u64,
    table_bytes: u64,
}

impl<'a> SeamFinder<'a> {
    /// Starts a table for `keys`, which follows the fragment `previous` in the output.
    pub(super) fn new(
        others: impl Iterator<Item = &'a SortedRun>,
        keys: &KeySpan,
        previous: Option<&Fragment>,
        table_bytes: u64,
    ) -> Self {
        let is_rest = previous.is_some_and(|part| is_large(part, table_bytes));
        let intervals = |run: &'a SortedRun| -> Intervals<'a> {
            let parts = run.within(keys).iter();
            let all = parts.flat_map(|part| part.table.outline.intervals(&part.keys));
            let boxed: Box<dyn Iterator<Item = _>> = Box::new(all);
            boxed.peekable()
        };
        let mut finder = Self {
            others: others.map(intervals).collect(),
            next: None,
            stream_offset: 0,
            stream_bytes_min: table_bytes / if is_rest { REST_DIVISOR } else { LARGE_DIVISOR },
            mixed_bytes: 0,
            table_bytes,
        };
        finder.pass(&keys.start);
        finder
    }

    /// Returns true if a table that holds `written_bytes` should end before its next key.
    pub(super) fn is_seam(&mut self, key: &[u8], written_bytes: u64) -> bool {
        if self.next.is_none_or(|next| key < next) {
            return false;
        }
        let passed_bytes = self.pass(key);
        if passed_bytes < self.table_bytes / SEAM_DIVISOR {
            self.mixed_bytes += passed_bytes;
            return false;
        }
        // Random keys have gaps too, but a table of them is never reused.
        let is_seam =
            written_bytes - self.stream_offset >= self.stream_bytes_min.max(self.mixed_bytes);
        (self.stream_offset, self.mixed_bytes) = (written_bytes, 0);
        self.stream_bytes_min = self.table_bytes / LARGE_DIVISOR;
        is_seam && written_bytes > 0
    }

    /// Moves past `key`, and returns the bytes that were passed.
    fn pass(&mut self, key: &[u8]) -> u64 {
        let mut passed_bytes = 0;
        for run in &mut self.others {
            while let Some((_, bytes)) = run.next_if(|(end, _)| &end[..] <= key) {
                passed_bytes += bytes;
            }
        }
        let nexts = self.others.iter_mut().filter_map(|run| Some(run.peek()?.0));
        self.next = nexts.min();
        passed_bytes
    }
}
