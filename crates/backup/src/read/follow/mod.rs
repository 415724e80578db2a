//! Follows a backup for a standby: computes the changes from one consistent state of the primary to
//! a later one. The cost of a step depends only on the log that it covers.
//!
//! A restore starts from full copies, and moves the ends of the logs back until they agree. A step
//! starts from ends that agree, and moves them forward. It never reads a copy, so a gap stops it.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: a thread for the replay"
)]

mod bookmark;
mod replay;
mod survey;

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::{ClusterId, ShardId};
use futures::{StreamExt, stream};

pub use self::bookmark::Bookmark;
use self::replay::{Log, Replay};
use self::survey::Survey;
use super::family::REQUESTS_AT_ONCE;
use super::fetch::LogSegment;
use super::{Backup, unless_unavailable};
use crate::Metadata;
use crate::names::{ConfigName, SegmentName};
use crate::standby::Cut;
use crate::store::{BackupError, BackupStore, ClusterStore};
use crate::timeline::is_clearly_before;

/// The size of the log that one step aims at, in bytes. Its changes are held in memory.
const STEP_BYTES: u64 = 32 << 20;

/// The reason why the logs do not lead to the newest state that the backup mentions.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// An object is missing or corrupt, and may still arrive.
    #[error("{0}")]
    Late(String),
    /// No log will lead there, so the standby needs a full copy.
    #[error("{0}")]
    Lost(String),
}

/// The result of one look at a backup.
#[derive(Debug)]
pub struct Step {
    /// The changes up to a later time, if the logs lead to one.
    pub cut: Option<Cut>,
    /// True if another step can continue at once.
    pub is_behind: bool,
    /// The reason why the logs end early, if they do.
    pub obstacle: Option<Obstacle>,
    /// The primary's newest intact metadata.
    pub metadata: Metadata,
    /// The problem of a newer config object.
    pub missing_metadata: Option<BackupError>,
}

/// A reader of one cluster's logs. It only caches objects, so any bookmark may follow any other.
pub struct LogFollower {
    store: ClusterStore,
    step_bytes: u64,
    /// The newest config object.
    metadata: Option<(ConfigName, Metadata)>,
    /// The segments that the last step has downloaded and not finished.
    segments: Segments,
}

impl std::fmt::Debug for LogFollower {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LogFollower").field(&self.store).finish()
    }
}

type Segments = BTreeMap<(ShardId, SegmentName), LogSegment>;

/// The segments of each shard that a step replays, each with true if it is from before the clock was
/// set back.
type Selection = BTreeMap<ShardId, Vec<(SegmentName, bool)>>;

impl LogFollower {
    /// Creates a reader of the backup of `cluster`, without accessing it.
    #[must_use]
    pub fn new(store: &BackupStore, cluster: ClusterId) -> Self {
        Self {
            store: store.reader(cluster),
            step_bytes: STEP_BYTES,
            metadata: None,
            segments: BTreeMap::new(),
        }
    }

    /// Sets the size of the log that one step aims at.
    #[must_use]
    pub fn with_step_bytes(self, step_bytes: u64) -> Self {
        Self { step_bytes, ..self }
    }

    /// Returns the next changes after `from`.
    ///
    /// # Errors
    /// The store is unavailable, no config object is intact, or a log contradicts itself.
    pub async fn step(&mut self, from: &Bookmark) -> Result<Step, BackupError> {
        let backup = Backup::read(self.store.clone()).await?;
        let (metadata, missing_metadata) = self.metadata(&backup).await?;
        let mut step = Step {
            cut: None,
            is_behind: false,
            obstacle: None,
            metadata,
            missing_metadata,
        };
        if step.metadata.config.forced_thaw.get() > from.forced_thaw {
            let why = "a forced `master thaw` of the primary may have lost data";
            step.obstacle = Some(Obstacle::Lost(why.into()));
            return Ok(step);
        }
        let (mut unreadable, mut problem) = (BTreeSet::new(), None);
        let (survey, target_ms, selection, is_whole) = loop {
            let survey = backup.survey(from, &unreadable).await?;
            let target_ms = self.target_ms(&backup, &survey, from);
            let (selection, is_whole) = self.select(&survey, target_ms);
            let Some((segment, why)) = self.download(&backup, &selection).await? else {
                break (survey, target_ms, selection, is_whole);
            };
            unreadable.insert(segment);
            problem = Some(Obstacle::Late(why.to_string()));
        };
        // The replay may take a second, in which the caller applies the previous cut.
        let inputs = (
            std::mem::take(&mut self.segments),
            backup.clone(),
            step.metadata.clone(),
            from.clone(),
        );
        let replayed = tokio::task::spawn_blocking(move || {
            let (segments, backup, metadata, from) = inputs;
            let cut = replay(
                &segments, &backup, &survey, &selection, &metadata, target_ms,
            )
            .run(&from);
            (segments, survey, cut)
        });
        let replayed = replayed
            .await
            .map_err(|why| BackupError::Local(why.to_string()));
        let (segments, survey, cut) = replayed?;
        self.segments = segments;
        let mut cut = cut?;
        let reached = &mut cut.bookmark;
        // The target may be from an earlier step, whose objects have disappeared since.
        let known_ms = if is_whole { survey.horizon_ms } else { 0 };
        reached.at_ms = reached.at_ms.min(known_ms.max(from.at_ms));
        let positions = survey
            .lanes
            .values()
            .map(|lane| lane.catalog.position_max());
        reached.position_max = positions
            .map(|seq| seq.get())
            .fold(from.position_max, u64::max);
        let times = backup.entries().map(|entry| entry.complete_ms);
        reached.newest_ms = times.fold(target_ms.max(from.newest_ms), u64::max);
        self.segments.retain(|(shard, name), _| {
            let cursor = reached.cursors.get(&shard.get());
            cursor.is_some_and(|cursor| cursor.position() < name.last)
        });
        let has_moved = !reached.is_at(from) || reached.target_ms != from.target_ms;
        step.is_behind = has_moved && (target_ms < survey.horizon_ms || !is_whole);
        let cutoffs = backup
            .checkpoints
            .values()
            .flatten()
            .map(|node| node.cutoff_ms);
        let has_expired = cutoffs.max() > Some(reached.at_ms);
        step.obstacle = match problem.or(survey.obstacle) {
            Some(Obstacle::Late(why)) if has_expired => Some(Obstacle::Lost(format!(
                "{why}, and the standby is further behind than the backup's retention"
            ))),
            obstacle => obstacle,
        };
        step.cut = (has_moved || reached.at_ms != from.at_ms).then_some(cut);
        Ok(step)
    }

    async fn metadata(
        &mut self,
        backup: &Backup,
    ) -> Result<(Metadata, Option<BackupError>), BackupError> {
        let newest = backup.configs.last().copied();
        if let Some((_, known)) = self.metadata.as_ref().filter(|read| Some(read.0) == newest) {
            return Ok((known.clone(), backup.missing_newest_config()));
        }
        let mut problems = Vec::new();
        let names = backup.configs.iter().rev().copied();
        let metadata = backup.first_intact(names, &mut problems).await?;
        self.metadata = newest
            .filter(|_| problems.is_empty())
            .zip(Some(metadata.clone()));
        Ok((metadata, problems.pop().or(backup.missing_newest_config())))
    }

    /// Returns the time up to which this step goes: the horizon, unless that takes too much memory.
    fn target_ms(&self, backup: &Backup, survey: &Survey, from: &Bookmark) -> u64 {
        let horizon_ms = survey.horizon_ms;
        if horizon_ms <= from.target_ms {
            // A late object can hide a time that was known. Only a jump of a clock takes it back.
            let is_set_back = backup.clock_jumps().iter().any(|jump| {
                let (before_ms, after_ms) = (jump.before.wall_ms, jump.after.wall_ms);
                is_clearly_before(after_ms, before_ms)
                    && !is_clearly_before(horizon_ms, after_ms)
                    && is_clearly_before(horizon_ms, from.target_ms)
            });
            return if is_set_back {
                horizon_ms
            } else {
                from.target_ms
            };
        }
        let segments = survey.lanes.values().flat_map(|lane| lane.segments());
        let new = segments.filter(|(_, at_ms)| (from.target_ms + 1..horizon_ms).contains(at_ms));
        let mut sizes = Vec::from_iter(new.map(|(segment, at_ms)| (at_ms, segment.bytes)));
        sizes.sort_unstable();
        let mut bytes = 0;
        let last = sizes.into_iter().find(|(_, size)| {
            bytes += size;
            bytes >= self.step_bytes
        });
        last.map_or(horizon_ms, |(at_ms, _)| at_ms)
    }

    /// Selects the segments that may have records up to `target_ms`. Returns false with them if a
    /// shard has too many for one step, as after a jump of a clock.
    fn select(&self, survey: &Survey, target_ms: u64) -> (Selection, bool) {
        let (mut selection, mut is_whole) = (Selection::new(), true);
        for (shard, lane) in &survey.lanes {
            let (selected, mut bytes) = (selection.entry(*shard).or_default(), 0);
            for (segment, at_ms) in lane.segments().filter(|_| !lane.is_born_after(target_ms)) {
                if bytes > 4 * self.step_bytes {
                    is_whole = false;
                    break;
                }
                bytes += segment.bytes;
                selected.push((segment.name, at_ms != segment.name.complete_ms));
                if at_ms > target_ms {
                    break;
                }
            }
        }
        (selection, is_whole)
    }

    /// Downloads the selected segments that are not cached. Returns one that is unreadable, if any.
    async fn download(
        &mut self,
        backup: &Backup,
        selection: &Selection,
    ) -> Result<Option<((ShardId, SegmentName), BackupError)>, BackupError> {
        let mut reads = Vec::new();
        for (shard, segments) in selection {
            let ids = segments.iter().map(|(name, _)| (*shard, *name));
            let missing = ids.filter(|id| !self.segments.contains_key(id));
            reads.extend(missing.map(|id| async move { (id, backup.segment(id.0, id.1).await) }));
        }
        let mut reads = stream::iter(reads).buffer_unordered(REQUESTS_AT_ONCE);
        while let Some((id, read)) = reads.next().await {
            match unless_unavailable(read)? {
                Ok(segment) => self.segments.insert(id, segment),
                Err(why) => return Ok(Some((id, why))),
            };
        }
        Ok(None)
    }
}

fn replay<'a>(
    segments: &'a Segments,
    backup: &'a Backup,
    survey: &'a Survey,
    selection: &Selection,
    metadata: &'a Metadata,
    target_ms: u64,
) -> Replay<'a> {
    let mut logs = BTreeMap::new();
    for (shard, selected) in selection {
        let segment =
            |(name, is_set_back): &(SegmentName, bool)| (&segments[&(*shard, *name)], *is_set_back);
        let log = Log {
            segments: selected.iter().map(segment).collect(),
            catalog: &survey.lanes[shard].catalog,
        };
        logs.insert(*shard, log);
    }
    let config = &*metadata.config;
    let entries = backup.entries();
    let mut starts =
        BTreeMap::from_iter(entries.map(|entry| (ShardId::new(entry.shard), &entry.start[..])));
    starts.extend(
        config
            .chains
            .iter()
            .map(|(id, chain)| (*id, &chain.range.start[..])),
    );
    starts.extend(
        config
            .retired
            .iter()
            .map(|(id, shard)| (*id, &shard.start[..])),
    );
    Replay {
        logs,
        config,
        starts,
        target_ms,
    }
}
