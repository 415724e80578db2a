//! Finds the copy and the log position of each shard for a restore, and reads every object that the
//! restore will need.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::access::{AccessTable, Name};
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, NodeId, Seq, ShardId};
use catena_proto::settings::Settings;
use futures::StreamExt;

use super::fetch::{FullCopy, LogSegment};
use super::{Backup, dedup, unless_unavailable};
use crate::Metadata;
use crate::catalog::{Catalog, LogRun};
use crate::lineage::{History, Owners};
use crate::names::{CopyName, SegmentName, ShardObject};
use crate::store::BackupError;

/// New versions start at a multiple of this, and at least this far above every position in the
/// backup. The margin covers the writes that the old cluster acknowledged but never backed up.
const VERSION_MARGIN: u64 = 1_000_000_000_000;

/// A checked plan of a restore.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The reasons why the plan falls short of the request. The rest of the plan then describes the
    /// closest state that is intact.
    pub problems: Vec<BackupError>,
    /// The shards that can be restored, in key order.
    pub shards: Vec<ShardPlan>,
    /// The shards of which nothing can be restored.
    pub omitted: Vec<ShardId>,
    /// The newest intact metadata of the old cluster.
    pub source: Metadata,
    /// The settings at the requested time.
    pub settings: Settings,
    /// The users and roles at the requested time, without the credentials that were revoked later.
    pub access: AccessTable,
    /// The users that `access` lacks, or lacks a token of, because of a later revocation. All
    /// users are among them if the newest table is lost.
    pub revoked_later: Vec<Name>,
    /// A position that is higher than any version of the old cluster.
    pub version_floor: Seq,
}

/// The state to which one shard will be restored.
#[derive(Clone, Debug)]
pub struct ShardPlan {
    /// The shard, in the old cluster.
    pub shard: ShardId,
    /// The last record that is replayed.
    pub position: Seq,
    /// Every write that was acknowledged before this Unix time is included.
    pub complete_ms: u64,
    /// The keys to restore. The copy and the log may have more.
    pub(super) range: KeyRange,
    pub(super) owners: Owners,
    pub(super) copy: CopyName,
    /// The log time at `position`, if the log has any record after the copy's floor.
    pub(super) log_time: LogTime,
}

impl ShardPlan {
    /// Returns the copy and the last record, each with the shard that wrote it.
    fn sources(&self) -> (ShardId, CopyName, ShardId, Seq) {
        let (copy, owners) = (self.copy, &self.owners);
        let last = owners.of_record((copy.id.recovered, self.position));
        (owners.of_copy(copy), copy, last, self.position)
    }

    /// Takes over the keys of the plan that follows if both restore one state of one shard, as the
    /// two halves do at a time before their split.
    fn absorb(&mut self, next: &Self) -> bool {
        let sources @ (_, _, shard, _) = self.sources();
        if sources != next.sources() || self.range.end.as_ref() != Some(&next.range.start) {
            return false;
        }
        (self.shard, self.range.end) = (shard, next.range.end.clone());
        self.complete_ms = self.complete_ms.min(next.complete_ms);
        true
    }
}

/// Objects already read, by copy and its owner, so that the halves of a split need not read it
/// again.
#[derive(Default)]
struct Checked {
    copies: BTreeMap<(ShardId, CopyName), Result<FullCopy, Vec<BackupError>>>,
    /// Scans that passed the requested time, each with the segment in which it did and its owner.
    scans: BTreeMap<(ShardId, CopyName), (Scan, SegmentName, ShardId)>,
}

/// The result of scanning the log that follows a copy.
#[derive(Clone)]
struct Scan {
    plan: ShardPlan,
    /// True if the scan ended at a record that is later than the requested time.
    has_passed_target: bool,
    /// The unreadable segment that ended the scan.
    broken: Option<BackupError>,
    /// The writer of the last object.
    writer: NodeId,
}

impl Scan {
    /// Advances over the segment's records up to the time `to_ms`.
    fn advance(&mut self, segment: &LogSegment, to_ms: Option<u64>) {
        let plan = &mut self.plan;
        self.writer = segment.writer;
        for record in segment.groups.iter().flat_map(|group| group.views()) {
            // A head without a backup stamps no records, and its clock may be wrong.
            let stamp = record.wall_ms().map(|at| at.min(segment.read_ms));
            let passed = to_ms.filter(|to| stamp.unwrap_or(segment.read_ms) > *to);
            if record.seq <= plan.position {
                continue;
            }
            if let Some(to) = passed.filter(|_| record.seq > plan.copy.ceiling) {
                plan.complete_ms = stamp.map_or(plan.complete_ms, |_| to);
                self.has_passed_target = true;
                return;
            }
            (plan.position, plan.log_time) = (record.seq, record.header.at);
        }
        plan.complete_ms = segment.name.complete_ms;
    }
}

impl Backup {
    /// Plans a restore to the Unix time `to_ms`, or to the latest state of each shard.
    ///
    /// # Errors
    /// The store is unavailable, or no config object is intact. Anything else is among
    /// [`Plan::problems`].
    pub async fn plan(&self, to_ms: Option<u64>) -> Result<Plan, BackupError> {
        let mut problems = Vec::new();
        let newest = self.newest_metadata(&mut problems).await?;
        let knows_revocations = problems.is_empty();
        let metadata = match to_ms {
            Some(to_ms) => self.metadata_at(to_ms, &mut problems).await?,
            None => newest.clone(),
        };
        let (mut shards, mut omitted, mut position_max) = (Vec::new(), Vec::new(), Seq::ZERO);
        // Today's shards cover every time, since a child's history begins with its parent's.
        let (mut histories, mut checked) = (self.histories(&newest.config), Checked::default());
        while let Some(history) = histories.next().await? {
            position_max = position_max.max(history.own.position_max());
            let plan = self.plan_shard(&history, to_ms, &mut checked, &mut problems);
            match plan.await? {
                Some(plan) => shards.push(plan),
                None => omitted.push(history.owners.shard),
            }
        }
        shards.dedup_by(|next, plan| plan.absorb(next));
        dedup(&mut problems);
        let margins = position_max.get().div_ceil(VERSION_MARGIN) + 1;
        let mut access = Arc::unwrap_or_clone(metadata.access);
        let mut valid = (*newest.access).clone();
        valid.users.retain(|_, _| knows_revocations);
        let revoked_later = remove_revoked(&mut access, &valid);
        Ok(Plan {
            problems,
            shards,
            omitted,
            source: newest,
            settings: metadata.config.settings.clone(),
            access,
            revoked_later,
            version_floor: Seq::new(margins.saturating_mul(VERSION_MARGIN)),
        })
    }

    async fn metadata_at(
        &self,
        to_ms: u64,
        problems: &mut Vec<BackupError>,
    ) -> Result<Metadata, BackupError> {
        let current = self.configs.iter().rposition(|it| it.written_ms <= to_ms);
        let (earlier, later) = self.configs.split_at(current.map_or(0, |at| at + 1));
        if let Some(next) = later.first() {
            match self.config(*next).await? {
                Ok((_, Some(previous)))
                    if Some(&previous) > earlier.last() && previous.written_ms <= to_ms =>
                {
                    problems.push(self.store.missing(&previous.path()));
                }
                _ if earlier.is_empty() => {
                    let why = "the backup has no settings or users from before that time";
                    problems.push(BackupError::NotCovered(why.into()));
                }
                _ => {}
            }
        }
        let closest_first = earlier.iter().rev().chain(later).copied();
        self.first_intact(closest_first, problems).await
    }

    /// Tries the copies from the newest one that is old enough, until one is intact.
    async fn plan_shard(
        &self,
        history: &History,
        to_ms: Option<u64>,
        checked: &mut Checked,
        problems: &mut Vec<BackupError>,
    ) -> Result<Option<ShardPlan>, BackupError> {
        let (known, catalog) = (problems.len(), &history.catalog);
        for copy in catalog.bases_for(to_ms) {
            let key @ (owner, _) = (history.owners.of_copy(copy), copy);
            let manifest = match checked.copies.get(&key) {
                Some(manifest) => manifest.clone(),
                None => self.check_copy(owner, copy).await?,
            };
            checked.copies.insert(key, manifest.clone());
            let writer = match manifest {
                Ok(manifest) if manifest.covers(&history.range) => manifest.writer,
                // The backup has lost every trace of the shard that took the other keys.
                Ok(_) => continue,
                Err(found) => {
                    problems.extend(found);
                    continue;
                }
            };
            let run = catalog.run_from(copy.id.recovered, copy.id.floor);
            let scan = self.scan(history, copy, writer, &run, to_ms, checked);
            let scan = scan.await?;
            let mut plan = scan.plan.clone();
            if !scan.has_passed_target {
                let confirmed = catalog.confirmed_ms(copy.id.recovered, plan.position);
                plan.complete_ms = plan.complete_ms.max(confirmed);
                let is_usable = plan.position >= copy.ceiling;
                if !is_usable || to_ms.is_none_or(|to| plan.complete_ms < to) {
                    problems.extend(self.explain_end(catalog, &run, scan, to_ms).await?);
                }
                if !is_usable {
                    continue;
                }
            }
            plan.complete_ms = plan.complete_ms.min(to_ms.unwrap_or(u64::MAX));
            return Ok(Some(plan));
        }
        if problems.len() == known {
            let (shard, catalog) = (history.owners.shard, &history.own);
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
        Ok(None)
    }

    async fn scan(
        &self,
        history: &History,
        copy: CopyName,
        writer: NodeId,
        run: &LogRun,
        to_ms: Option<u64>,
        checked: &mut Checked,
    ) -> Result<Scan, BackupError> {
        let owners = &history.owners;
        let plan = ShardPlan {
            shard: owners.shard,
            range: history.range.clone(),
            owners: owners.clone(),
            position: copy.id.floor,
            complete_ms: 0,
            copy,
            log_time: LogTime::ZERO,
        };
        let key = (owners.of_copy(copy), copy);
        if let Some((scan, last, owner)) = checked.scans.get(&key)
            && owners.of_segment(*last) == *owner
            && run.segments.iter().any(|it| it.name == *last)
        {
            let plan = ShardPlan {
                position: scan.plan.position,
                complete_ms: scan.plan.complete_ms,
                log_time: scan.plan.log_time,
                ..plan
            };
            return Ok(Scan {
                plan,
                ..scan.clone()
            });
        }
        let mut scan = Scan {
            plan,
            has_passed_target: false,
            broken: None,
            writer,
        };
        let mut segments = self.segments(owners, &run.segments);
        while !scan.has_passed_target
            && scan.broken.is_none()
            && let Some(segment) = segments.next().await
        {
            match unless_unavailable(segment)? {
                Ok(segment) => {
                    scan.advance(&segment, to_ms);
                    if scan.has_passed_target {
                        let owner = owners.of_segment(segment.name);
                        checked
                            .scans
                            .insert(key, (scan.clone(), segment.name, owner));
                    }
                }
                Err(why) => scan.broken = Some(why),
            }
        }
        Ok(scan)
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
            problems.push(BackupError::NotCovered(match has_gap {
                true => format!("the log of shard {shard} has a gap after seq {position}"),
                false => format!("the backup of shard {shard} ends before that time"),
            }));
        }
        Ok(problems)
    }
}

/// Removes from `table` the users and tokens that `newest` no longer has, and adds its revoked
/// certificates: a credential may have been revoked because it caused the damage. Returns the
/// affected users.
fn remove_revoked(table: &mut AccessTable, newest: &AccessTable) -> Vec<Name> {
    let mut affected = Vec::new();
    table.users.retain(|name, user| {
        let (current, tokens) = (newest.users.get(name), user.tokens.len());
        let is_valid = |token: &_| current.is_some_and(|it| it.tokens.contains(token));
        user.tokens.retain(is_valid);
        if current.is_none() || user.tokens.len() < tokens {
            affected.push(name.clone());
        }
        // Removing a user is how its certificates are refused.
        current.is_some()
    });
    table.revoked_keys.extend(&newest.revoked_keys);
    affected
}
