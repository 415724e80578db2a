//! Finds the copy and the log position of one shard for a restore, and reads every object that the
//! restore will need.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, LogTime, NodeId, Seq, ShardId};
use catena_proto::record::Effect;
use catena_proto::transaction::TransactionRecord;
use futures::StreamExt;
use parking_lot::Mutex;

use super::fetch::{CopyCheck, LogSegment};
use super::ledger::{InvalidTransaction, Ledger, Merge};
use super::timestamps::{Date, Timestamps, writes_nothing};
use super::{Backup, unless_unavailable};
use crate::catalog::{Catalog, History, LogRun, Owners, log_time_before, log_time_bound};
use crate::names::{CopyName, PartName, Position, Seal, SegmentName, ShardObject};
use crate::store::BackupError;
use crate::timeline::{Era, is_clearly_before};

/// The state to which one shard will be restored.
#[derive(Clone, Debug)]
pub struct ShardPlan {
    /// The shard, in the old cluster.
    pub shard: ShardId,
    /// The last record that is replayed.
    pub position: Seq,
    /// Every write that was acknowledged before this Unix time is included.
    pub complete_ms: u64,
    /// The latest Unix time that the whole backup mentions.
    pub(super) newest_ms: u64,
    /// The keys to restore. The copy and the log may have more.
    pub range: KeyRange,
    pub(super) owners: Owners,
    pub(super) copy: CopyName,
    /// The parts of the copy that were checked. They have the keys of `range`.
    pub(super) parts: Arc<[PartName]>,
    /// The log time at the restored time, if the log has any record after the copy's floor.
    pub(super) log_time: LogTime,
    /// An upper bound of the true log time then, if a dated record gives one. A shard that is idle
    /// may log nothing, so `log_time` can be far too low.
    pub(super) log_time_max: Option<LogTime>,
    /// The effects of the decided transactions that are unresolved at `position`, each with the
    /// position of its prepare.
    pub(super) decided: Arc<[(Seq, Effect)]>,
    /// The prepares and decisions that are open at `position`.
    pub(super) open: Arc<BTreeMap<Seq, TransactionRecord>>,
    /// The child and its first key, if the record at `position` is a split.
    pub(super) split: Option<(ShardId, Bytes)>,
    /// The merge records after the copy's floor and up to `position`, oldest first.
    pub(super) merges: Arc<[Merge]>,
    /// The plans of the right shards of `merges`, and of the shards that were merged into those.
    pub(super) merged: Arc<BTreeMap<Seal, Arc<ShardPlan>>>,
}

impl ShardPlan {
    /// Returns the error for a log that has become shorter since it was planned.
    pub(super) fn deleted_after(&self, position: Seq) -> BackupError {
        let shard = self.shard;
        BackupError::NotCovered(format!(
            "the log of shard {shard} after seq {position} has been deleted"
        ))
    }

    /// Returns the copy and the last record, each with the shard that wrote it.
    fn sources(&self) -> (ShardId, CopyName, ShardId, Seq) {
        let (copy, owners) = (self.copy, &self.owners);
        let last = owners.of_record((copy.id.recovered, self.position));
        (owners.of_copy(copy), copy, last, self.position)
    }

    /// Returns true if the plans restore only a part of some batches from before their shards' split.
    #[must_use]
    pub fn may_divide_batches(&self, other: &Self) -> bool {
        self.lacks_shared_write(other) || other.lacks_shared_write(self)
    }

    /// Returns true if `other` includes a write from before the two shards were split, and this plan
    /// ends before it.
    fn lacks_shared_write(&self, other: &Self) -> bool {
        // The last shared record is the split, which changes no row.
        let after_next = (self.copy.id.recovered, Seq::new(self.position.get() + 2));
        self.position < other.position
            && self.owners.of_record(after_next) == other.owners.of_record(after_next)
    }

    /// Takes over the keys of the plan that follows if both restore one state of one shard, as the
    /// two halves do at a time before their split.
    pub(super) fn absorb(&mut self, next: &Self) -> bool {
        let sources @ (_, _, shard, _) = self.sources();
        if sources != next.sources() || self.range.end.as_ref() != Some(&next.range.start) {
            return false;
        }
        (self.shard, self.range.end) = (shard, next.range.end.clone());
        self.complete_ms = self.complete_ms.min(next.complete_ms);
        true
    }
}

/// The state of one shard that a restore asks for.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) to_ms: Option<u64>,
    /// The position that completes the request, whatever its time.
    pub(super) last: Option<Position>,
    /// The keys of the whole restore; `None` if only the log is needed.
    pub(super) range: Option<&'a KeyRange>,
    /// The latest forced thaw before that time. Older objects do not show what it lost.
    pub(super) forced_thaw: Epoch,
}

/// The objects already read, so that the halves of a split need not read them again: by owner, by
/// copy, and by whether its parts were read.
#[derive(Default)]
pub(super) struct Checks(Mutex<BTreeMap<(ShardId, CopyName, bool), SharedCheck>>);

/// A shard holds the lock while it reads, so that the other half of a split waits for the result.
type SharedCheck = Arc<tokio::sync::Mutex<Checked>>;

#[derive(Default)]
struct Checked {
    copy: Option<CopyCheck>,
    /// A scan that passed a time, with that time, the segment in which it did and its owner.
    scan: Option<(Scan, Option<u64>, SegmentName, ShardId)>,
}

/// The result of planning one shard.
#[derive(Default)]
pub(super) struct Planned {
    /// `None` if nothing can be restored.
    pub(super) plan: Option<(ShardPlan, Ledger)>,
    pub(super) problems: Vec<BackupError>,
    /// The problems of newer copies, which an older copy and its log make up for.
    pub(super) bypassed: Vec<BackupError>,
}

/// The result of scanning the log that follows a copy.
#[derive(Clone)]
struct Scan {
    plan: ShardPlan,
    ledger: Ledger,
    /// The era of the requested time.
    era: Era,
    timestamps: Timestamps,
    /// True if a record after the end of the scan may be earlier than the requested time.
    is_ambiguous: bool,
    /// True if the scan ended at a record that is later than the requested time.
    has_passed_target: bool,
    /// The position and the log time before the last records, if those write nothing and may be
    /// later than the requested time. The plan ends there unless a later record is early enough.
    undated: Option<(Seq, LogTime)>,
    /// The unreadable segment that ended the scan.
    broken: Option<BackupError>,
    /// The writer of the last object.
    writer: NodeId,
}

impl Scan {
    /// Advances over the segment's records up to the time `to_ms`.
    fn advance(
        &mut self,
        segment: &LogSegment,
        to_ms: Option<u64>,
    ) -> Result<(), InvalidTransaction> {
        let (plan, era) = (&mut self.plan, self.era);
        self.writer = segment.writer;
        self.timestamps.begin(segment);
        // The segment's writes were committed after that time, whatever their timestamps show.
        let is_late = to_ms.is_some_and(|to| is_clearly_before(to, segment.pending_until_ms));
        for record in segment.groups.iter().flat_map(|group| group.views()) {
            if record.seq <= plan.position {
                continue;
            }
            let position = (segment.name.recovered, record.seq);
            let date = if era.contains(position) {
                self.timestamps.date(&record)
            } else {
                Some(Date::exactly(
                    era.date(position, record.wall_ms().unwrap_or(0)),
                ))
            };
            let mut timestamp = date.map(|date| date.earliest_ms);
            if is_late
                && era.contains(position)
                && (self.has_passed_target || !writes_nothing(&record))
            {
                timestamp = timestamp.map(|at_ms| at_ms.max(segment.pending_until_ms));
            }
            if self.has_passed_target {
                self.is_ambiguous |= timestamp
                    .zip(to_ms)
                    .is_some_and(|(at, to)| is_clearly_before(at, to));
                continue;
            }
            // A head without a backup writes no timestamps.
            let passed = to_ms.filter(|to| timestamp.unwrap_or(segment.read_ms) > *to);
            let known_ms = plan.complete_ms.max(segment.pending_until_ms);
            let is_unsure = date.zip(to_ms).is_some_and(|(date, to)| date.straddles(to));
            if is_unsure && record.seq > plan.copy.ceiling && !writes_nothing(&record) {
                (plan.complete_ms, self.is_ambiguous, self.has_passed_target) =
                    (known_ms, true, true);
                break;
            }
            if let Some((at_ms, to_ms)) = timestamp.zip(to_ms) {
                let bound = log_time_bound(record.header.at, at_ms, to_ms);
                let earlier = plan.log_time_max.filter(|_| passed.is_some());
                plan.log_time_max = Some(earlier.map_or(bound, |earlier| earlier.min(bound)));
            }
            match passed.filter(|_| record.seq > plan.copy.ceiling) {
                None => self.undated = None,
                Some(to) if timestamp.is_none() && known_ms < to && writes_nothing(&record) => {
                    self.undated.get_or_insert((plan.position, plan.log_time));
                }
                Some(to) => {
                    plan.complete_ms = timestamp.map_or(known_ms, |_| to);
                    // One record that covers several positions stands for a time in which the shard
                    // was idle, and its TTLs ran down.
                    if let Some(timestamp) = timestamp.filter(|_| record.seq > plan.position.next())
                    {
                        plan.log_time =
                            log_time_before(record.header.at, timestamp, to_ms).max(plan.log_time);
                    }
                    self.has_passed_target = true;
                    continue;
                }
            }
            plan.log_time = self.ledger.push(&record, segment)?;
            plan.position = record.seq;
        }
        if !self.has_passed_target {
            plan.complete_ms = era.logged_ms(segment.name);
        }
        Ok(())
    }
}

fn ambiguous(shard: ShardId) -> BackupError {
    BackupError::NotCovered(format!(
        "a jump of a wall clock has made that time ambiguous in shard {shard}; --partial restores \
         a state from before the jump"
    ))
}

impl Backup {
    /// Plans the restore of `keys`, of which the shard may lack some at that time.
    pub(super) async fn plan_shard(
        &self,
        history: &History,
        keys: &KeyRange,
        request: Request<'_>,
        checks: &Checks,
    ) -> Result<Planned, BackupError> {
        let timeline = history.catalog.timeline();
        let era = timeline.era_of(request.to_ms);
        let is_ambiguous = request
            .to_ms
            .is_some_and(|to_ms| timeline.is_ambiguous(to_ms));
        let request = Request {
            to_ms: request.to_ms.map(|to_ms| to_ms.min(era.to_ms)),
            ..request
        };
        let mut planned = self.plan_in(era, history, keys, request, checks).await?;
        if is_ambiguous {
            planned.problems.insert(0, ambiguous(history.owners.shard));
        }
        Ok(planned)
    }

    /// Returns the state of dating at the floor of `copy`. A restore can do without that segment.
    async fn timestamps_at(
        &self,
        history: &History,
        copy: CopyName,
        era: Era,
    ) -> Result<Timestamps, BackupError> {
        let before = history.catalog.segment_before(copy);
        let Some(name) = before.filter(|name| era.contains(name.position())) else {
            return Ok(Timestamps::default());
        };
        let read = self.segment(history.owners.of_segment(name), name).await;
        Ok(unless_unavailable(read)?
            .as_ref()
            .map(|segment| Timestamps::default().after(segment))
            .unwrap_or_default())
    }

    /// Tries the copies from the newest one that is old enough, until one is intact.
    async fn plan_in(
        &self,
        era: Era,
        history: &History,
        keys: &KeyRange,
        request: Request<'_>,
        checks: &Checks,
    ) -> Result<Planned, BackupError> {
        let (catalog, to_ms) = (&history.catalog, request.to_ms);
        let (mut planned, mut newest) = (Planned::default(), None);
        for copy in catalog.bases_for(to_ms, era, &history.owners) {
            let key @ (owner, ..) = (history.owners.of_copy(copy), copy, request.range.is_some());
            let checked = Arc::clone(checks.0.lock().entry(key).or_default());
            let mut checked = checked.lock().await;
            let check = match checked.copy.take() {
                Some(check) => check,
                None => self.check_copy(owner, copy, request.range).await?,
            };
            let manifest = match checked.copy.insert(check) {
                CopyCheck::Intact(manifest) => manifest,
                CopyCheck::Corrupt(found) => {
                    newest = newest.or(Some((copy.id.recovered, copy.ceiling)));
                    planned.problems.extend_from_slice(found);
                    continue;
                }
            };
            let timestamps = match to_ms {
                Some(_) => self.timestamps_at(history, copy, era).await?,
                None => Timestamps::default(),
            };
            let start = Scan {
                plan: ShardPlan {
                    shard: history.owners.shard,
                    range: keys.clone(),
                    owners: history.owners.clone(),
                    position: copy.id.floor,
                    complete_ms: 0,
                    newest_ms: 0,
                    copy,
                    parts: manifest.parts.as_slice().into(),
                    log_time: LogTime::ZERO,
                    log_time_max: None,
                    decided: Arc::default(),
                    open: Arc::default(),
                    split: None,
                    merges: Arc::default(),
                    merged: Arc::default(),
                },
                ledger: Ledger::new(manifest),
                era,
                timestamps,
                is_ambiguous: false,
                has_passed_target: false,
                undated: None,
                broken: None,
                writer: manifest.writer,
            };
            let run = catalog.run_from(copy.id.recovered, copy.id.floor);
            let mut scan = self.scan(start, &run, to_ms, &mut checked).await?;
            let mut ledger = std::mem::take(&mut scan.ledger);
            let is_usable = scan.has_passed_target || scan.plan.position >= copy.ceiling;
            let (has_passed_target, undated) = (scan.has_passed_target, scan.undated);
            let (mut plan, mut problems) = self.finish_scan(catalog, &run, scan, request).await?;
            if copy.id.recovered < request.forced_thaw {
                problems = vec![BackupError::NotCovered(format!(
                    "shard {} has no full copy from after the forced `master thaw`",
                    plan.shard
                ))];
            }
            let reaches_newest =
                has_passed_target || Some((copy.id.recovered, plan.position)) >= newest;
            if is_usable && problems.is_empty() && reaches_newest {
                planned.bypassed = std::mem::take(&mut planned.problems);
            }
            planned.problems.extend(problems);
            if is_usable {
                if let Some(before) = undated {
                    (plan.position, plan.log_time) = before;
                    ledger.drop_range_changes_after(plan.position);
                }
                planned.plan = Some((plan, ledger));
                return Ok(planned);
            }
            newest = newest.or(Some((copy.id.recovered, copy.ceiling)));
        }
        if planned.problems.is_empty() {
            let (shard, catalog, problems) =
                (history.owners.shard, &history.own, &mut planned.problems);
            problems.extend(self.missing_newest(shard, catalog));
            if let Some(oldest) = catalog.copies.first()
                && let Ok(manifest) = unless_unavailable(self.manifest(shard, *oldest).await)?
            {
                problems.extend(self.missing_copy(shard, catalog, manifest.previous).await?);
            }
            let when = to_ms.map_or("", |_| " from before that time");
            let why = format!("shard {shard} has no full copy{when}");
            problems.push(BackupError::NotCovered(why));
        }
        Ok(planned)
    }

    async fn scan(
        &self,
        mut scan: Scan,
        run: &LogRun,
        to_ms: Option<u64>,
        checked: &mut Checked,
    ) -> Result<Scan, BackupError> {
        let owners = &scan.plan.owners.clone();
        if let Some((earlier, passed_ms, last, owner)) = &checked.scan
            && (*passed_ms, earlier.era) == (to_ms, scan.era)
            && owners.of_segment(*last) == *owner
            && run.segments.iter().any(|segment| segment.name == *last)
        {
            let plan = ShardPlan {
                position: earlier.plan.position,
                complete_ms: earlier.plan.complete_ms,
                log_time: earlier.plan.log_time,
                log_time_max: earlier.plan.log_time_max,
                ..scan.plan
            };
            return Ok(Scan {
                plan,
                ..earlier.clone()
            });
        }
        let mut segments = self.segments(owners, &run.segments);
        while !scan.has_passed_target
            && scan.broken.is_none()
            && let Some(segment) = segments.next().await
        {
            match unless_unavailable(segment)? {
                Ok(segment) => {
                    let owner = owners.of_segment(segment.name);
                    if to_ms.is_some_and(|to_ms| scan.timestamps.is_unsure(&segment, to_ms)) {
                        Box::pin(self.look_ahead(&mut scan, run, &segment)).await?;
                    }
                    if let Err(why) = scan.advance(&segment, to_ms) {
                        scan.broken = Some(self.store.corrupt(&segment.name.path(owner), why));
                    } else if scan.has_passed_target {
                        checked.scan = Some((scan.clone(), to_ms, segment.name, owner));
                    }
                }
                Err(why) => scan.broken = Some(why),
            }
        }
        Ok(scan)
    }

    /// Narrows the dates in `segment` by the last record that was uploaded in the same round.
    async fn look_ahead(
        &self,
        scan: &mut Scan,
        run: &LogRun,
        segment: &LogSegment,
    ) -> Result<(), BackupError> {
        let mut ahead = scan.timestamps.after(segment);
        let next = run
            .segments
            .partition_point(|listed| listed.name.last <= segment.name.last);
        let mut rest = self.segments(&scan.plan.owners, &run.segments[next..]);
        while let Some(read) = rest.next().await
            && let Ok(later) = unless_unavailable(read)?
            && later.read_ms == segment.read_ms
            && later.name.merged.is_none()
        {
            ahead = ahead.after(&later);
        }
        scan.timestamps.limit_by(&ahead);
        Ok(())
    }

    /// Completes a scan from the checkpoints. Returns its plan, and the reasons why the plan does
    /// not reach the requested state.
    async fn finish_scan(
        &self,
        catalog: &Catalog,
        run: &LogRun,
        scan: Scan,
        Request { to_ms, last, .. }: Request<'_>,
    ) -> Result<(ShardPlan, Vec<BackupError>), BackupError> {
        let (mut plan, mut problems) = (scan.plan.clone(), Vec::new());
        let (recovered, position) = (plan.copy.id.recovered, plan.position);
        plan.complete_ms = plan
            .complete_ms
            .max(catalog.confirmed_ms(recovered, position, scan.era));
        let is_short =
            to_ms.is_none_or(|to| plan.complete_ms < to) && last != Some((recovered, position));
        if !scan.has_passed_target {
            plan.log_time = plan
                .log_time
                .max(catalog.idle_log_time(recovered, position, to_ms));
            let bounds = catalog.idle_spans(recovered, position).filter_map(|idle| {
                Some(log_time_bound(
                    LogTime::new(idle.log_time),
                    idle.wall_ms,
                    to_ms?,
                ))
            });
            plan.log_time_max = bounds.chain(plan.log_time_max).min();
            if is_short || position < plan.copy.ceiling {
                problems = self.explain_end(catalog, run, scan, to_ms).await?;
            }
        } else if scan.is_ambiguous {
            problems.push(ambiguous(plan.shard));
        } else if is_short {
            problems.push(BackupError::NotCovered(format!(
                "the writes to shard {} around that time have no timestamps, because its head had \
                 no backup_store or the cluster was below level 3; --partial restores the last \
                 upload before it",
                plan.shard
            )));
        }
        plan.complete_ms = plan.complete_ms.min(to_ms.unwrap_or(u64::MAX));
        Ok((plan, problems))
    }

    /// Returns the reasons why a scan ended before the requested time. For the latest state, there
    /// are none if the backup has nothing newer.
    async fn explain_end(
        &self,
        catalog: &Catalog,
        run: &LogRun,
        scan: Scan,
        to_ms: Option<u64>,
    ) -> Result<Vec<BackupError>, BackupError> {
        let ShardPlan {
            shard,
            position,
            copy,
            owners,
            ..
        } = scan.plan;
        if let Some(why) = scan.broken {
            return Ok(vec![why]);
        }
        if let Some(beyond) = run.beyond {
            let shard = owners.of_segment(beyond);
            match unless_unavailable(self.segment(shard, beyond).await)? {
                Ok(LogSegment {
                    previous: Some(previous),
                    ..
                }) => {
                    return Ok(vec![self.store.missing(&previous.path(shard))]);
                }
                Ok(_) => {}
                Err(why) => return Ok(vec![why]),
            }
        }
        let has_gap = position < copy.ceiling || catalog.has_later(copy.id.recovered, position);
        let mut problems = Vec::new();
        if has_gap {
            problems = self.missing_newest(shard, catalog);
        }
        problems.extend(self.checkpoint_problem(scan.writer));
        if problems.is_empty() && (has_gap || to_ms.is_some()) {
            problems.push(BackupError::NotCovered(if has_gap {
                format!("the log of shard {shard} has a gap after seq {position}")
            } else {
                format!("the backup of shard {shard} ends before that time")
            }));
        }
        Ok(problems)
    }
}

/// A copy and its log, limited to the keys that a restore takes from there.
pub(super) struct Source<'a> {
    pub(super) plan: &'a ShardPlan,
    /// The keys at the end of the log.
    keys: KeyRange,
    /// The merge records that move deadlines, from the copy to the end of the restore.
    shifts: Vec<&'a Merge>,
}

impl Source<'_> {
    /// Returns the keys for which the record at `seq` counts: those that no later merge brings.
    pub(super) fn keys_at(&self, seq: Seq) -> KeyRange {
        let later = self.plan.merges.iter().filter(|merge| merge.at > seq);
        let ends = later.map(|merge| &merge.record.range.start);
        KeyRange {
            start: self.keys.start.clone(),
            end: ends.chain(&self.keys.end).min().cloned(),
        }
    }

    /// Returns the keys that start from the copy.
    pub(super) fn copied_keys(&self) -> KeyRange {
        self.keys_at(self.plan.copy.id.floor)
    }

    /// Returns the final deadline of a copied key that had `expires` at the position `seq`.
    pub(super) fn deadline(&self, key: &[u8], seq: Seq, expires: LogTime) -> LogTime {
        let later = self.shifts.iter().filter(|merge| merge.at > seq);
        later.fold(expires, |at, merge| merge.record.deadline_after(key, at))
    }
}

/// Divides the keys of a plan among the copies and logs that have their rows. No I/O.
///
/// A key that a merge record brings has its history up to there in the right shard, whatever the
/// left shard's copy and log have of it from an earlier time.
impl ShardPlan {
    /// Returns the sources of `keys`, in the order of their copied keys. The error is the position
    /// of one of the plan's merge records, whose keys cannot be restored.
    pub(super) fn sources_of(&self, keys: KeyRange) -> Result<Vec<Source<'_>>, Seq> {
        let (mut sources, mut rest) = (Vec::new(), vec![(self, keys, Vec::new(), None)]);
        while let Some((plan, keys, later, via)) = rest.pop() {
            let shifts = plan
                .merges
                .iter()
                .filter(|merge| merge.record.shift_ms() != 0);
            let shifts = shifts.chain(later).collect();
            let source = Source { plan, keys, shifts };
            for merge in plan.merges.iter() {
                let Some(keys) = source.keys_at(merge.at).overlap(&merge.record.range) else {
                    continue;
                };
                let via = via.unwrap_or(merge.at);
                let right = self.merged.get(&merge.seal).ok_or(via)?;
                let later = source.shifts.iter().filter(|shift| shift.at >= merge.at);
                rest.push((&**right, keys, later.copied().collect(), Some(via)));
            }
            sources.push(source);
        }
        sources.sort_by(|a, b| a.keys.start.cmp(&b.keys.start));
        Ok(sources)
    }
}
