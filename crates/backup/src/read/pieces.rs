//! Finds a state for every key. Planning starts from the shards that have not ended. Keys that such
//! a shard did not have yet go to its right neighbor of that time, and those that a merge record
//! has brought need the right shard's state at its seal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::range::printable;
use catena_proto::transaction::Dependencies;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use super::SHARDS_AT_ONCE;
use super::cut::Cut;
use super::family::Family;
use super::ledger::Merge;
use super::shard_plan::{Checks, Planned, Request, ShardPlan};
use crate::names::Seal;
use crate::store::BackupError;

/// Keys, and the shard in whose history they are looked for.
#[derive(Clone)]
pub(super) struct Piece {
    pub(super) shard: ShardId,
    pub(super) keys: KeyRange,
    pub(super) to_ms: Option<u64>,
    /// The shards that did not have the keys.
    pub(super) tried: Vec<ShardId>,
}

/// The result of planning a shard up to its seal.
#[derive(Default)]
struct Sealed {
    plan: Option<Arc<ShardPlan>>,
    /// The positions that its copy and its log name.
    named: Dependencies,
    has_records: bool,
    problems: Vec<BackupError>,
    bypassed: Vec<BackupError>,
}

/// The results of planning pieces.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) cuts: Vec<Cut>,
    /// The pieces outside the requested range, until it is clear that their logs are needed.
    pub(super) deferred: Option<Vec<Piece>>,
    /// The shards of which nothing can be restored, and whether they have requested keys.
    pub(super) omitted: Vec<(ShardId, bool)>,
    pub(super) problems: Vec<BackupError>,
    /// The problems of logs that matter only for the transactions of the requested keys.
    pub(super) elsewhere: Vec<BackupError>,
    pub(super) bypassed: Vec<BackupError>,
}

/// The state of planning one restore.
pub(super) struct Planner<'a> {
    pub(super) family: &'a Family,
    /// The keys to restore.
    pub(super) range: &'a KeyRange,
    checks: Checks,
    sealed: Mutex<BTreeMap<Seal, Arc<tokio::sync::OnceCell<Arc<Sealed>>>>>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(family: &'a Family, range: &'a KeyRange) -> Self {
        Self {
            family,
            range,
            checks: Checks::default(),
            sealed: Mutex::default(),
        }
    }

    /// Returns the keys whose rows must be checked in a shard that has `keys`.
    pub(super) fn rows_for(&self, keys: &KeyRange) -> Option<&'a KeyRange> {
        keys.overlap(self.range).map(|_| self.range)
    }

    /// Plans `pieces`, and then the keys that their shards did not have.
    pub(super) async fn plan_pieces(
        &self,
        mut pieces: Vec<Piece>,
        found: &mut Findings,
    ) -> Result<(), BackupError> {
        while !pieces.is_empty() {
            if let Some(deferred) = &mut found.deferred {
                deferred
                    .extend(pieces.extract_if(.., |piece| self.rows_for(&piece.keys).is_none()));
            }
            let jobs = Vec::from_iter(pieces.drain(..).map(|piece| self.plan_piece(piece)));
            let results: Vec<_> = stream::iter(jobs)
                .buffered(SHARDS_AT_ONCE)
                .try_collect()
                .await?;
            for (piece, cut, planned) in results {
                let is_requested = self.rows_for(&piece.keys).is_some();
                if is_requested || cut.is_none() {
                    found.problems.extend(planned.problems);
                } else {
                    found.elsewhere.extend(planned.problems);
                }
                let Some(mut cut) = cut else {
                    found.omitted.push((piece.shard, is_requested));
                    continue;
                };
                found
                    .bypassed
                    .extend(planned.bypassed.into_iter().filter(|_| is_requested));
                pieces.extend(self.release(&mut cut, found));
                found.cuts.push(cut);
            }
        }
        Ok(())
    }

    /// Plans one piece. If the backup of a merged shard is not intact, the plan ends before that
    /// merge.
    async fn plan_piece(&self, piece: Piece) -> Result<(Piece, Option<Cut>, Planned), BackupError> {
        let mut history = self.family.history(piece.shard, piece.to_ms).await?;
        let mut request = Request {
            to_ms: piece.to_ms,
            last: None,
            range: self.rows_for(&piece.keys),
            forced_thaw: self.family.epochs.start,
        };
        let mut problems = Vec::new();
        loop {
            let backup = &self.family.backup;
            let planned = backup.plan_shard(&history, &piece.keys, request, &self.checks);
            let mut planned = planned.await?;
            problems.append(&mut planned.problems);
            let mut cut = None;
            if let Some((plan, ledger)) = planned.plan.take() {
                let cut = cut.insert(Cut::new(plan, ledger, piece.clone()));
                planned.bypassed.extend(self.follow_merges(cut).await?);
                if let Some(at) = cut.first_broken_merge(self.range) {
                    problems.append(&mut cut.unmerged);
                    let last = (cut.plan.copy.id.recovered, at.prev());
                    history.catalog.truncate(last);
                    request.last = Some(last);
                    continue;
                }
            }
            planned.problems = problems;
            return Ok((piece, cut, planned));
        }
    }

    /// Removes from `cut` the keys that its shard does not own at its last position. Returns the
    /// piece from which to restore them instead.
    pub(super) fn release(&self, cut: &mut Cut, found: &mut Findings) -> Option<Piece> {
        let (start, keys) = cut.release()?;
        let tried = [&cut.piece.tried[..], &[cut.piece.shard]].concat();
        let position = (cut.plan.copy.id.recovered, cut.plan.position);
        let to_ms = cut.piece.to_ms.filter(|_| !cut.is_lowered);
        let timed =
            to_ms.and_then(|to_ms| self.family.neighbor_at(&start, position, to_ms, &tried));
        let neighbor = timed.map(|shard| (shard, None));
        let neighbor = neighbor.or_else(|| self.family.neighbor(&start, position.1, &tried));
        let Some((shard, ending)) = neighbor else {
            found.problems.push(BackupError::NotCovered(format!(
                "shard {} ends at the key `{}` then, and the backup lacks the shard after it",
                cut.piece.shard,
                printable(&start)
            )));
            return None;
        };
        // A shard that has moved back before a merge needs no more than its neighbor's whole log.
        let merged_ms = ending.filter(|_| cut.is_lowered);
        let merged_ms = merged_ms.map_or(u64::MAX, |ending| ending.until_ms);
        Some(Piece {
            shard,
            keys,
            to_ms: cut.piece.to_ms.map(|to_ms| to_ms.min(merged_ms)),
            tried,
        })
    }

    /// Plans the right shards of the merge records of `cut`, and the shards that were merged into
    /// those. Returns the problems that were bypassed with older copies.
    pub(super) async fn follow_merges(
        &self,
        cut: &mut Cut,
    ) -> Result<Vec<BackupError>, BackupError> {
        let (mut merged, mut seen, mut bypassed) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        (cut.named_by_merges, cut.unmerged) = (Vec::new(), Vec::new());
        for merge in &cut.ledger.merges {
            let (mut named, mut rest) = (Dependencies::default(), vec![merge.clone()]);
            while let Some(merge) = rest.pop() {
                if !seen.insert(merge.seal) {
                    continue;
                }
                let cell = Arc::clone(self.sealed.lock().entry(merge.seal).or_default());
                let sealed = cell.get_or_try_init(|| self.plan_sealed(&merge)).await?;
                named.extend(sealed.named.positions());
                cut.has_merged_records |= sealed.has_records;
                cut.unmerged.extend_from_slice(&sealed.problems);
                bypassed.extend_from_slice(&sealed.bypassed);
                if let Some(plan) = &sealed.plan {
                    rest.extend_from_slice(&plan.merges);
                    merged.insert(merge.seal, Arc::clone(plan));
                }
            }
            cut.named_by_merges.push(named);
        }
        cut.plan.merges = cut.ledger.merges.as_slice().into();
        cut.plan.merged = Arc::new(merged);
        Ok(bypassed)
    }

    async fn plan_sealed(&self, merge: &Merge) -> Result<Arc<Sealed>, BackupError> {
        let (seal, keys) = (merge.seal, &merge.record.range);
        let mut history = self.family.history(seal.shard, None).await?;
        history.catalog.truncate(seal.position());
        let request = Request {
            to_ms: None,
            last: Some(seal.position()),
            range: self.rows_for(keys),
            forced_thaw: Epoch::ZERO,
        };
        let backup = &self.family.backup;
        let planned = backup
            .plan_shard(&history, keys, request, &self.checks)
            .await?;
        let complete = planned.plan.filter(|(plan, ledger)| {
            let end = ledger.end_at(plan.position, &plan.owners);
            (plan.copy.id.recovered, plan.position) == seal.position()
                && plan.owners.of_record(seal.position()) == seal.shard
                && end == keys.end
        });
        let mut sealed = Sealed {
            problems: planned.problems,
            bypassed: planned.bypassed,
            ..Sealed::default()
        };
        if let Some((mut plan, ledger)) = complete {
            sealed.named.extend(ledger.named());
            sealed.has_records = ledger.has_records;
            plan.merges = ledger.merges.into();
            sealed.plan = Some(Arc::new(plan));
        } else if sealed.problems.is_empty() {
            sealed.problems.push(BackupError::NotCovered(format!(
                "the backup of shard {} does not reach its merge, at seq {}",
                seal.shard, seal.seq
            )));
        }
        Ok(Arc::new(sealed))
    }
}
