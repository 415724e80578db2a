//! The ring buffer of the row cache: a queue of segments, of which the oldest is reused.
//!
//! Positions only grow, so one that lies before the first segment belongs to an evicted entry. In a
//! full ring, a *hand* moves through the oldest segment as fast as the newest one fills. It thus
//! has passed every entry by the time that segment is reused.

use std::collections::VecDeque;

/// The unit of positions and entry sizes.
pub(super) const UNIT_BYTES: usize = 8;
/// The width of a position. It lasts for 8 TiB of entries.
pub(super) const POSITION_BITS: u32 = 40;
/// The number of segments in a ring that is not large enough for more. One is evicted at a time.
const SEGMENTS_MIN: usize = 32;
/// The limits of a segment's size. A large one consists mostly of huge pages.
const SEGMENT_BYTES: [usize; 2] = [256, 32 << 20];

type Segment = Vec<u8>;

pub(super) struct Ring {
    segments: VecDeque<Segment>,
    /// The number of segments that have been evicted.
    first: u64,
    /// The base 2 logarithm of a segment's size in units.
    segment_bits: u32,
    bytes_max: usize,
    segments_max: usize,
    /// The offset of the hand in the oldest segment.
    hand: usize,
}

impl Ring {
    pub(super) fn new(bytes_max: usize) -> Self {
        let segment_bytes = (bytes_max / SEGMENTS_MIN).clamp(SEGMENT_BYTES[0], SEGMENT_BYTES[1]);
        let segment_bits = (segment_bytes / UNIT_BYTES).ilog2();
        Self {
            segments: VecDeque::new(),
            first: 0,
            segment_bits,
            bytes_max,
            segments_max: bytes_max / (UNIT_BYTES << segment_bits),
            hand: 0,
        }
    }

    const fn segment_bytes(&self) -> usize {
        UNIT_BYTES << self.segment_bits
    }

    /// Returns the least position that is not evicted.
    pub(super) const fn first_position(&self) -> u64 {
        self.first << self.segment_bits
    }

    /// Returns the index of a position's segment and its offset there.
    fn locate(&self, position: u64) -> Option<(usize, usize)> {
        let segment = (position >> self.segment_bits).checked_sub(self.first)?;
        let units = position & ((1 << self.segment_bits) - 1);
        Some((segment as usize, units as usize * UNIT_BYTES))
    }

    /// Returns the bytes from `position` to the end of its segment, unless it has been evicted.
    pub(super) fn at(&self, position: u64) -> Option<&[u8]> {
        let (segment, offset) = self.locate(position)?;
        Some(&self.segments[segment][offset..])
    }

    /// Like [`Ring::at`], for writing.
    pub(super) fn at_mut(&mut self, position: u64) -> Option<&mut [u8]> {
        let (segment, offset) = self.locate(position)?;
        Some(&mut self.segments[segment][offset..])
    }

    fn last_has_room(&self, units: u16) -> bool {
        let bytes = usize::from(units) * UNIT_BYTES;
        let last = self.segments.back();
        last.is_some_and(|last| last.len() + bytes <= self.segment_bytes())
    }

    /// Returns true if allocating `units` leaves a segment unused. The last one is the hand's,
    /// which needs room for the entries that it keeps.
    pub(super) fn has_room(&self, units: u16) -> bool {
        self.segments.len() + usize::from(!self.last_has_room(units)) < self.segments_max
    }

    /// Returns the position of the hand and the bytes from there, if it must move before `units`
    /// are allocated.
    pub(super) fn at_hand(&self, units: u16) -> Option<(u64, &[u8])> {
        let (oldest, newest) = (self.segments.front()?, self.segments.back()?);
        let due = oldest
            .len()
            .min(newest.len() + usize::from(units) * UNIT_BYTES);
        let position = self.first_position() + (self.hand / UNIT_BYTES) as u64;
        (self.segments.len() >= self.segments_max && self.hand < due)
            .then(|| (position, &oldest[self.hand..]))
    }

    /// Moves the hand past an entry of `units`.
    pub(super) const fn advance_hand(&mut self, units: u16) {
        self.hand += units as usize * UNIT_BYTES;
    }

    /// Returns the position and the space of a new entry, or `None` if no segment can hold it.
    pub(super) fn allocate(&mut self, units: u16) -> Option<(u64, &mut [u8])> {
        let bytes = usize::from(units) * UNIT_BYTES;
        if bytes > self.segment_bytes() {
            return None;
        }
        if !self.last_has_room(units) {
            let mut segment = Segment::new();
            if self.segments.len() >= self.segments_max {
                segment = self.segments.pop_front()?;
                segment.clear();
                (self.first, self.hand) = (self.first + 1, 0);
            }
            segment.try_reserve_exact(self.segment_bytes()).ok()?;
            self.segments.push_back(segment);
        }
        let number = self.first + self.segments.len() as u64 - 1;
        let last = self.segments.back_mut()?;
        let offset = last.len();
        last.resize(offset + bytes, 0);
        let position = (number << self.segment_bits) + (offset / UNIT_BYTES) as u64;
        Some((position, &mut last[offset..]))
    }

    /// Evicts all entries, and returns their memory.
    pub(super) fn clear(&mut self) -> Vec<Segment> {
        self.evict(self.segments.len())
    }

    /// Limits the ring to its full size minus `bytes`, and returns the memory beyond that.
    pub(super) fn lend(&mut self, bytes: usize) -> Vec<Segment> {
        self.segments_max = self.bytes_max.saturating_sub(bytes) / self.segment_bytes();
        self.evict(self.segments.len().saturating_sub(self.segments_max))
    }

    fn evict(&mut self, segments: usize) -> Vec<Segment> {
        if segments > 0 {
            (self.first, self.hand) = (self.first + segments as u64, 0);
        }
        self.segments.drain(..segments).collect()
    }

    /// Returns true if the positions of another segment would not fit [`POSITION_BITS`].
    pub(super) fn is_worn_out(&self) -> bool {
        self.first + self.segments.len() as u64 >= 1 << (POSITION_BITS - self.segment_bits)
    }

    /// Evicts all entries and starts at position zero. No earlier position may be used again.
    pub(super) fn restart(&mut self) {
        self.segments.clear();
        (self.first, self.hand) = (0, 0);
    }

    /// Returns the memory of the segments.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.segments.iter().map(Vec::capacity).sum()
    }

    /// Moves an empty ring to a few segments before it is worn out.
    #[cfg(test)]
    pub(super) const fn age(&mut self) {
        self.first = (1 << (POSITION_BITS - self.segment_bits)) - 5;
    }
}
