//! Reuse of tables by a merge, which keeps a sorted load from being rewritten again and again.
//!
//! Where only one input run has entries, the merge's output is that run's table as it is: a trivial
//! move. The edges of a table usually do overlap others, since a flush also holds metadata and
//! concurrent requests arrive slightly out of order. A merge then rewrites only those edges.
//!
//! With several ascending streams, each flush holds a part of every stream and must be rewritten
//! once. That merge ends its tables between the streams, so that later ones can reuse them.

use std::iter::Peekable;

use bytes::Bytes;
use catena_proto::config::key_after;

use crate::engine::lsm::cursor::Merge;
use crate::engine::lsm::error::Error;
use crate::engine::lsm::keys::KeySpan;
use crate::engine::lsm::version::{Fragment, SortedRun};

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
