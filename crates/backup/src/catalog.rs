//! Decisions that need only the names of a shard's objects: how far the log reaches from a copy,
//! which times can be restored, what has expired, and the history of its keys across splits. No
//! I/O.
//!
//! A child's log continues its parent's at the split record, so the parent's objects up to that
//! record, limited to the child's keys, are the child's backup before it has one of its own. A
//! history never passes through a merge record's right shard, which has a history of its own.

use catena_proto::ids::{Epoch, LogTime, Seq, ShardId};

use crate::names::{CopyId, CopyName, PartName, Position, Seal, SegmentName};
use crate::objects::{Idle, ShardCheckpoint};
use crate::store::Listed;
use crate::timeline::{Era, Reading, Step, Timeline, is_clearly_before};

/// The finished copies and the log segments of a shard, each in ascending order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) copies: Vec<CopyName>,
    pub(crate) segments: Vec<Listed<SegmentName>>,
    /// The entries for this shard in the checkpoints of all nodes.
    pub(crate) checkpoints: Vec<ShardCheckpoint>,
    /// The jumps of the wall clock that the writers have recorded.
    pub(crate) jumps: Vec<Step>,
}

/// The log that follows a position without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogRun {
    /// The segments to replay, in order. They may overlap.
    pub(crate) segments: Vec<Listed<SegmentName>>,
    pub(crate) end: Seq,
    /// The first segment beyond a gap at `end`, if there is one.
    pub(crate) beyond: Option<SegmentName>,
}

impl LogRun {
    /// Returns the seals that the merge records follow.
    pub(crate) fn seals(&self) -> impl Iterator<Item = Seal> {
        self.segments
            .iter()
            .filter_map(|segment| segment.name.merged)
    }
}

impl Catalog {
    /// Drops all that comes after `last`.
    pub(crate) fn truncate(&mut self, last: Position) {
        let kept = self
            .segments
            .partition_point(|segment| segment.name.position() <= last);
        self.segments.truncate(kept);
        self.copies
            .retain(|copy| (copy.id.recovered, copy.ceiling) <= last);
        self.checkpoints.retain(|entry| position_of(entry) <= last);
        self.truncate_jumps(last);
    }

    /// Keeps the jumps that began before the record at `last`.
    pub(crate) fn truncate_jumps(&mut self, last: Position) {
        self.jumps.retain(|jump| jump.before.position < last);
        for jump in &mut self.jumps {
            jump.after.position = jump.after.position.min(last);
        }
    }

    pub(crate) fn timeline(&self) -> Timeline {
        let segments = self.segments.iter().map(|segment| Reading {
            position: segment.name.position(),
            at_ms: segment.name.complete_ms,
        });
        let newest = self.newest_checkpoint().map(|entry| Reading {
            position: (Epoch::new(entry.recovered), entry.reached()),
            at_ms: entry.complete_ms,
        });
        let oldest = self.copies.first();
        let floor = oldest.map(|copy| (copy.id.recovered, copy.id.floor));
        let mut jumps = self.jumps.clone();
        jumps.retain(|jump| Some(jump.after.position) >= floor);
        let since_ms = oldest.map_or(u64::MAX, |copy| copy.finished_ms);
        Timeline::new(since_ms, segments.collect(), jumps, newest)
    }

    /// Returns the segment that ends at the floor of `copy`, which was uploaded before it began.
    pub(crate) fn segment_before(&self, copy: CopyName) -> Option<SegmentName> {
        let (floor, all) = ((copy.id.recovered, copy.id.floor), &self.segments);
        let first = all.partition_point(|segment| segment.name.position() < floor);
        let names = all[first..].iter().map(|segment| segment.name);
        names
            .take_while(|name| name.position() == floor)
            .min_by_key(|name| name.complete_ms)
    }

    /// Returns the earliest time of `era` that `copy` can restore.
    fn usable_from_ms(&self, copy: CopyName, era: Era) -> u64 {
        let later = self.segment_before(copy).filter(|name| {
            era.contains(name.position()) && is_clearly_before(copy.finished_ms, name.complete_ms)
        });
        let finished_ms = later.map_or(copy.finished_ms, |name| name.complete_ms);
        era.date((copy.id.recovered, copy.ceiling), finished_ms)
            .max(era.from_ms)
    }

    /// Returns the positions at which each object or checkpoint entry starts and ends.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (Position, Position)> {
        let copies = self.copies.iter();
        let copies = copies.map(|copy| (copy.id.recovered, copy.id.floor, copy.ceiling));
        let segments = self.segments.iter().map(|segment| segment.name);
        let objects = copies.chain(segments.map(|name| (name.recovered, name.after, name.last)));
        let objects = objects.map(|(epoch, first, last)| ((epoch, first), (epoch, last)));
        objects.chain(self.checkpoints.iter().map(position_of).map(|at| (at, at)))
    }

    /// Follows the log from a copy on, up to a gap or to a merge whose right shard is not intact.
    pub(crate) fn run_of(&self, copy: CopyName, is_intact: impl Fn(Seal) -> bool) -> LogRun {
        let mut run = self.run_from(copy.id.recovered, copy.id.floor);
        let is_broken = |segment: &Listed<SegmentName>| {
            segment.name.merged.is_some_and(|seal| !is_intact(seal))
        };
        if let Some(at) = run.segments.iter().position(is_broken) {
            run.end = run.segments[at].name.after;
            run.segments.truncate(at);
        }
        run
    }

    /// Follows the log from `start` as far as it has no gap.
    pub(crate) fn run_from(&self, recovered: Epoch, start: Seq) -> LogRun {
        let is_later = |segment: &&Listed<SegmentName>| {
            segment.name.recovered == recovered && segment.name.last > start
        };
        let mut later: Vec<_> = self.segments.iter().filter(is_later).collect();
        later.sort_by_key(|segment| segment.name.after);
        let mut run = LogRun {
            segments: Vec::new(),
            end: start,
            beyond: None,
        };
        for segment in later {
            if segment.name.after > run.end {
                run.beyond = Some(segment.name);
                break;
            }
            if segment.name.last > run.end {
                run.end = segment.name.last;
                run.segments.push(*segment);
            }
        }
        run
    }

    /// Returns the latest time of `era` before which, according to the checkpoints, every
    /// acknowledged write is at or before `position`.
    pub(crate) fn confirmed_ms(&self, recovered: Epoch, position: Seq, era: Era) -> u64 {
        let entries = self.checkpoints.iter();
        let covered = entries
            .filter(|entry| entry.recovered == recovered.get() && entry.position <= position.get());
        let times =
            covered.map(|entry| era.complete_ms((recovered, entry.reached()), entry.complete_ms));
        times.fold(era.complete_ms((recovered, position), 0), u64::max)
    }

    /// Returns the spans in which a shard has been idle since `position`.
    pub(crate) fn idle_spans(&self, recovered: Epoch, position: Seq) -> impl Iterator<Item = Idle> {
        let entries = self.checkpoints.iter();
        let entries = entries.filter(move |entry| entry.recovered == recovered.get());
        let entries = entries.filter(move |entry| entry.position <= position.get());
        entries.filter_map(move |entry| entry.idle.filter(|idle| idle.last > position.get()))
    }

    /// Returns the log time at the Unix time `to_ms`, or else the latest, of a shard that has been
    /// idle since `position`. Returns zero if no checkpoint has it.
    pub(crate) fn idle_log_time(
        &self,
        recovered: Epoch,
        position: Seq,
        to_ms: Option<u64>,
    ) -> LogTime {
        let spans = self.idle_spans(recovered, position);
        let at = |idle: Idle| log_time_before(LogTime::new(idle.log_time), idle.wall_ms, to_ms);
        spans.map(at).max().unwrap_or(LogTime::ZERO)
    }

    /// Returns true if the backup knows of a state after `position`.
    pub(crate) fn has_later(&self, recovered: Epoch, position: Seq) -> bool {
        let segment = self
            .segments
            .last()
            .map(|segment| (segment.name.recovered, segment.name.last));
        let checkpoint = self.newest_checkpoint();
        let checkpoint =
            checkpoint.map(|entry| (Epoch::new(entry.recovered), Seq::new(entry.position)));
        segment.max(checkpoint) > Some((recovered, position))
    }

    /// Returns the copies from which the time `to_ms` or the latest state could be restored, newest
    /// first. `owners` are the shards that wrote the objects.
    pub(crate) fn bases_for(
        &self,
        to_ms: Option<u64>,
        era: Era,
        owners: &Owners,
    ) -> impl Iterator<Item = CopyName> {
        let to_ms = to_ms.unwrap_or(u64::MAX);
        // A copy that is newer than one of these is too new, whatever its writer's clock showed.
        let segments = self.segments.iter().map(|segment| segment.name);
        let oldest = self
            .copies
            .first()
            .map(|copy| (copy.id.recovered, copy.id.floor));
        let needed =
            segments.filter(|name| Some(name.position()) > oldest && era.contains(name.position()));
        let mut passed = Vec::from_iter(needed.filter(|name| name.complete_ms > to_ms));
        passed.dedup_by_key(|name| (name.recovered, owners.of_segment(*name)));
        let is_early_enough = move |copy: &CopyName| {
            // A parent's log goes on while its child is recovered, so that orders nothing.
            let is_later = |segment: &SegmentName| {
                (copy.id.recovered, copy.ceiling) > segment.position()
                    && (copy.id.recovered == segment.recovered
                        || owners.of_copy(*copy) == owners.of_segment(*segment))
            };
            self.usable_from_ms(*copy, era) <= to_ms && !passed.iter().any(is_later)
        };
        self.copies.iter().rev().copied().filter(is_early_enough)
    }

    /// Returns the inclusive spans of time that can be restored, in ascending order. `is_intact`
    /// tests whether a merged shard can be restored up to its seal.
    pub(crate) fn windows(&self, is_intact: impl Fn(Seal) -> bool) -> Vec<(u64, u64)> {
        let (timeline, mut spans) = (self.timeline(), Vec::new());
        for copy in &self.copies {
            let run = self.run_of(*copy, &is_intact);
            for era in timeline.eras().filter(|_| run.end >= copy.ceiling) {
                let logged = run
                    .segments
                    .last()
                    .map_or(0, |last| era.logged_ms(last.name));
                let to = logged.max(self.confirmed_ms(copy.id.recovered, run.end, era));
                let from = self.usable_from_ms(*copy, era);
                spans.extend((from <= to).then_some((from, to)));
            }
        }
        intersect(&unite(spans), &timeline.unrepeated())
    }

    /// Returns the time up to which the newest state claims to be complete, or 0. After a jump of a
    /// clock, an older state may have a later time.
    pub(crate) fn end_ms(&self) -> u64 {
        let segments = self.segments.iter().map(|segment| segment.name);
        let logged = segments.map(|name| (name.position(), name.complete_ms));
        let entries = self.checkpoints.iter();
        let confirmed = entries.map(|entry| (position_of(entry), entry.complete_ms));
        let dated = logged.chain(confirmed).filter(|(_, at_ms)| *at_ms > 0);
        dated.max().map_or(0, |(_, at_ms)| at_ms)
    }

    /// Returns the checkpoint entry with the most progress. The others may name expired objects.
    pub(crate) fn newest_checkpoint(&self) -> Option<&ShardCheckpoint> {
        let progress =
            |entry: &&ShardCheckpoint| (entry.recovered, entry.position, entry.complete_ms);
        self.checkpoints.iter().max_by_key(progress)
    }

    /// Returns the highest position that the backup mentions.
    pub(crate) fn position_max(&self) -> Seq {
        let copies = self.copies.iter().map(|copy| copy.ceiling);
        let segments = self.segments.iter().map(|segment| segment.name.last);
        let checkpoints = self
            .checkpoints
            .iter()
            .map(|entry| Seq::new(entry.position));
        copies
            .chain(segments)
            .chain(checkpoints)
            .max()
            .unwrap_or(Seq::ZERO)
    }
}

/// Returns the log time at the Unix time `to_ms`, given that it was `later` at `later_ms`. If log time
/// stopped in between, the result is too low, which never shortens a TTL.
pub(crate) fn log_time_before(later: LogTime, later_ms: u64, to_ms: Option<u64>) -> LogTime {
    let passed_ms = to_ms.map_or(0, |to_ms| later_ms.saturating_sub(to_ms));
    LogTime::new(later.get().saturating_sub(passed_ms))
}

/// Returns the highest log time that is possible at the Unix time `to_ms`, given that it was
/// `log_time` at `at_ms`. It never falls, and never runs faster than the wall clock.
pub(crate) const fn log_time_bound(log_time: LogTime, at_ms: u64, to_ms: u64) -> LogTime {
    log_time.plus_ms(to_ms.saturating_sub(at_ms))
}

pub(crate) const fn position_of(entry: &ShardCheckpoint) -> Position {
    (Epoch::new(entry.recovered), Seq::new(entry.position))
}

/// Returns the times that are in any of `spans`, as ascending spans.
pub(crate) fn unite(mut spans: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    spans.sort_unstable();
    spans.dedup_by(|later, earlier| {
        let is_joined = later.0 <= earlier.1.saturating_add(1);
        if is_joined {
            earlier.1 = earlier.1.max(later.1);
        }
        is_joined
    });
    spans
}

/// Returns the times that are in both lists of ascending spans.
pub(crate) fn intersect(ours: &[(u64, u64)], theirs: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let pairs = ours.iter().flat_map(|a| theirs.iter().map(move |b| (a, b)));
    let common = pairs.map(|(a, b)| (a.0.max(b.0), a.1.min(b.1)));
    common.filter(|(from, to)| from <= to).collect()
}

/// The times that decide which objects have expired.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    /// The earliest time that must remain restorable.
    pub(crate) cutoff_ms: u64,
    pub(crate) now_ms: u64,
}

impl Expiry {
    /// Returns the `copies` that were finished by the cutoff, of a shard that was created at
    /// `created_ms`. One that is dated before that, or before an earlier copy, may have any age. A
    /// time in the future shows nothing.
    pub(crate) fn old_copies(
        self,
        copies: impl IntoIterator<Item = CopyName>,
        created_ms: u64,
    ) -> Vec<CopyName> {
        let unless_future = |at_ms| if at_ms > self.now_ms { 0 } else { at_ms };
        let mut reached_ms = unless_future(created_ms);
        let is_old = |copy: &CopyName| {
            reached_ms = reached_ms.max(unless_future(copy.finished_ms));
            copy.finished_ms <= self.cutoff_ms && !is_clearly_before(copy.finished_ms, reached_ms)
        };
        copies.into_iter().filter(is_old).collect()
    }

    /// Returns the number of versions that precede the one that was current at the cutoff. A version
    /// from the future, or from before its predecessor, was written under a wrong clock, and expires
    /// with its successor.
    pub(crate) fn count(self, times_ms: impl Iterator<Item = u64>) -> usize {
        let old = times_ms.take_while(|at| *at <= self.cutoff_ms || *at > self.now_ms);
        let old = old.enumerate().filter(|(_, at)| *at <= self.cutoff_ms);
        old.max_by_key(|(_, at)| *at).map_or(0, |(no, _)| no)
    }
}

/// The objects of a shard that must stay so that every time from a cutoff on can be restored.
#[derive(Clone, Debug)]
pub(crate) struct Retained<'a> {
    /// The copies to keep, in ascending order; never empty.
    copies: &'a [CopyName],
}

impl<'a> Retained<'a> {
    /// Keeps the newest copy that was finished by the cutoff, and all later ones. Returns `None` if
    /// there is no copy, in which case nothing may be deleted.
    pub(crate) fn new(copies: &'a [CopyName], expiry: Expiry) -> Option<Self> {
        let copies = &copies[expiry.count(copies.iter().map(|copy| copy.finished_ms))..];
        (!copies.is_empty()).then_some(Self { copies })
    }

    /// Extends the retained objects by the parent's `copies` that the child of `split` needs for a
    /// restore. Returns `None` if all objects must stay.
    pub(crate) fn extended_for(&self, split: SegmentName, copies: &'a [CopyName]) -> Option<Self> {
        let is_before =
            |other: &CopyName| (other.id.recovered, other.ceiling) < (split.recovered, split.last);
        let expired = copies.len() - self.copies.len();
        // Without a copy from before the split, the child needs this log to reach an older shard's.
        let first = copies[..=expired].iter().rposition(is_before)?;
        let copies = &copies[first..];
        Some(Self { copies })
    }

    pub(crate) fn oldest(&self) -> CopyId {
        self.copies[0].id
    }

    pub(crate) fn keeps_copy(&self, copy: CopyName) -> bool {
        copy.id >= self.oldest()
    }

    /// The segment that ends at the oldest copy's floor stays too, because checkpoints name it.
    pub(crate) fn keeps_segment(&self, segment: SegmentName) -> bool {
        let oldest = self.oldest();
        (segment.recovered, segment.last) >= (oldest.recovered, oldest.floor)
    }

    /// Parts of an unfinished copy stay until a later copy is finished, and then for as long as a
    /// second writer may still finish it: until that later copy is the oldest one.
    pub(crate) fn keeps_part(&self, part: PartName) -> bool {
        part.copy >= self.oldest()
    }
}

pub(crate) const END: Position = (Epoch::new(u64::MAX), Seq::new(u64::MAX));

/// The shards in whose directories the objects of one history are.
#[derive(Clone, Debug)]
pub(crate) struct Owners {
    pub(crate) shard: ShardId,
    /// The ancestors, oldest first, each with the last position that the history takes from it.
    ancestors: Vec<(ShardId, Position)>,
}

impl Owners {
    pub(crate) const fn new(shard: ShardId) -> Self {
        let ancestors = Vec::new();
        Self { shard, ancestors }
    }

    /// Returns the ancestors, oldest first, and then the shard.
    pub(crate) fn all(&self) -> impl Iterator<Item = ShardId> {
        self.ancestors
            .iter()
            .map(|ancestor| ancestor.0)
            .chain([self.shard])
    }

    pub(crate) fn of_record(&self, position: Position) -> ShardId {
        let ancestor = self
            .ancestors
            .iter()
            .find(|ancestor| position <= ancestor.1);
        ancestor.map_or(self.shard, |ancestor| ancestor.0)
    }

    pub(crate) fn of_segment(&self, segment: SegmentName) -> ShardId {
        self.of_record((segment.recovered, segment.last))
    }

    /// Returns the shard under which `copy` is stored. A parent's copy that reaches the split
    /// record may lack the child's keys, or have later ones.
    pub(crate) fn of_copy(&self, copy: CopyName) -> ShardId {
        let position = (copy.id.recovered, copy.ceiling);
        let ancestor = self.ancestors.iter().find(|ancestor| position < ancestor.1);
        ancestor.map_or(self.shard, |ancestor| ancestor.0)
    }
}

/// The backup of one shard's keys.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) owners: Owners,
    /// The objects that the shard wrote.
    pub(crate) own: Catalog,
    /// The inherited objects, followed by the shard's own.
    pub(crate) catalog: Catalog,
}

impl History {
    /// Returns the history of a shard that inherits nothing.
    pub(crate) fn new(shard: ShardId, own: Catalog) -> Self {
        Self {
            owners: Owners::new(shard),
            catalog: own.clone(),
            own,
        }
    }

    /// Prepends the history of `parent` up to the split, if its record is known. The parent must
    /// have no copies that are known to lack this shard's keys.
    pub(crate) fn inherit(&mut self, parent: Self, split: Option<Position>) {
        // The split is not later than the first position that the shard's own objects mention.
        let own_start = self.own.extents().map(|(first, _)| first).min();
        let mut last = split.or(own_start).unwrap_or(END);
        let (mut catalog, owners) = (parent.catalog, parent.owners);
        catalog
            .copies
            .retain(|copy| (copy.id.recovered, copy.ceiling) < last);
        if catalog.copies.is_empty() {
            return;
        }
        // If the parent's uploads have not reached the split yet, the child's are of no use so far.
        let is_parent_behind = !catalog.has_later(last.0, last.1.prev());
        let own = if self.own.copies.is_empty() && is_parent_behind {
            last = END;
            Catalog::default()
        } else {
            self.own.clone()
        };
        // Only the split record leads from one log to the other.
        let is_inherited = |at: Position| at < last || Some(at) == split;
        let kept = catalog
            .segments
            .partition_point(|segment| is_inherited(segment.name.position()));
        catalog.segments.truncate(kept);
        catalog.truncate_jumps(last);
        // A parent that is idle at the split record is no evidence that its child is.
        catalog
            .checkpoints
            .retain(|entry| position_of(entry) < last);
        for entry in &mut catalog.checkpoints {
            // The objects that they name are checked with the parent.
            (entry.segment, entry.copy) = Default::default();
        }
        catalog.copies.extend(own.copies);
        catalog.segments.extend(own.segments);
        catalog.checkpoints.extend(own.checkpoints);
        catalog.jumps.extend(own.jumps);
        self.catalog = catalog;
        let ancestors = owners.ancestors.into_iter().chain([(owners.shard, END)]);
        self.owners.ancestors = ancestors
            .map(|(owner, end)| (owner, end.min(last)))
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::ShardId;

    use super::*;

    static OWNERS: Owners = Owners::new(ShardId::new(1));

    fn copy(floor: u64, finished_ms: u64) -> CopyName {
        let id = CopyId {
            recovered: Epoch::ZERO,
            floor: Seq::new(floor),
            started_ms: finished_ms,
        };
        CopyName {
            id,
            ceiling: id.floor,
            finished_ms,
            bytes: 0,
        }
    }

    /// A segment that is complete until ten times its last position.
    fn segment(after: u64, last: u64) -> Listed<SegmentName> {
        let name = SegmentName {
            recovered: Epoch::ZERO,
            last: Seq::new(last),
            after: Seq::new(after),
            complete_ms: 10 * last,
            child: None,
            merged: None,
        };
        Listed { name, bytes: 1 }
    }

    #[test]
    fn overlapping_segments_form_one_window_and_a_gap_splits_it() {
        let catalog = Catalog {
            copies: vec![copy(0, 5), copy(4, 45), copy(12, 125)],
            segments: [(0, 4), (4, 6), (4, 7), (6, 9), (12, 15)]
                .map(|(after, last)| segment(after, last))
                .into(),
            ..Catalog::default()
        };
        assert_eq!(catalog.windows(|_| true), [(5, 90), (125, 150)]);
        let run = catalog.run_from(Epoch::ZERO, Seq::new(5));
        assert_eq!(run.beyond, Some(segment(12, 15).name));
        assert_eq!(
            catalog.bases_for(Some(100), Era::ALL, &OWNERS).next(),
            Some(copy(4, 45))
        );
        assert_eq!(
            intersect(&catalog.windows(|_| true), &[(80, 130)]),
            [(80, 90), (125, 130)]
        );
    }

    #[test]
    fn a_copy_from_a_slow_clock_is_no_base_for_earlier_times() {
        let catalog = Catalog {
            copies: vec![copy(0, 5), copy(9, 7)],
            segments: vec![segment(0, 4), segment(4, 9)],
            ..Catalog::default()
        };
        assert_eq!(
            catalog.bases_for(Some(30), Era::ALL, &OWNERS).next(),
            Some(copy(0, 5))
        );
    }

    #[test]
    fn retention_keeps_the_copy_that_the_cutoff_needs() {
        let copies = [copy(0, 10), copy(5, 20), copy(9, 30)];
        let at = |cutoff_ms| Expiry {
            cutoff_ms,
            now_ms: 50,
        };
        let kept =
            |cutoff| Retained::new(&copies, at(cutoff)).map(|retained| retained.copies.len());
        assert_eq!(
            [0, 19, 20, 29, u64::MAX].map(kept),
            [3, 3, 2, 2, 1].map(Some)
        );
        let retained = Retained::new(&copies, at(25)).expect("copies");
        assert!(!retained.keeps_segment(segment(0, 4).name));
        assert!(retained.keeps_segment(segment(4, 5).name));
        assert!(Retained::new(&[], at(25)).is_none());
        assert_eq!(at(25).count([10, 900, 20, 30].into_iter()), 2);
        assert_eq!(at(25).count([10, 40, 20, 900].into_iter()), 0);
        assert_eq!(at(25).count([10, 20, 1, 40].into_iter()), 1);
    }

    #[test]
    fn a_copy_that_is_dated_before_its_shard_or_an_earlier_copy_is_not_old() {
        let expiry = Expiry {
            cutoff_ms: 50_000,
            now_ms: 90_000,
        };
        let copies = [copy(1, 40_000), copy(2, 10_000), copy(3, 20_000)];
        assert_eq!(expiry.old_copies(copies, 0), [copies[0]]);
        assert!(expiry.old_copies(copies, 60_000).is_empty());
        assert_eq!(expiry.old_copies(copies, 99_000), [copies[0]]);
    }
}
