//! The in-memory index that locates each shard's records. It is sparse: one extent per region of a
//! segment, not one entry per group.
//!
//! The frames of all shards are interleaved, so an extent may consist mostly of other shards'. It
//! therefore lists the *stretches* that have its own. Otherwise, reading each of 64 shards would
//! read the whole log 64 times.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use catena_proto::ids::{LogGeneration, Origin, Seq, ShardId};
use catena_proto::record::ORIGIN_NONE;

use crate::frame::{ALIGN, Kind, Position};

/// Maximum span of an extent. It bounds how far a read scans to find its first record.
const EXTENT_BYTES_MAX: u32 = 1 << 20;

/// The shortest distance between two groups that a read skips. Scanning less is as cheap as another
/// call, and each skip takes memory.
const SKIP_BYTES_MIN: u32 = 8 << 10;

/// A range of an extent that begins and ends with one of its groups: its distance from the start of
/// the extent, and its length, both in units of [`ALIGN`]. They share four bytes, because a log may
/// have millions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stretch(u32);

impl Stretch {
    const UNIT: u32 = ALIGN as u32;
    /// The bits that the largest distance leaves for the length.
    const LEN_BITS: u32 = u32::BITS - (EXTENT_BYTES_MAX / Self::UNIT).ilog2();

    /// Returns `None` if the range is too long. Little would be gained by a skip after it.
    fn new(extent_from: u32, range: &Range<u32>) -> Option<Self> {
        let distance = (range.start - extent_from) / Self::UNIT;
        let len = (range.end - range.start).div_ceil(Self::UNIT);
        (len < 1 << Self::LEN_BITS).then_some(Self(distance << Self::LEN_BITS | len))
    }

    const fn range(self, extent_from: u32) -> Range<u32> {
        let start = extent_from + (self.0 >> Self::LEN_BITS) * Self::UNIT;
        start..start + self.0 % (1 << Self::LEN_BITS) * Self::UNIT
    }
}

/// A run of consecutive records of one shard within one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) segment: u32,
    /// Offset of the first group's frame.
    pub(crate) from: u32,
    /// Offset of the last group's frame.
    pub(crate) to: u32,
    pub(crate) first: Seq,
    /// The last valid seq. Later records in the extent's frames were truncated.
    pub(crate) last: Seq,
    /// Total size of the extent's frames.
    pub(crate) bytes: u64,
    /// True if a truncation or a hole ended the extent, so the next group starts a new one.
    sealed: bool,
    /// The stretches before the last one.
    earlier: Vec<Stretch>,
    /// The offsets of the last stretch, which may still grow.
    latest: Range<u32>,
}

impl Extent {
    /// Returns the ranges of the segment that have all the extent's groups, in order.
    pub(crate) fn stretches(&self) -> impl Iterator<Item = Range<u32>> {
        let earlier = self.earlier.iter().map(|stretch| stretch.range(self.from));
        earlier.chain([self.latest.clone()])
    }

    fn push(&mut self, frame: Range<u32>, last: Seq) {
        if frame.start.saturating_sub(self.latest.end) >= SKIP_BYTES_MIN
            && let Some(stretch) = Stretch::new(self.from, &self.latest)
        {
            self.earlier.push(stretch);
            self.latest.start = frame.start;
        }
        self.latest.end = frame.end;
        self.to = frame.start;
        self.last = last;
        self.bytes += u64::from(frame.end - frame.start);
    }

    const fn first_at(&self) -> Position {
        Position {
            segment: self.segment,
            offset: self.from,
        }
    }

    const fn last_at(&self) -> Position {
        Position {
            segment: self.segment,
            offset: self.to,
        }
    }
}

/// The index of one shard.
///
/// Invariants: `extents` are contiguous from `start` and ordered by position; `spans` begin at or
/// before the first retained record; `anchor_segment` and `meta_segment` hold a frame with the
/// newest generation and the newest metadata.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardIndex {
    /// True once a record, truncation or reset has established `start`.
    pub(crate) anchored: bool,
    /// The log holds the records after this seq.
    pub(crate) start: Seq,
    pub(crate) extents: Vec<Extent>,
    /// The origins of the records, in order, each with its first seq.
    pub(crate) spans: Vec<(Origin, Seq)>,
    /// The records that each reset has discarded, for as long as their segments exist.
    pub(crate) discarded: Vec<Self>,
    pub(crate) generation: LogGeneration,
    pub(crate) meta: Option<Bytes>,
    /// The number of the shard's newest frame.
    pub(crate) frame_no: u32,
    /// The segment of the newest metadata.
    pub(crate) meta_segment: Option<u32>,
    /// The segment of the newest `Cut`, `Reset` or `Loss`.
    pub(crate) anchor_segment: Option<u32>,
    /// True if corruption was reported to the replica, and it has not written its metadata since.
    pub(crate) corrupt: bool,
    /// Scratch space for validation: the number of an append, and the shard's end within it.
    pub(crate) pending_end: (u64, Seq),
}

impl ShardIndex {
    /// Returns the seq of the last record.
    pub(crate) fn end(&self) -> Seq {
        self.extents.last().map_or(self.start, |e| e.last)
    }

    /// Returns true if the log has no records, position or metadata for the shard.
    pub(crate) const fn is_blank(&self) -> bool {
        !self.anchored && self.meta.is_none()
    }

    /// Adjusts a frame before it is written: a truncation is clamped to the shard's end, and a
    /// `Loss` describes the current index.
    pub(crate) fn normalize(&self, kind: Kind) -> Kind {
        match kind {
            Kind::Cut { after } => Kind::Cut {
                after: after.min(self.end()),
            },
            Kind::Loss { .. } => self.loss(),
            kind => kind,
        }
    }

    /// Applies a frame of `bytes` total length. The caller stores the payload of a `Meta` frame.
    pub(crate) fn apply(
        &mut self,
        kind: Kind,
        generation: LogGeneration,
        at: Position,
        bytes: usize,
    ) {
        self.raise_generation(generation);
        match kind {
            Kind::Group {
                origin,
                first,
                last,
            } => self.group(at, bytes, origin, (first, last)),
            Kind::Cut { after } => {
                self.truncate(after);
                self.anchor_segment = Some(at.segment);
            }
            Kind::Reset { base, origin, .. } => {
                self.reset(base, origin);
                self.anchor_segment = Some(at.segment);
            }
            Kind::Meta => {
                self.meta_segment = Some(at.segment);
                self.corrupt = false;
            }
            Kind::Loss {
                end,
                origin,
                intact_to,
            } => {
                if self.truncate_to_frame(intact_to) && self.end() >= end {
                    self.truncate(end);
                } else {
                    // The intact records were trimmed, or there were none.
                    self.reset(end, origin);
                }
                self.anchor_segment = Some(at.segment);
                self.corrupt = true;
            }
            Kind::End | Kind::Mark | Kind::Settled => {}
        }
    }

    pub(crate) fn raise_generation(&mut self, generation: LogGeneration) {
        self.generation = self.generation.max(generation);
    }

    fn group(&mut self, at: Position, bytes: usize, origin: Origin, (first, last): (Seq, Seq)) {
        if !self.anchored {
            // Earlier records were trimmed. The engine's applied position reveals whether too many
            // are gone.
            self.start = first.prev();
            self.anchored = true;
        }
        if self.spans.last().is_none_or(|(o, _)| *o != origin) {
            self.spans.push((origin, first));
        }
        let frame = at.offset..at.offset + bytes as u32;
        if let Some(e) = self.extents.last_mut() {
            if !e.sealed && e.segment == at.segment && at.offset - e.from < EXTENT_BYTES_MAX {
                return e.push(frame, last);
            }
            e.earlier.shrink_to_fit();
        }
        self.extents.push(Extent {
            segment: at.segment,
            from: at.offset,
            to: at.offset,
            first,
            last,
            bytes: bytes as u64,
            sealed: false,
            earlier: Vec::new(),
            latest: frame,
        });
    }

    fn truncate(&mut self, after: Seq) {
        let keep = self.extents.partition_point(|e| e.first <= after);
        self.extents.truncate(keep);
        if let Some(last) = self.extents.last_mut() {
            last.last = last.last.min(after);
            last.sealed = true;
        }
        let keep = self.spans.partition_point(|(_, first)| *first <= after);
        self.spans.truncate(keep);
        if !self.anchored || after < self.start {
            // All retained records are discarded: the log is empty and starts after `after`.
            self.start = after;
            self.anchored = true;
        }
    }

    /// Returns a `Loss` frame that declares the indexed records to be the only intact ones.
    pub(crate) fn loss(&self) -> Kind {
        let end = self.end();
        Kind::Loss {
            end,
            origin: self.origin_at(end).unwrap_or(ORIGIN_NONE),
            intact_to: self
                .extents
                .last()
                .map_or_else(Position::default, Extent::last_at),
        }
    }

    /// Drops the extents that start after `at`. Returns true if the frame at `at` is still indexed.
    pub(crate) fn truncate_to_frame(&mut self, at: Position) -> bool {
        let intact = self.extents.partition_point(|e| e.first_at() <= at);
        self.extents.truncate(intact);
        self.extents.last().is_some_and(|e| e.last_at() >= at)
    }

    /// Forgets all records and the start position.
    pub(crate) fn forget_records(&mut self) {
        self.extents.clear();
        self.spans.clear();
        self.start = Seq::ZERO;
        self.anchored = false;
    }

    fn reset(&mut self, base: Seq, origin: Origin) {
        if !self.extents.is_empty() {
            self.discarded.push(Self {
                start: self.start,
                extents: std::mem::take(&mut self.extents),
                spans: std::mem::take(&mut self.spans),
                ..Self::default()
            });
        }
        self.spans.clear();
        // A copy-forward may not know the origin of the record at `base`; then no span is added.
        // Seq zero has no origin, whatever an older log claims.
        if base == Seq::ZERO {
            self.spans.push((ORIGIN_NONE, base));
        } else if origin != ORIGIN_NONE {
            self.spans.push((origin, base));
        }
        self.start = base;
        self.anchored = true;
    }

    /// Closes the last extent, so that the next group starts a new one.
    pub(crate) fn seal(&mut self) {
        if let Some(last) = self.extents.last_mut() {
            last.sealed = true;
        }
    }

    /// Drops the extents in the oldest segment. Returns true if there were any.
    pub(crate) fn drop_segment(&mut self, segment: u32) -> bool {
        self.discarded.retain_mut(|run| {
            run.drop_segment(segment);
            !run.extents.is_empty()
        });
        let gone = self.extents.partition_point(|e| e.segment <= segment);
        let Some(last) = gone.checked_sub(1).and_then(|i| self.extents.get(i)) else {
            return false;
        };
        self.start = last.last;
        self.extents.drain(..gone);
        let keep = self
            .spans
            .partition_point(|(_, first)| *first <= self.start)
            .saturating_sub(1);
        self.spans.drain(..keep);
        true
    }

    /// Returns the origin of a retained record, or of the record at `start` if it is known.
    pub(crate) fn origin_at(&self, seq: Seq) -> Option<Origin> {
        let next = self.spans.partition_point(|(_, first)| *first <= seq);
        Some(self.spans.get(next.checked_sub(1)?)?.0)
    }
}

/// The indexes of all shards.
pub(crate) type Index = BTreeMap<ShardId, ShardIndex>;

#[cfg(test)]
mod tests {
    use catena_proto::ids::{Epoch, Incarnation};

    use super::*;

    const G: LogGeneration = LogGeneration::ZERO;

    fn group(first: u64, last: u64, epoch: u64) -> Kind {
        Kind::Group {
            origin: origin(epoch),
            first: Seq::new(first),
            last: Seq::new(last),
        }
    }

    fn origin(epoch: u64) -> Origin {
        Origin {
            epoch: Epoch::new(epoch),
            incarnation: Incarnation::new(1),
        }
    }

    fn at(segment: u32, offset: u32) -> Position {
        Position { segment, offset }
    }

    #[test]
    fn an_extent_closes_at_its_size_limit_and_at_the_end_of_a_segment() {
        let mut index = ShardIndex::default();
        index.apply(group(1, 1, 1), G, at(1, 64), 100);
        index.apply(group(2, 2, 1), G, at(1, 164), 100);
        assert_eq!(index.extents.len(), 1);
        index.apply(group(3, 3, 1), G, at(1, 64 + EXTENT_BYTES_MAX), 100);
        index.apply(group(4, 4, 1), G, at(2, 64), 100);
        assert_eq!(index.extents.len(), 3);
        assert_eq!((index.start, index.end()), (Seq::ZERO, Seq::new(4)));
    }

    #[test]
    fn truncating_below_the_trim_point_moves_the_start_back() {
        let mut index = ShardIndex::default();
        index.apply(group(8, 10, 1), G, at(2, 64), 100);
        assert_eq!(index.start, Seq::new(7));
        let generation = LogGeneration::new(3);
        let cut = Kind::Cut { after: Seq::new(5) };
        index.apply(cut, generation, at(2, 164), 80);
        assert_eq!((index.start, index.end()), (Seq::new(5), Seq::new(5)));
        assert_eq!(index.generation, generation);
        assert!(index.spans.is_empty());
    }

    #[test]
    fn dropping_a_segment_keeps_the_origin_of_the_record_at_the_start() {
        let mut index = ShardIndex::default();
        index.apply(group(1, 2, 1), G, at(1, 64), 100);
        index.apply(group(3, 4, 2), G, at(1, 164), 100);
        index.apply(group(5, 6, 3), G, at(2, 64), 100);
        assert!(index.drop_segment(1));
        assert!(!index.drop_segment(1));
        assert_eq!(index.start, Seq::new(4));
        assert_eq!(
            index.spans,
            [(origin(2), Seq::new(3)), (origin(3), Seq::new(5))]
        );
        assert_eq!(index.origin_at(Seq::new(4)), Some(origin(2)));
        assert_eq!(index.origin_at(Seq::new(6)), Some(origin(3)));
    }

    #[test]
    fn seqs_before_the_retained_records_have_no_origin() {
        let mut index = ShardIndex::default();
        index.apply(group(8, 10, 1), G, at(2, 64), 100);
        assert_eq!(index.origin_at(Seq::new(7)), None);
        assert_eq!(index.origin_at(Seq::new(8)), Some(origin(1)));
    }
}
