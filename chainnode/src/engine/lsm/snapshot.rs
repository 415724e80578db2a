//! Snapshot reads: the memtable merged with the tables.

use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::sync::atomic;

use bytes::{Bytes, BytesMut};
use catena_proto::config::key_after;

use super::super::EngineError;
use super::super::store::{Reads, Space, Span, Visit};
use super::error::Error;
use super::gaps::GAP_TOMBSTONES_MIN;
use super::keys::{self, KeySpan};
use super::sstable::{COPIED_BYTES_MAX, Cell};
use super::state::{State, Storage};
use super::version::Merge;
use crate::engine::memtable::{Entry, Within};

/// The smallest and the largest buffer of [`Copies`], in bytes. Each is twice the previous one.
const COPY_BUFFER_BYTES: (usize, usize) = (512, 8 << 10);

/// A snapshot. Its tables stay on disk until it is dropped.
pub(in super::super) struct LsmSnapshot<'a> {
    pub(super) storage: &'a Storage,
    pub(super) state: State,
}

impl Reads for LsmSnapshot<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.state.memtable.space(space).get(key) {
            Some(newest) => Ok(newest.copied()),
            None => super::read_tables(&self.state.version, space, key),
        }
    }

    fn walk(
        &self,
        space: Space,
        span: Span<'_>,
        reverse: bool,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.walk_step(space, span, reverse, usize::MAX, visit)
            .map(drop)
    }

    fn walk_step(
        &self,
        space: Space,
        span: Span<'_>,
        reverse: bool,
        tombstones_max: usize,
        visit: Visit<'_>,
    ) -> Result<Option<Bytes>, EngineError> {
        let mut walk = Walk {
            snapshot: self,
            space,
            reverse,
            tombstones_left: tombstones_max,
            visited: 0,
            copies: Copies::default(),
        };
        let stopped = walk.run(keys::span(space, span), visit);
        let visited = &self.storage.entries_visited;
        visited.fetch_add(walk.visited, atomic::Ordering::Relaxed);
        if space == Space::Rows {
            let seeks = self.state.version.runs.len().saturating_sub(1) as u64;
            (self.storage.extra_seeks).fetch_add(seeks, atomic::Ordering::Relaxed);
        }
        stopped
    }
}

/// One call of [`Reads::walk_step`].
struct Walk<'a> {
    snapshot: &'a LsmSnapshot<'a>,
    space: Space,
    reverse: bool,
    tombstones_left: usize,
    visited: u64,
    copies: Copies,
}

/// Copies of a walk's keys and values. Neighbors share an allocation.
#[derive(Default)]
struct Copies {
    buffer: BytesMut,
    buffer_bytes: usize,
}

impl Copies {
    fn of(&mut self, bytes: &[u8]) -> Bytes {
        if self.buffer.capacity() < bytes.len() {
            let (min, max) = COPY_BUFFER_BYTES;
            self.buffer_bytes = (2 * self.buffer_bytes).clamp(min, max);
            self.buffer = BytesMut::with_capacity(self.buffer_bytes.max(bytes.len()));
        }
        self.buffer.extend_from_slice(bytes);
        self.buffer.split().freeze()
    }
}

impl Walk<'_> {
    /// Walks the parts of `rest` between its gaps.
    fn run(&mut self, mut rest: KeySpan, visit: Visit<'_>) -> Result<Option<Bytes>, EngineError> {
        let mut previous_gap = None;
        while !rest.is_empty() {
            let gap = self.snapshot.state.gaps.first_in(&rest, self.reverse);
            let (part, after) = match gap.cloned() {
                None => (rest, KeySpan::default()),
                Some(gap) if self.reverse => (gap.end..rest.end, rest.start..gap.start),
                Some(gap) => (rest.start..gap.start, gap.end..rest.end),
            };
            if !part.is_empty()
                && let ControlFlow::Break(stopped) =
                    self.part(&part, previous_gap.is_some(), gap.is_some(), visit)?
            {
                return Ok(stopped);
            }
            (rest, previous_gap) = (after, gap);
        }
        Ok(None)
    }

    /// Walks a range without gaps. Tombstones at an end that touches a gap extend that gap.
    fn part(
        &mut self,
        keys: &KeySpan,
        follows_gap: bool,
        precedes_gap: bool,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<Option<Bytes>>, EngineError> {
        let (state, span) = (&self.snapshot.state, keys::in_space(self.space, keys));
        let mut entries = Entries {
            buffered: state.memtable.space(self.space).within(span, self.reverse),
            stored: state.version.range(keys, self.reverse),
            next_buffered: None,
            next_stored: None,
            reverse: self.reverse,
        };
        let mut run = TombstoneRun {
            follows_gap,
            ..TombstoneRun::default()
        };
        loop {
            let next = entries.try_next();
            let Some(entry) = next.map_err(|why| why.reading(self.space, span.start))? else {
                self.record(&run, keys, precedes_gap);
                return Ok(ControlFlow::Continue(()));
            };
            self.visited += 1;
            if entry.is_tombstone() {
                run.push(entry.key());
                self.tombstones_left = self.tombstones_left.saturating_sub(1);
                if self.tombstones_left == 0 {
                    self.record(&run, keys, false);
                    return Ok(ControlFlow::Break(Some(run.last.into())));
                }
                continue;
            }
            self.record(&run, keys, false);
            (run.count, run.follows_gap) = (0, false);
            let (key, value) = entry.into_pair(&mut self.copies);
            if visit(key, value)?.is_break() {
                return Ok(ControlFlow::Break(None));
            }
        }
    }

    /// Records a long run of tombstones inside `part` as a gap.
    fn record(&self, run: &TombstoneRun, part: &KeySpan, precedes_gap: bool) {
        if run.count < GAP_TOMBSTONES_MIN {
            return;
        }
        let mut ends = [(&run.first, run.follows_gap), (&run.last, precedes_gap)];
        if self.reverse {
            ends.reverse();
        }
        let table_key = |key| keys::join(keys::prefix(self.space), key);
        let start = match ends[0] {
            (_, true) => part.start.clone(),
            (key, false) => table_key(key),
        };
        let end = match ends[1] {
            (_, true) => part.end.clone(),
            (key, false) => key_after(&table_key(key)),
        };
        let LsmSnapshot { storage, state } = self.snapshot;
        storage.record_gap(state, self.space, start..end);
    }
}

/// Consecutive tombstones, in the order of the walk.
#[derive(Default)]
struct TombstoneRun {
    count: usize,
    first: Vec<u8>,
    last: Vec<u8>,
    /// True if no live key lies between the previous gap and `first`.
    follows_gap: bool,
}

impl TombstoneRun {
    fn push(&mut self, key: &[u8]) {
        if self.count == 0 {
            key.clone_into(&mut self.first);
        }
        key.clone_into(&mut self.last);
        self.count += 1;
    }
}

/// The newest entry of each key in the memtable and the tables.
struct Entries<'a> {
    buffered: Within<'a>,
    stored: Merge<'a>,
    next_buffered: Option<Entry<'a>>,
    next_stored: Option<Cell>,
    reverse: bool,
}

impl<'a> Entries<'a> {
    fn try_next(&mut self) -> Result<Option<Newest<'a>>, Error> {
        if self.next_buffered.is_none() {
            self.next_buffered = self.buffered.next();
        }
        if self.next_stored.is_none() {
            self.next_stored = self.stored.try_next()?;
        }
        let order = match (&self.next_buffered, &self.next_stored) {
            (Some(buffered), Some(stored)) if self.reverse => stored.key[1..].cmp(buffered.key()),
            (Some(buffered), Some(stored)) => buffered.key().cmp(&stored.key[1..]),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let stored = self.next_stored.take_if(|_| order.is_ge());
        let buffered = self.next_buffered.take_if(|_| order.is_le());
        Ok(buffered
            .map(Newest::Buffered)
            .or(stored.map(Newest::Stored)))
    }
}

enum Newest<'a> {
    Buffered(Entry<'a>),
    Stored(Cell),
}

impl Newest<'_> {
    fn key(&self) -> &[u8] {
        match self {
            Self::Buffered(entry) => entry.key(),
            Self::Stored(cell) => &cell.key[1..],
        }
    }

    fn is_tombstone(&self) -> bool {
        match self {
            Self::Buffered(entry) => entry.value().is_none(),
            Self::Stored(cell) => cell.value.get().is_none(),
        }
    }

    /// Returns the key and value of an entry that is not a tombstone.
    fn into_pair(self, copies: &mut Copies) -> (Bytes, Bytes) {
        let (key, value) = match self {
            Self::Buffered(entry) => entry.shared(),
            Self::Stored(Cell { key, value }) => {
                let key = copies.of(&key[1..]);
                match value.get() {
                    Some(small) if small.len() <= COPIED_BYTES_MAX => (key, Some(copies.of(small))),
                    _ => (key, value.into_bytes()),
                }
            }
        };
        (key, value.unwrap_or_default())
    }
}
