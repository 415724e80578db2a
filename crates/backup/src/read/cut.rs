//! Moves the end of one shard's restore back until none of its records names an excluded one.

use std::ops::ControlFlow;

use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::internal::transaction::{Dependencies, TransactionRecord};
use catena_proto::record::RecordView;
use futures::StreamExt;

use super::ends::Ends;
use super::fetch::LogSegment;
use super::ledger::{Ledger, decode};
use super::{Backup, ShardPlan, unless_unavailable};
use crate::catalog::Catalog;
use crate::lineage::Owners;
use crate::names::ShardObject;
use crate::store::BackupError;

/// The planned end of one shard.
pub(super) struct Cut {
    pub(super) plan: ShardPlan,
    pub(super) ledger: Ledger,
    /// False for a shard outside the requested range, of which no rows are read.
    pub(super) is_requested: bool,
    /// True if the end has moved back. The ledger's open records are then those of a later one.
    pub(super) is_lowered: bool,
    /// A shard of which every usable copy of this one needs an excluded record.
    pub(super) lacks: Option<ShardId>,
    /// The histories of the other shards that end at the same record.
    pub(super) absorbed: Vec<Owners>,
}

impl Cut {
    pub(super) fn new(plan: ShardPlan, ledger: Ledger, is_requested: bool) -> Self {
        Self {
            plan,
            ledger,
            is_requested,
            is_lowered: false,
            lacks: None,
            absorbed: Vec::new(),
        }
    }

    /// Like [`ShardPlan::absorb`].
    pub(super) fn absorb(&mut self, next: &Self) -> bool {
        let is_same = self.plan.absorb(&next.plan);
        (self.absorbed).extend(is_same.then(|| next.plan.owners.clone()));
        is_same
    }
}

impl Backup {
    /// Moves `cut` back as far as `ends` require. Returns true if its end has changed. `range` is
    /// that of the restore.
    pub(super) async fn lower(
        &self,
        cut: &mut Cut,
        ends: &Ends,
        range: &KeyRange,
    ) -> Result<bool, BackupError> {
        let before = cut.plan.position;
        while cut.lacks.is_none() {
            let mut lacks = ends.first_excluded(&cut.ledger.named_by_copy);
            if lacks.is_none() {
                lacks = self.lower_log(cut, ends).await?;
            }
            if lacks.is_none() {
                break;
            }
            if !self.take_older_copy(cut, range).await? {
                cut.lacks = lacks;
            }
        }
        Ok(cut.plan.position != before)
    }

    /// Ends `cut` before its first record that names an excluded one. If the copy may have the
    /// effects of that record, changes nothing, and returns the shard that it names.
    async fn lower_log(&self, cut: &mut Cut, ends: &Ends) -> Result<Option<ShardId>, BackupError> {
        for at in 0..cut.ledger.spans.len() {
            let span = &cut.ledger.spans[at];
            if ends.first_excluded(&span.named).is_none() {
                continue;
            }
            let (mut named, mut found) = (Dependencies::default(), None);
            let visit = |view: &RecordView<'_>, segment: &LogSegment| {
                let record = decode(view)?;
                let positions = || record.iter().flat_map(TransactionRecord::named);
                let Some(missing) = positions().find(|position| ends.excludes(*position)) else {
                    named.extend(positions());
                    return Ok(ControlFlow::Continue(()));
                };
                let stamp = view.wall_ms().map(|at_ms| at_ms.min(segment.read_ms));
                let complete_ms =
                    stamp.map_or(segment.pending_until_ms, |at_ms| at_ms.saturating_sub(1));
                found = Some((view.seq.prev(), view.header.at, complete_ms, missing.shard));
                Ok(ControlFlow::Break(()))
            };
            self.visit_log(&cut.plan, span.after, span.last, visit)
                .await?;
            let Some((end, log_time, complete_ms, shard)) = found else {
                continue;
            };
            if end < cut.plan.copy.ceiling {
                return Ok(Some(shard));
            }
            cut.ledger.spans.truncate(at + 1);
            let span = &mut cut.ledger.spans[at];
            (span.last, span.named) = (end, named);
            (cut.plan.position, cut.plan.log_time) = (end, log_time);
            cut.plan.complete_ms = cut.plan.complete_ms.min(complete_ms);
            cut.is_lowered = true;
            break;
        }
        Ok(None)
    }

    /// Replaces the copy by the next older intact one whose log reaches the same end. Returns false
    /// if there is none.
    async fn take_older_copy(&self, cut: &mut Cut, range: &KeyRange) -> Result<bool, BackupError> {
        let (catalog, newer) = (self.list_history(&cut.plan.owners).await?, cut.plan.copy);
        for copy in catalog.copies.iter().rev().copied() {
            let (recovered, end) = (copy.id.recovered, cut.plan.position);
            if copy >= newer
                || recovered != newer.id.recovered
                || copy.ceiling > end
                || catalog.run_from(recovered, copy.id.floor).end < end
            {
                continue;
            }
            let (owner, rows) = (
                cut.plan.owners.of_copy(copy),
                cut.is_requested.then_some(range),
            );
            let manifest = self.check_copy(owner, copy, rows).await?.ok();
            let Some(manifest) = manifest.filter(|manifest| manifest.covers(&cut.plan.range))
            else {
                continue;
            };
            let plan = ShardPlan {
                copy,
                parts: manifest.parts.into(),
                ..cut.plan.clone()
            };
            if let Ok(ledger) = unless_unavailable(self.replay(&plan).await)? {
                (cut.plan, cut.ledger) = (plan, ledger);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the ledger at the end of `plan`.
    pub(super) async fn replay(&self, plan: &ShardPlan) -> Result<Ledger, BackupError> {
        let manifest = self.manifest(plan.owners.of_copy(plan.copy), plan.copy);
        let mut ledger = Ledger::new(&manifest.await?);
        let visit =
            |view: &RecordView<'_>, _: &LogSegment| ledger.push(view).map(ControlFlow::Continue);
        self.visit_log(plan, plan.copy.id.floor, plan.position, visit)
            .await?;
        Ok(ledger)
    }

    /// Visits the records in (`after`, `last`]. An error of `visit` describes a corruption.
    async fn visit_log(
        &self,
        plan: &ShardPlan,
        mut after: Seq,
        last: Seq,
        mut visit: impl FnMut(&RecordView<'_>, &LogSegment) -> Result<ControlFlow<()>, String>,
    ) -> Result<(), BackupError> {
        let listed = self.list_log(plan, after, last).await?;
        let mut segments = self.segments(&plan.owners, &listed);
        while after < last {
            let segment = segments.next().await;
            let segment = segment.ok_or_else(|| plan.deleted_after(after))??;
            for view in segment.groups.iter().flat_map(|group| group.views()) {
                if view.seq > last {
                    return Ok(());
                }
                if view.seq <= after {
                    continue;
                }
                after = view.seq;
                let corrupt = |why| {
                    let owner = plan.owners.of_segment(segment.name);
                    self.store.corrupt(&segment.name.path(owner), why)
                };
                if visit(&view, &segment).map_err(corrupt)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Lists the copies and segments of a history again, so that no plan has to keep them.
    async fn list_history(&self, owners: &Owners) -> Result<Catalog, BackupError> {
        let mut history = Catalog::default();
        for owner in owners.all() {
            let mut own = self.catalog(owner).await?;
            own.copies.retain(|copy| owners.of_copy(*copy) == owner);
            (own.segments).retain(|segment| owners.of_segment(segment.name) == owner);
            history.copies.extend(own.copies);
            history.segments.extend(own.segments);
        }
        Ok(history)
    }
}
