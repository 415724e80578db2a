//! Makes the plans of all shards agree, so that a restore has each transaction completely or not at
//! all (rule T13).

use std::collections::BTreeMap;

use catena_proto::config::{ClusterConfig, KeyRange};
use catena_proto::ids::ShardId;
use futures::{StreamExt, TryStreamExt, stream};

use super::SHARDS_AT_ONCE;
use super::cut::Cut;
use super::ends::{Ends, Thaws};
use super::pieces::{Findings, Planner};
use crate::metadata::is_forgotten;
use crate::store::BackupError;

impl Planner<'_> {
    /// Makes the cuts of `found` agree. Plans the deferred pieces only if the result depends on
    /// them.
    pub(super) async fn complete_transactions(
        &self,
        found: &mut Findings,
        thaws: Thaws,
    ) -> Result<(), BackupError> {
        let requested = Vec::from_iter(found.cuts.iter().filter(|cut| cut.serves(self.range)));
        let has_records = |cut: &&Cut| cut.ledger.has_records || cut.has_merged_records;
        let is_settled = match &requested[..] {
            // Any prefix of one log has all of a transaction's changes to its keys, or none.
            [only] => only.ledger.prepares().next().is_none(),
            _ => !requested.iter().any(has_records),
        };
        if is_settled {
            return Ok(());
        }
        let others = found.deferred.take().unwrap_or_default();
        self.plan_pieces(others, found).await?;
        self.lower_all(found, thaws).await?;
        let has_dropped = apply_decisions(&mut found.cuts, self.range);
        // A shard outside the range that ends early matters only if it may hold the others back.
        if has_dropped
            || found
                .cuts
                .iter()
                .any(|cut| cut.is_lowered && self.is_asked(cut))
        {
            found.problems.append(&mut found.elsewhere);
            let unmerged = found.cuts.iter_mut().flat_map(|cut| cut.unmerged.drain(..));
            found.problems.extend(unmerged);
        }
        let doubts = incomplete(&found.cuts, &found.omitted);
        found.problems.extend(doubts.map(BackupError::NotCovered));
        Ok(())
    }

    /// Returns a problem if the restore lacks records of a shard that `config` has forgotten. The
    /// other shards' copies may depend on them without recording that.
    pub(super) fn doubt_forgotten(
        &self,
        cuts: &[Cut],
        config: &ClusterConfig,
    ) -> Option<BackupError> {
        let cuts = Vec::from_iter(cuts.iter().filter(|cut| cut.serves(self.range)));
        let is_forgotten = is_forgotten(config);
        let (shard, _) = self.family.members.iter().find(|(shard, member)| {
            let (Some(start), Some((recovered, last))) = (&member.start, member.last()) else {
                return false;
            };
            let is_behind = |cut: &&Cut| cut.plan.position < last && cut.plan.range.contains(start);
            is_forgotten(**shard) && recovered >= config.forced_thaw && cuts.iter().any(is_behind)
        })?;
        (cuts.len() > 1).then(|| {
            BackupError::NotCovered(format!(
                "transactions that involve shard {shard} may be incomplete, because the backup of \
                 its keys ends before its merge, which was long ago"
            ))
        })
    }

    /// Returns true if `cut` has requested keys, or had them before it was lowered.
    fn is_asked(&self, cut: &Cut) -> bool {
        cut.serves(self.range) || self.rows_for(&cut.piece.keys).is_some()
    }

    /// Lowers the ends until no included record names an excluded one. A record names only earlier
    /// ones, so no shard ends before the time at which the earliest one did.
    async fn lower_all(&self, found: &mut Findings, thaws: Thaws) -> Result<(), BackupError> {
        loop {
            let omitted = Vec::from_iter(found.omitted.iter().map(|(shard, _)| *shard));
            let ends = Ends::new(self.family, &found.cuts, &omitted, thaws);
            let changes = run_all(found.cuts.iter_mut().map(|cut| self.lower(cut, &ends)));
            if !changes.await?.contains(&true) {
                let lowered = found.cuts.iter_mut().filter(|cut| cut.is_lowered);
                run_all(lowered.map(|cut| self.update_ledger(cut))).await?;
                return Ok(());
            }
            // A shard that has moved back before a merge no longer has the keys that it brought.
            let mut cuts = std::mem::take(&mut found.cuts);
            let pieces = Vec::from_iter(cuts.iter_mut().filter_map(|cut| self.release(cut, found)));
            found.cuts = cuts;
            self.plan_pieces(pieces, found).await?;
        }
    }

    async fn update_ledger(&self, cut: &mut Cut) -> Result<(), BackupError> {
        cut.ledger = self.family.backup.replay(&cut.plan).await?;
        Ok(())
    }
}

/// Runs a job for each of some shards, a few at once.
fn run_all<T, F: Future<Output = Result<T, BackupError>>, I: Iterator<Item = F>>(
    jobs: I,
) -> impl Future<Output = Result<Vec<T>, BackupError>> + use<T, F, I> {
    let jobs = stream::iter(Vec::from_iter(jobs));
    jobs.buffer_unordered(SHARDS_AT_ONCE).try_collect()
}

/// Gives each plan the effects of its open prepares that have a decision. Returns true if a
/// requested shard has one without.
fn apply_decisions(cuts: &mut [Cut], range: &KeyRange) -> bool {
    let decisions = cuts.iter().flat_map(|cut| cut.ledger.decisions());
    let branches: BTreeMap<_, _> = decisions
        .map(|decision| (decision.attempt, decision.branch))
        .collect();
    let mut has_dropped = false;
    for cut in cuts.iter_mut().filter(|cut| cut.serves(range)) {
        let mut decided = Vec::new();
        for (seq, prepare) in cut.ledger.prepares() {
            let Some(branch) = branches.get(&prepare.attempt) else {
                has_dropped = true;
                continue;
            };
            let effects = prepare.effects[*branch as usize].iter();
            decided.extend(effects.map(|effect| (seq, effect.clone())));
        }
        cut.plan.decided = decided.into();
    }
    has_dropped
}

/// Describes the shards that leave transactions incomplete.
fn incomplete(cuts: &[Cut], omitted: &[(ShardId, bool)]) -> impl Iterator<Item = String> {
    let too_new = cuts.iter().filter_map(|cut| {
        Some(format!(
            "every usable full copy of shard {} has part of a transaction that the backup of \
             shard {} does not reach",
            cut.plan.shard, cut.lacks?
        ))
    });
    let describe = |(shard, _): &(ShardId, bool)| {
        format!("transactions that involve shard {shard} may be incomplete")
    };
    too_new.chain(omitted.iter().map(describe))
}
