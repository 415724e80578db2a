//! Finds, from the names of objects, the latest time to which the logs lead from a bookmark.
//!
//! A store that is copied from another region may show objects late and in any order. So a time
//! counts for a shard only if its log has no gap up to the position that the time belongs to.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::{Epoch, Seq, ShardId};
use futures::{StreamExt, TryStreamExt, stream};

use super::{Bookmark, Obstacle};
use crate::catalog::{Catalog, position_of};
use crate::names::{SegmentName, list_offset};
use crate::read::Backup;
use crate::read::family::REQUESTS_AT_ONCE;
use crate::store::{BackupError, Listed};
use crate::timeline::is_clearly_before;

/// The log of one shard after a bookmark, or after its split.
pub(super) struct Lane {
    pub(super) recovered: Epoch,
    start: Seq,
    /// The time before the split that creates the shard; 0 if the bookmark has the shard.
    born_ms: u64,
    /// The shard's checkpoint entries, and its segments if they were listed.
    pub(super) catalog: Catalog,
    is_listed: bool,
    /// The segments that follow `start` without a gap.
    run: Vec<Listed<SegmentName>>,
    /// The number of them that can be replayed: a merge record needs the right shard's log.
    passed: usize,
    /// True if a merge record that can be replayed ends the shard.
    is_merged: bool,
}

impl Lane {
    fn end(&self) -> Seq {
        let last = self.run[..self.passed].last();
        last.map_or(self.start, |segment| segment.name.last)
    }

    /// Returns the time before which every acknowledged write is at or before the end, if known.
    /// After a jump of a clock, an earlier position may have a later time.
    fn complete_ms(&self) -> Option<u64> {
        let names = self.run[..self.passed].iter().map(|segment| segment.name);
        let logged = names.map(|name| (name.position(), name.complete_ms));
        let entries = self.catalog.checkpoints.iter();
        let confirmed = entries.map(|entry| (position_of(entry), entry.complete_ms));
        let start = (self.recovered, self.start);
        let span = start..=(self.recovered, self.end());
        let claims = logged.chain(confirmed).chain([(start, self.born_ms)]);
        let dated = claims.filter(|(position, at_ms)| span.contains(position) && *at_ms > 0);
        dated.max().map(|(_, at_ms)| at_ms)
    }

    /// Returns the segments that can be replayed, each with the time that it completes. That is 0
    /// if the clock has since been set back beyond it.
    pub(super) fn segments(&self) -> impl Iterator<Item = (Listed<SegmentName>, u64)> {
        let last_ms = self.complete_ms().unwrap_or(u64::MAX);
        self.run[..self.passed].iter().map(move |segment| {
            let at_ms = segment.name.complete_ms;
            let is_set_back = is_clearly_before(last_ms, at_ms);
            (*segment, if is_set_back { 0 } else { at_ms })
        })
    }

    /// Returns true if the shard is split off only after `at_ms`.
    pub(super) const fn is_born_after(&self, at_ms: u64) -> bool {
        is_clearly_before(at_ms, self.born_ms)
    }

    /// Returns the reason why the lane ends before the newest state that the backup mentions.
    fn obstacle(&self, shard: ShardId) -> Option<Obstacle> {
        let (entries, end) = (&self.catalog.checkpoints, self.end());
        if entries
            .iter()
            .any(|entry| entry.recovered > self.recovered.get())
        {
            let why = format!("shard {shard} of the primary was recovered with a loss of data");
            return Some(Obstacle::Lost(why));
        }
        let why = format!("the store lacks the log of shard {shard} after seq {end}");
        let has_later = self.catalog.has_later(self.recovered, end);
        has_later.then_some(Obstacle::Late(why))
    }
}

/// The logs of all shards after a bookmark.
pub(super) struct Survey {
    pub(super) lanes: BTreeMap<ShardId, Lane>,
    /// The latest time that all of them have.
    pub(super) horizon_ms: u64,
    /// The reason why the shard that ends first does not reach further, if it is not just current.
    pub(super) obstacle: Option<Obstacle>,
}

impl Backup {
    /// Lists the logs after `from`, without the `unreadable` segments.
    pub(super) async fn survey(
        &self,
        from: &Bookmark,
        unreadable: &BTreeSet<(ShardId, SegmentName)>,
    ) -> Result<Survey, BackupError> {
        let mut entries = BTreeMap::<u64, Vec<_>>::new();
        for entry in self.entries() {
            entries.entry(entry.shard).or_default().push(entry.clone());
        }
        let mut lane = |shard: ShardId, recovered, start, born_ms| Lane {
            recovered,
            start,
            born_ms,
            catalog: Catalog {
                checkpoints: entries.remove(&shard.get()).unwrap_or_default(),
                ..Catalog::default()
            },
            is_listed: false,
            run: Vec::new(),
            passed: 0,
            is_merged: false,
        };
        let (mut lanes, mut wanted) = (BTreeMap::new(), BTreeSet::new());
        for (shard, cursor) in &from.cursors {
            let shard = ShardId::new(*shard);
            let lane = lane(shard, cursor.recovered(), cursor.position(), 0);
            // A listing costs a request, which the checkpoint of an idle shard makes needless.
            if lane.complete_ms() <= Some(from.target_ms) || lane.obstacle(shard).is_some() {
                wanted.insert(shard);
            }
            lanes.insert(shard, lane);
        }
        let mut has_moved = true;
        while has_moved || !wanted.is_empty() {
            self.list_lanes(&mut lanes, &std::mem::take(&mut wanted), unreadable)
                .await?;
            has_moved = false;
            for shard in Vec::from_iter(lanes.keys().copied()) {
                while let Some(name) = next_of(&lanes[&shard]) {
                    if let Some(seal) = name.merged {
                        let Some(right) = lanes.get_mut(&seal.shard) else {
                            break;
                        };
                        wanted.extend((!right.is_listed).then_some(seal.shard));
                        if (right.recovered, right.end()) != seal.position() {
                            break;
                        }
                        right.is_merged = true;
                    }
                    if let Some(child) = name.child.filter(|child| !lanes.contains_key(child)) {
                        let born = lane(child, name.recovered, name.last, name.complete_ms);
                        lanes.insert(child, born);
                        wanted.insert(child);
                    }
                    lanes.entry(shard).and_modify(|lane| lane.passed += 1);
                    has_moved = true;
                }
            }
        }
        let live = lanes.iter().filter(|(_, lane)| !lane.is_merged);
        let ends = live.map(|(shard, lane)| (lane.complete_ms().unwrap_or(from.at_ms), *shard));
        let (horizon_ms, first) = ends.min().unwrap_or_default();
        // A shard that waits for a merge record has no obstacle of its own.
        let own = lanes.get(&first).and_then(|lane| lane.obstacle(first));
        let obstacle = own.or_else(|| lanes.iter().find_map(|(id, lane)| lane.obstacle(*id)));
        Ok(Survey {
            lanes,
            horizon_ms,
            obstacle,
        })
    }

    async fn list_lanes(
        &self,
        lanes: &mut BTreeMap<ShardId, Lane>,
        wanted: &BTreeSet<ShardId>,
        unreadable: &BTreeSet<(ShardId, SegmentName)>,
    ) -> Result<(), BackupError> {
        let wanted = lanes.iter_mut().filter(|(shard, _)| wanted.contains(shard));
        let jobs = wanted.map(|(shard, lane)| self.list_lane(*shard, lane, unreadable));
        let jobs = stream::iter(Vec::from_iter(jobs));
        jobs.buffer_unordered(REQUESTS_AT_ONCE).try_collect().await
    }

    async fn list_lane(
        &self,
        shard: ShardId,
        lane: &mut Lane,
        unreadable: &BTreeSet<(ShardId, SegmentName)>,
    ) -> Result<(), BackupError> {
        let offset = Some(list_offset(lane.recovered, lane.start.next()));
        let mut listed = self.store.list_shard::<SegmentName>(shard, offset).await?;
        listed.retain(|segment| !unreadable.contains(&(shard, segment.name)));
        (lane.catalog.segments, lane.is_listed) = (listed, true);
        lane.run = lane.catalog.run_from(lane.recovered, lane.start).segments;
        Ok(())
    }
}

fn next_of(lane: &Lane) -> Option<SegmentName> {
    lane.run.get(lane.passed).map(|segment| segment.name)
}
