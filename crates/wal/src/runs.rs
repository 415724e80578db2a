//! Reads of a shard's records by their origin, even after a reset has discarded them.
//!
//! A reset frees no space, so its records stay readable until their segments are trimmed. The
//! records between two resets are a *run*.

use std::ops::RangeInclusive;

use catena_proto::ids::{Origin, Seq, ShardId};

use crate::disk::Disk;
use crate::entry::StoredGroup;
use crate::error::ReadError;
use crate::index::{Extent, ShardIndex};
use crate::log::Log;
use crate::read::WINDOW_BYTES;

/// The bytes of segments after which a read begins no further extent. Appends wait for a read, and
/// a few records of one shard can be spread over the whole log.
const SCAN_BYTES_MAX: u64 = 512 << 10;

/// The reads of runs. They are a trait so that they stay outside the public interface of [`Log`].
pub trait Runs {
    /// Returns for each run of a shard its positions, and its origins with their first positions.
    fn runs(&self, shard: ShardId)
    -> impl Iterator<Item = (RangeInclusive<Seq>, &[(Origin, Seq)])>;

    /// Reads the first groups of `range`, or with `from_end` the last ones, from a run whose record
    /// at that end has `origin`. The groups may extend beyond the range. Also returns the segment
    /// of the newest one.
    ///
    /// # Errors
    /// As [`Log::read`].
    fn read_run(
        &self,
        shard: ShardId,
        origin: Origin,
        range: RangeInclusive<Seq>,
        from_end: bool,
    ) -> Result<Option<(Vec<StoredGroup>, u32)>, ReadError>;

    /// Returns the numbers of the segments. Only the last one is still written.
    #[must_use]
    fn segment_numbers(&self) -> RangeInclusive<u32>;
}

impl<D: Disk> Runs for Log<D> {
    fn runs(
        &self,
        shard: ShardId,
    ) -> impl Iterator<Item = (RangeInclusive<Seq>, &[(Origin, Seq)])> {
        self.run_indexes(shard)
            .map(|run| (run.start.next()..=run.end(), &run.spans[..]))
    }

    fn read_run(
        &self,
        shard: ShardId,
        origin: Origin,
        range: RangeInclusive<Seq>,
        from_end: bool,
    ) -> Result<Option<(Vec<StoredGroup>, u32)>, ReadError> {
        let (first, last) = range.into_inner();
        let seq = if from_end { last } else { first };
        let Some(run) = self
            .run_indexes(shard)
            .find(|run| run.start < seq && seq <= run.end() && run.origin_at(seq) == Some(origin))
        else {
            return Ok(None);
        };
        let extents = &run.extents[run.extents.partition_point(|extent| extent.last < first)..];
        let extents = &extents[..extents.partition_point(|extent| extent.first <= last)];
        let extents = if from_end {
            &extents[extents.len() - scanned_count(extents.iter().rev())..]
        } else {
            &extents[..scanned_count(extents.iter())]
        };
        let groups = self.read_extents(shard, extents, first.prev(), usize::MAX)?;
        Ok(extents.last().map(|newest| (groups, newest.segment)))
    }

    fn segment_numbers(&self) -> RangeInclusive<u32> {
        self.segments.front().map_or(0, |oldest| oldest.number)..=self.next.segment
    }
}

impl<D: Disk> Log<D> {
    fn run_indexes(&self, shard: ShardId) -> impl Iterator<Item = &ShardIndex> {
        let current = self.index.get(&shard).into_iter();
        current
            .flat_map(|index| std::iter::once(index).chain(&index.discarded))
            .filter(|run| !run.extents.is_empty())
    }
}

/// Returns the number of `extents` that one read covers.
fn scanned_count<'a>(extents: impl Iterator<Item = &'a Extent>) -> usize {
    let mut scanned = 0;
    let has_room = |extent: &&Extent| {
        let before = scanned;
        scanned += extent.bytes.max(u64::from(extent.to - extent.from)) + WINDOW_BYTES as u64;
        before < SCAN_BYTES_MAX
    };
    extents.take_while(has_room).count()
}
