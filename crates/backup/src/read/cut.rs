//! Moves the end of one shard's restore back until none of its records names an excluded one.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::internal::transaction::LogPosition;
use catena_proto::record::RecordView;
use futures::StreamExt;

use super::fetch::LogSegment;
use super::ledger::{Ledger, Named, decode, named_by};
use super::{Backup, ShardPlan, unless_unavailable};
use crate::catalog::Catalog;
use crate::lineage::Owners;
use crate::names::{CopyName, ShardObject};
use crate::store::BackupError;

/// The difference between two nodes' clocks that the check of a copy allows for.
const CLOCK_SKEW_MS: u64 = 10_000;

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
    absorbed: Vec<Owners>,
    past: Past,
}

/// The records up to the floor of the copy, which has their effects. They are read backward, as far
/// as they are recent enough to name a record after the end of another shard.
struct Past {
    /// The last record that has not been read.
    unread: Seq,
    /// A Unix time by which the unread records existed; 0 if there are none.
    unread_ms: u64,
    /// True if the backup lacks the unread records.
    is_exhausted: bool,
    named: Named,
}

impl Past {
    fn new(copy: CopyName) -> Self {
        let has_records = copy.id.floor > Seq::ZERO;
        Self {
            unread: copy.id.floor,
            unread_ms: if has_records { copy.id.started_ms } else { 0 },
            is_exhausted: !has_records,
            named: Named::default(),
        }
    }

    fn is_read_until(&self, complete_ms: u64) -> bool {
        self.is_exhausted || self.unread_ms.saturating_add(CLOCK_SKEW_MS) <= complete_ms
    }
}

impl Cut {
    pub(super) fn new(plan: ShardPlan, ledger: Ledger, is_requested: bool) -> Self {
        Self {
            past: Past::new(plan.copy),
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

    pub(super) fn has_transactions(&self) -> bool {
        self.ledger.has_records || self.past.named.positions().next().is_some()
    }

    /// Returns a shard that ends before writes which the copy has and the log does not show.
    pub(super) fn unchecked_against(&self, ends: &Ends) -> Option<ShardId> {
        let (complete_ms, shard) = ends.earliest_besides(self.plan.shard)?;
        (self.past.unread_ms > complete_ms).then_some(shard)
    }
}

/// The ends of all shards.
#[derive(Default)]
pub(super) struct Ends {
    /// For each shard, the last position that it and the descendants that continue it include.
    included: BTreeMap<ShardId, Seq>,
    /// For each shard that has lost records in a recovery, a later Unix time.
    recovered_ms: BTreeMap<ShardId, u64>,
    /// The two shards that are complete until the earliest times.
    earliest: Vec<(u64, ShardId)>,
}

impl Ends {
    /// Nothing of the `omitted` shards is restored, so they hold no other shard back.
    pub(super) fn new(cuts: &[Cut], omitted: &[ShardId]) -> Self {
        let mut ends = Self::default();
        let all = Seq::new(u64::MAX);
        (ends.included).extend(omitted.iter().map(|shard| (*shard, all)));
        for cut in cuts {
            let (plan, copy) = (&cut.plan, cut.plan.copy.id);
            for owners in cut.absorbed.iter().chain([&plan.owners]) {
                // A child that ends with its split record has all that it needs of its parent.
                let next_owner = owners.of_record((copy.recovered, plan.position.next()));
                let mut has_ended = false;
                for owner in owners.all() {
                    has_ended |= owner == next_owner;
                    let included = ends.included.entry(owner).or_insert(all);
                    if has_ended {
                        *included = plan.position.min(*included);
                    }
                }
            }
            if copy.recovered > Epoch::ZERO {
                ends.recovered_ms.insert(plan.shard, copy.started_ms);
            }
            ends.earliest.push((plan.complete_ms, plan.shard));
        }
        ends.earliest.sort_unstable();
        ends.earliest.truncate(2);
        ends
    }

    fn earliest_besides(&self, shard: ShardId) -> Option<(u64, ShardId)> {
        self.earliest.iter().copied().find(|end| end.1 != shard)
    }

    /// A shard that the backup does not know is the child of a split that it has not reached.
    fn excludes(&self, position: LogPosition) -> bool {
        (self.included.get(&position.shard)).is_none_or(|end| position.seq > *end)
    }

    fn first_excluded(&self, named: &Named) -> Option<ShardId> {
        let excluded = named.positions().find(|position| self.excludes(*position));
        excluded.map(|position| position.shard)
    }

    /// Returns true if the cluster itself has lost an excluded position that was named at `at_ms`.
    fn is_lost(&self, position: LogPosition, at_ms: u64) -> bool {
        (self.recovered_ms.get(&position.shard)).is_some_and(|later_ms| at_ms < *later_ms)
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
            self.read_past(cut, ends).await?;
            let mut lacks = (ends.first_excluded(&cut.ledger.named_by_copy))
                .or_else(|| ends.first_excluded(&cut.past.named));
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
            let (mut named, mut found) = (Named::default(), None);
            let visit = |view: &RecordView<'_>, segment: &LogSegment| {
                let positions = decode(view)?.as_ref().map(named_by).unwrap_or_default();
                let stamp = view.wall_ms().map(|at_ms| at_ms.min(segment.read_ms));
                let is_missing = |position: &&LogPosition| {
                    ends.excludes(**position)
                        && !ends.is_lost(**position, stamp.unwrap_or(segment.read_ms))
                };
                let Some(missing) = positions.iter().find(is_missing) else {
                    named.extend(positions);
                    return Ok(ControlFlow::Continue(()));
                };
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

    /// Reads the log before the copy, back to the earliest end of another shard.
    pub(super) async fn read_past(&self, cut: &mut Cut, ends: &Ends) -> Result<(), BackupError> {
        let earliest = ends.earliest_besides(cut.plan.shard);
        let complete_ms = earliest.map_or(u64::MAX, |end| end.0);
        let (plan, past) = (&cut.plan, &mut cut.past);
        if past.is_read_until(complete_ms) {
            return Ok(());
        }
        let catalog = self.list_history(&plan.owners).await?;
        let mut names = catalog.segments.iter().rev().map(|listed| listed.name);
        while !past.is_read_until(complete_ms) {
            past.is_exhausted = true;
            let Some(name) = names.find(|name| {
                name.recovered == plan.copy.id.recovered
                    && name.after < past.unread
                    && past.unread <= name.last
            }) else {
                break;
            };
            let owner = plan.owners.of_segment(name);
            let Ok(segment) = unless_unavailable(self.segment(owner, name).await)? else {
                break;
            };
            let views = segment.groups.iter().flat_map(|group| group.views());
            for view in views.take_while(|view| view.seq <= past.unread) {
                let record = decode(&view);
                let record = record.map_err(|why| self.store.corrupt(&name.path(owner), why))?;
                past.named.extend(record.iter().flat_map(named_by));
                let stamp = view.wall_ms().unwrap_or(segment.read_ms);
                past.unread_ms = past.unread_ms.min(stamp);
            }
            (past.unread, past.is_exhausted) = (name.after, name.after == Seq::ZERO);
            let copies = catalog.copies.iter().map(|copy| copy.id);
            let later =
                copies.filter(|id| id.recovered == name.recovered && id.floor >= name.after);
            past.unread_ms = later.map(|id| id.started_ms).fold(past.unread_ms, u64::min);
            if past.is_exhausted {
                past.unread_ms = 0;
            }
        }
        Ok(())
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
                (cut.plan, cut.ledger, cut.past) = (plan, ledger, Past::new(copy));
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the ledger at the end of `plan`.
    pub(super) async fn replay(&self, plan: &ShardPlan) -> Result<Ledger, BackupError> {
        let manifest = self.manifest(plan.owners.of_copy(plan.copy), plan.copy);
        let mut ledger = Ledger::new(manifest.await?.open);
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
