//! Plans a restore: the state of each shard, and the settings, users and split policy.

use std::collections::BTreeSet;
use std::sync::Arc;

use catena_proto::access::{AccessTable, Name};
use catena_proto::config::{ClusterConfig, KeyRange};
use catena_proto::ids::{Seq, ShardId};
use catena_proto::limits::VERSION_MARGIN;
use catena_proto::quota::Quotas;
use catena_proto::settings::Settings;
use catena_proto::split_policy::SplitPolicy;
use catena_proto::standby::ClusterMode;

use super::cut::Cut;
use super::ends::Thaws;
use super::family::{CACHED_SEGMENTS_MAX, Family, NO_LATER_THAW};
use super::pieces::{Findings, Piece, Planner};
use super::shard_plan::ShardPlan;
use super::{Backup, dedup, rights};
use crate::Metadata;
use crate::store::BackupError;

/// A checked plan of a restore.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The reasons why the plan falls short of the request. The rest of the plan then describes the
    /// closest state that is intact.
    pub problems: Vec<BackupError>,
    /// The problems of objects that the plan does without, because older ones make up for them.
    pub bypassed: Vec<BackupError>,
    /// The shards that can be restored, in key order.
    pub shards: Vec<ShardPlan>,
    /// The shards of which nothing can be restored.
    pub omitted: Vec<ShardId>,
    /// The newest intact metadata of the old cluster.
    pub source: Metadata,
    /// The settings at the requested time.
    pub settings: Settings,
    /// The split policy at the requested time; `None` if the cluster was never at level 4.
    pub split_policy: Option<SplitPolicy>,
    /// The quotas at the requested time.
    pub quotas: Quotas,
    /// The users and roles at the requested time, without anything that was revoked later.
    pub access: AccessTable,
    /// The users that `access` lacks, or lacks a token of, because of a later revocation. All
    /// users are among them if the newest table is lost.
    pub revoked_later: Vec<Name>,
    /// A description of each role and grant that `access` lacks because of a later revocation.
    pub rights_revoked_later: Vec<String>,
    /// The highest position that the backup knows of the shards in the requested range.
    pub position_max: Seq,
    /// A position that is higher than any version of the old cluster.
    pub version_floor: Seq,
}

impl Backup {
    /// Plans a restore to the Unix time `to_ms`, or to the latest state of each shard.
    ///
    /// # Errors
    /// The store is unavailable, or no config object is intact. Anything else is among
    /// [`Plan::problems`].
    pub async fn plan(&self, to_ms: Option<u64>) -> Result<Plan, BackupError> {
        self.plan_range(to_ms, &KeyRange::all()).await
    }

    /// Like [`Self::plan`], for the keys in `range`. It has all of a transaction's changes to those
    /// keys, or none. Of other shards, only the logs are read, and only if that depends on them.
    ///
    /// # Errors
    /// As [`Self::plan`].
    pub async fn plan_range(
        &self,
        to_ms: Option<u64>,
        range: &KeyRange,
    ) -> Result<Plan, BackupError> {
        let mut problems = Vec::new();
        let newest = self.newest_metadata(&mut problems).await?;
        let knows_revocations = problems.is_empty();
        let metadata = match to_ms {
            Some(to_ms) => self.metadata_at(to_ms, &mut problems).await?,
            None => newest.clone(),
        };
        // Today's shards lead to those of every time since the latest forced thaw, which may have
        // undone splits and merges.
        let (layout, until) = if metadata.config.forced_thaw < newest.config.forced_thaw {
            (Arc::clone(&metadata.config), newest.config.forced_thaw)
        } else {
            (Arc::clone(&newest.config), NO_LATER_THAW)
        };
        let thaws = Thaws {
            before: layout.forced_thaw,
            newest: newest.config.forced_thaw,
        };
        if metadata.config.standby.mode == ClusterMode::Standby {
            let why = "the cluster was a standby at that time: use the backup of its primary";
            problems.push(BackupError::NotCovered(why.into()));
        }
        let then = Arc::clone(&metadata.config);
        let mut plan = Plan::without_shards(metadata, newest, knows_revocations);
        let family = self.family(&layout, until, CACHED_SEGMENTS_MAX).await?;
        let (planner, leaves) = (Planner::new(&family, range), family.leaves(to_ms));
        plan.position_max = family.position_max(&leaves, range);
        let pieces = leaves.into_iter().map(|(shard, keys)| Piece {
            shard,
            keys,
            to_ms,
            tried: Vec::new(),
        });
        let mut found = Findings {
            deferred: Some(Vec::new()),
            problems,
            ..Findings::default()
        };
        Box::pin(planner.plan_pieces(pieces.collect(), &mut found)).await?;
        // Shards that end in one log count as one, also if they do so only after the lowering.
        sort(&mut found.cuts);
        found
            .cuts
            .dedup_by(|next, cut| next.serves(range) && cut.serves(range) && cut.absorb(next));
        Box::pin(planner.complete_transactions(&mut found, thaws)).await?;
        sort(&mut found.cuts);
        let doubt = planner.doubt_forgotten(&found.cuts, &then);
        found.problems.extend(doubt);
        for Cut {
            plan: mut shard,
            ledger,
            ..
        } in found.cuts
        {
            shard.split = ledger.split_at(shard.position);
            shard.open = Arc::new(ledger.open);
            let requested = shard.range.overlap(range);
            plan.shards
                .extend(requested.map(|range| ShardPlan { range, ..shard }));
        }
        plan.shards.dedup_by(|next, shard| shard.absorb(next));
        let omitted = found
            .omitted
            .iter()
            .filter(|(_, is_requested)| *is_requested);
        plan.omitted = omitted.map(|(shard, _)| *shard).collect();
        (plan.problems, plan.bypassed) = (found.problems, found.bypassed);
        dedup(&mut plan.problems);
        dedup(&mut plan.bypassed);
        let times = family.members.values().map(|member| member.newest_ms);
        let newest_ms = times.max().unwrap_or(0);
        for shard in &mut plan.shards {
            shard.newest_ms = newest_ms;
        }
        let margins = plan.position_max.get().div_ceil(VERSION_MARGIN) + 1;
        plan.version_floor = Seq::new(margins.saturating_mul(VERSION_MARGIN));
        Ok(plan)
    }
}

fn sort(cuts: &mut [Cut]) {
    cuts.sort_by(|a, b| a.plan.range.start.cmp(&b.plan.range.start));
}

impl Family {
    /// Returns the highest position of the shards that have keys of `range`, or may have had some.
    fn position_max(&self, leaves: &[(ShardId, KeyRange)], range: &KeyRange) -> Seq {
        let outside = leaves
            .iter()
            .filter(|(_, keys)| keys.overlap(range).is_none());
        let outside = BTreeSet::from_iter(outside.map(|(shard, _)| shard));
        let members = self
            .members
            .iter()
            .filter(|(shard, _)| !outside.contains(shard));
        let positions = members.map(|(_, member)| member.position_max);
        positions.max().unwrap_or_default()
    }
}

impl Plan {
    /// Returns the latest Unix time that the backup mentions, by which it had reached
    /// [`Self::position_max`]; `None` if no shard can be restored.
    #[must_use]
    pub fn newest_ms(&self) -> Option<u64> {
        self.shards.first().map(|shard| shard.newest_ms)
    }

    /// Selects the parts of the metadata at the requested time that a restore carries over.
    fn without_shards(then: Metadata, newest: Metadata, knows_revocations: bool) -> Self {
        // The pattern names every field, so that a new one does not compile until it is decided
        // here whether a restore carries it.
        let ClusterConfig {
            settings,
            split_policy,
            quotas,
            // Not carried: settings in a rollout are not known to be good.
            candidate: _,
            // Not carried: the restored cluster has its own identity, processes and shards.
            cluster: _,
            position: _,
            level: _,
            masters: _,
            nodes: _,
            chains: _,
            learners: _,
            parents: _,
            forced_thaw: _,
            merges: _,
            retired: _,
            lost_members: _,
            // Not carried: the floor suits the restored cluster's own number of replicas.
            floors: _,
            // Not carried: a restored cluster is open.
            standby: _,
        } = Arc::unwrap_or_clone(then.config);
        let mut access = Arc::unwrap_or_clone(then.access);
        let mut valid = (*newest.access).clone();
        valid.users.retain(|_, _| knows_revocations);
        let revoked = rights::remove_revoked(&mut access, &valid);
        Self {
            problems: Vec::new(),
            bypassed: Vec::new(),
            shards: Vec::new(),
            omitted: Vec::new(),
            settings,
            // The masters had a policy before the nodes began to back it up.
            split_policy: split_policy.or_else(|| newest.config.split_policy.clone()),
            quotas,
            source: newest,
            access,
            revoked_later: revoked.credentials,
            rights_revoked_later: revoked.rights,
            position_max: Seq::ZERO,
            version_floor: Seq::ZERO,
        }
    }
}
