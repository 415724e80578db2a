//! The joining of a watch's streams at a merge, which the SDK and the nodes do alike.
//!
//! A watch has one stream for each shard, and two of them meet at a *seam*. Both reach the merge
//! record of their shards. The first waits there for the second, and one stream continues for both,
//! so neither streams nor resume tokens grow with the number of merges.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::config::KeyRange;
use crate::ids::{Epoch, Seq, ShardId};
use crate::watch::WatchPosition;

/// The recovery epoch of a shard's last position in a watch, which stands for no key any more. No
/// chain reaches it, and JSON numbers hold it exactly.
pub const ENDED: Epoch = Epoch::new((1 << 53) - 1);

/// The keys of one stream, and its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stream {
    /// The watched keys.
    pub range: KeyRange,
    /// The position up to which their changes have been delivered.
    pub at: WatchPosition,
}

/// The stream that continues after a merge record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The stream.
    pub stream: Stream,
    /// The shards whose positions it replaces, besides its own.
    pub ended: Vec<ShardId>,
}

/// The seams of one watch, by their keys.
#[derive(Debug)]
pub struct Seams {
    range: KeyRange,
    seams: BTreeMap<Bytes, Seam>,
}

#[derive(Debug, Default)]
struct Seam {
    /// The positions at which the left and the right stream began, if they have one yet.
    began: [Option<Seq>; 2],
    waiting: Option<Stream>,
}

impl Seams {
    /// Creates the seams of a watch of `range`.
    #[must_use]
    pub const fn new(range: KeyRange) -> Self {
        let seams = BTreeMap::new();
        Self { range, seams }
    }

    /// Returns true if a stream of `range` has the first key of the watch.
    #[must_use]
    pub fn is_first(&self, range: &KeyRange) -> bool {
        range.start == self.range.start
    }

    /// Records that a stream of `range` begins after `seq`. Call it for every stream, as soon as
    /// that has a position.
    pub fn begin(&mut self, range: &KeyRange, seq: Seq) {
        for (side, key) in self.sides(range).into_iter().enumerate() {
            if let Some(key) = key {
                self.seams.entry(key).or_default().began[side] = Some(seq);
            }
        }
    }

    /// Returns the seams of which a stream of `range` is the left and the right side.
    fn sides(&self, range: &KeyRange) -> [Option<Bytes>; 2] {
        let end = range.end.clone().filter(|_| range.end != self.range.end);
        [end, (!self.is_first(range)).then(|| range.start.clone())]
    }

    /// Handles a stream that is at the record with which `shard` has taken over the keys from
    /// `start` on. Returns the stream that continues, or `None` if its neighbor must arrive first.
    ///
    /// A neighbor that began after that record never arrives. Both streams then continue, and the
    /// right one keeps the ID of its retired shard.
    pub fn arrive(&mut self, mut stream: Stream, shard: ShardId, start: &Bytes) -> Option<Joined> {
        let mut ended = vec![stream.at.shard];
        let sides = self.sides(&stream.range);
        if let Some(side) = sides.iter().position(|key| key.as_ref() == Some(start)) {
            let (seam, seq) = (self.seams.entry(start.clone()).or_default(), stream.at.seq);
            if let Some(other) = seam.waiting.take_if(|other| other.at.seq == seq) {
                self.seams.remove(start);
                ended.push(other.at.shard);
                match side {
                    0 => stream.range.end = other.range.end,
                    _ => (stream.range.start, stream.at) = (other.range.start, other.at),
                }
            } else if seam.began[1 - side].is_some_and(|began| began < seq) {
                seam.waiting = Some(stream);
                return None;
            }
        }
        if self.is_first(&stream.range) {
            stream.at.shard = shard;
        }
        ended.retain(|shard| *shard != stream.at.shard);
        self.begin(&stream.range, stream.at.seq);
        Some(Joined { stream, ended })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange {
            start: start.into(),
            end: Some(end.into()),
        }
    }

    fn stream(shard: u64, seq: u64, start: &'static str, end: &'static str) -> Stream {
        let (shard, seq) = (ShardId::new(shard), Seq::new(seq));
        Stream {
            range: keys(start, end),
            at: WatchPosition {
                shard,
                seq,
                recovered: None,
            },
        }
    }

    fn joined(stream: Stream, ended: &[u64]) -> Option<Joined> {
        let ended = ended.iter().copied().map(ShardId::new).collect();
        Some(Joined { stream, ended })
    }

    /// Lets a stream arrive at the record with which shard 1 takes over the keys from `m` on.
    fn arrive(seams: &mut Seams, stream: Stream) -> Option<Joined> {
        seams.arrive(stream, ShardId::new(1), &"m".into())
    }

    #[test]
    fn two_streams_join_in_either_order_and_leave_no_seam() {
        let mut seams = Seams::new(keys("b", "x"));
        for round in 1..100 {
            let at = 10 * round;
            let mut halves = [stream(1, at, "b", "m"), stream(1 + round, at, "m", "x")];
            halves.rotate_left(usize::from(round % 2 == 0));
            for half in &halves {
                seams.begin(&half.range, Seq::new(at - 5));
            }
            let results = halves.map(|half| arrive(&mut seams, half));
            let both = joined(stream(1, at, "b", "x"), &[1 + round]);
            assert_eq!(results, [None, both]);
            assert!(seams.seams.is_empty());
        }
    }

    #[test]
    fn a_stream_without_a_neighbor_continues_in_the_left_shard() {
        for (shard, start, end, ended) in [(1, "b", "m", &[][..]), (2, "m", "x", &[2])] {
            let mut seams = Seams::new(keys(start, end));
            let next = arrive(&mut seams, stream(shard, 9, start, end));
            assert_eq!(next, joined(stream(1, 9, start, end), ended));
        }
    }

    #[test]
    fn no_stream_waits_for_a_neighbor_that_may_be_past_the_record() {
        let (left, right) = (stream(1, 9, "b", "m"), stream(2, 9, "m", "x"));
        for left_began in [None, Some(9), Some(12)] {
            let mut seams = Seams::new(keys("b", "x"));
            seams.begin(&right.range, Seq::new(3));
            if let Some(seq) = left_began {
                seams.begin(&left.range, Seq::new(seq));
            }
            for stream in [&right, &left] {
                let next = arrive(&mut seams, stream.clone());
                assert_eq!(next, joined(stream.clone(), &[]));
            }
        }
    }
}
