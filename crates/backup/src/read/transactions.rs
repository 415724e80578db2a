//! Makes the plans of all shards agree, so that a restore has each transaction whole or not at all
//! (rule T13).

use std::collections::BTreeMap;

use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;
use futures::{StreamExt, TryStreamExt, stream};

use super::cut::Cut;
use super::ends::{Ends, Thaws};
use super::shard_plan::Planned;
use super::{Backup, Plan};
use crate::internal::SHARDS_AT_ONCE;
use crate::store::BackupError;

impl Backup {
    /// Adds the shards of `cuts`, which have the keys of `range`, to `plan`. `others` plans the
    /// remaining shards, and runs only if the result depends on them.
    pub(super) async fn complete_transactions(
        &self,
        plan: &mut Plan,
        mut cuts: Vec<Cut>,
        range: &KeyRange,
        thaws: Thaws,
        others: impl Future<Output = Result<Vec<(ShardId, Planned)>, BackupError>>,
    ) -> Result<(), BackupError> {
        let is_settled = match &cuts[..] {
            // Any prefix of one log has all of a transaction's changes to its keys, or none.
            [only] => only.ledger.prepares().next().is_none(),
            _ => !cuts.iter().any(|cut| cut.ledger.has_records),
        };
        if !is_settled {
            let (mut omitted, mut elsewhere) = (plan.omitted.clone(), Vec::new());
            for (shard, planned) in others.await? {
                if let Some((other, ledger)) = planned.plan {
                    cuts.push(Cut::new(other, ledger, false));
                    elsewhere.extend(planned.problems);
                } else {
                    omitted.push(shard);
                    plan.problems.extend(planned.problems);
                }
            }
            self.lower_all(&mut cuts, &omitted, range, thaws).await?;
            let has_dropped = apply_decisions(&mut cuts);
            // A shard outside the range that ends early matters only if it may hold the others back.
            if has_dropped || cuts.iter().any(|cut| cut.is_requested && cut.is_lowered) {
                plan.problems.extend(elsewhere);
            }
            let doubts = incomplete(&cuts, &omitted);
            plan.problems.extend(doubts.map(BackupError::NotCovered));
        }
        let requested = cuts.into_iter().filter(|cut| cut.is_requested);
        plan.shards.extend(requested.map(|cut| cut.plan));
        Ok(())
    }

    /// Lowers the ends until no included record names an excluded one. A record names only earlier
    /// ones, so no shard ends before the time at which the earliest one did.
    async fn lower_all(
        &self,
        cuts: &mut [Cut],
        omitted: &[ShardId],
        range: &KeyRange,
        thaws: Thaws,
    ) -> Result<(), BackupError> {
        loop {
            let ends = Ends::new(cuts, omitted, thaws);
            let changes = run_all(cuts.iter_mut().map(|cut| self.lower(cut, &ends, range)));
            if !changes.await?.contains(&true) {
                let lowered = cuts.iter_mut().filter(|cut| cut.is_lowered);
                run_all(lowered.map(|cut| self.update_ledger(cut))).await?;
                return Ok(());
            }
        }
    }

    async fn update_ledger(&self, cut: &mut Cut) -> Result<(), BackupError> {
        cut.ledger = self.replay(&cut.plan).await?;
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
fn apply_decisions(cuts: &mut [Cut]) -> bool {
    let decisions = cuts.iter().flat_map(|cut| cut.ledger.decisions());
    let branches: BTreeMap<_, _> = decisions
        .map(|decision| (decision.attempt, decision.branch))
        .collect();
    let mut has_dropped = false;
    for cut in cuts.iter_mut().filter(|cut| cut.is_requested) {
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
fn incomplete(cuts: &[Cut], omitted: &[ShardId]) -> impl Iterator<Item = String> {
    let too_new = cuts.iter().filter_map(|cut| {
        Some(format!(
            "every usable full copy of shard {} has part of a transaction that the backup of \
             shard {} does not reach",
            cut.plan.shard, cut.lacks?
        ))
    });
    let describe = |shard| format!("transactions that involve shard {shard} may be incomplete");
    too_new.chain(omitted.iter().map(describe))
}
