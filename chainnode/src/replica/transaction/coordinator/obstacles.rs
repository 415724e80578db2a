//! The shards and the stuck locks at which this home's attempts have failed (rule Q7).
//!
//! An attempt that finds such an obstacle by itself has locked its other keys meanwhile, and a few
//! of them a second keep a healthy key locked all the time. So the home remembers the obstacle. One
//! attempt at a time probes it, without locking anything else, and the others wait here.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

use super::parts::Part;
use crate::replica::transaction::TICK;

/// Maximum number of stuck keys that are remembered. Forgetting one costs one attempt.
const KEYS_MAX: usize = 1024;
/// Maximum number of awaited votes for aborted attempts. One is enough to find a silent shard, so
/// further ones can be dropped.
const AWAITED_VOTES_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// A shard that does not vote, or has no room.
    Shard(ShardId),
    /// A key with a stuck lock or turn.
    Key(Bytes),
}

/// A home's knowledge of a key with a stuck lock or turn.
#[derive(Clone, Copy, Debug)]
struct StuckKey {
    /// The shard that must act to release it.
    awaited: ShardId,
    /// The earliest [`Part::seniority`] that it has refused. It is no obstacle to an earlier one,
    /// since a vote does not show whether it is a turn, which that part may pass (Q8).
    refused: Mono,
}

/// The obstacles of one home. Each stays until a part has passed it.
#[derive(Clone, Debug, Default)]
pub(super) struct Obstacles {
    /// The time of each obstacle's last probe or discovery.
    probed_at: BTreeMap<Obstacle, Mono>,
    keys: BTreeMap<Bytes, StuckKey>,
    /// The time of each shard's last vote that has followed a commit.
    voted_at: BTreeMap<ShardId, Mono>,
    /// The votes that shards owe to aborted attempts, with the time at which each is overdue.
    awaited_votes: BTreeMap<(ShardId, u64), Mono>,
    /// True if an obstacle has been found since the last call of [`Self::take_has_new_obstacle`].
    has_new_obstacle: bool,
}

impl Obstacles {
    pub(super) fn is_empty(&self) -> bool {
        self.probed_at.is_empty()
    }

    pub(super) fn contains(&self, obstacle: &Obstacle) -> bool {
        self.probed_at.contains_key(obstacle)
    }

    /// Returns the shard that must act to remove an obstacle, if that is a lock.
    pub(super) fn awaited(&self, obstacle: &Obstacle) -> Option<ShardId> {
        match obstacle {
            Obstacle::Key(key) => self.keys.get(key).map(|key| key.awaited),
            Obstacle::Shard(_) => None,
        }
    }

    /// Returns the obstacles of a part that has not been sent: its shard, and then one of its keys.
    /// Its request began at `since`.
    pub(super) fn of(
        &self,
        part: &Part,
        since: Mono,
        has_met_lock: bool,
    ) -> impl Iterator<Item = Obstacle> {
        let shard = Some(Obstacle::Shard(part.shard)).filter(|shard| self.contains(shard));
        let key = self.stuck_key(part, since, has_met_lock).cloned();
        shard.into_iter().chain(key.map(Obstacle::Key))
    }

    /// Returns a stuck key of a part. A part that has a turn ignores stuck keys until its
    /// request has met a lock, because the stuck turn may be its own.
    fn stuck_key<'a>(
        &'a self,
        part: &'a Part,
        since: Mono,
        has_met_lock: bool,
    ) -> Option<&'a Bytes> {
        if self.keys.is_empty() || !(has_met_lock || part.transaction.turns().is_empty()) {
            return None;
        }
        let blocks = |stuck: &StuckKey| stuck.refused <= part.seniority(since);
        let in_ranges = part.transaction.ranges.iter().filter_map(|range| {
            let from = (Bound::Included(&range.start), Bound::Unbounded);
            let keys = self.keys.range::<Bytes, _>(from);
            let mut inside = keys.take_while(|(key, _)| range.contains(key));
            inside.find_map(|(key, stuck)| blocks(stuck).then_some(key))
        });
        let named = part.transaction.batch.keys();
        let named = named.filter(|key| self.keys.get(*key).is_some_and(blocks));
        named.chain(in_ranges).next()
    }

    fn add(&mut self, obstacle: Obstacle, now: Mono) {
        self.has_new_obstacle |= !self.contains(&obstacle);
        self.probed_at.entry(obstacle).or_insert(now);
    }

    /// Returns true if an obstacle has been found since the last call.
    pub(super) fn take_has_new_obstacle(&mut self) -> bool {
        std::mem::take(&mut self.has_new_obstacle)
    }

    pub(super) fn add_shard(&mut self, shard: ShardId, now: Mono) {
        self.add(Obstacle::Shard(shard), now);
    }

    /// Adds a shard that has not voted on a prepare from `sent_at`, unless it has voted on others
    /// since: it is then only slow.
    pub(super) fn add_silent(&mut self, shard: ShardId, sent_at: Mono, now: Mono) {
        if self.voted_at.get(&shard).is_none_or(|at| *at <= sent_at) {
            self.add_shard(shard, now);
        }
    }

    /// Keeps waiting for a shard's vote although its attempt has met a conflict elsewhere.
    /// Otherwise each home would find a silent shard only once it has the contended key, one after
    /// the other.
    pub(super) fn expect_vote(&mut self, shard: ShardId, attempt_no: u64, due_at: Mono) {
        if self.awaited_votes.len() < AWAITED_VOTES_MAX {
            self.awaited_votes.insert((shard, attempt_no), due_at);
        }
    }

    /// Records a vote that may have needed no commit. The head of a blocked chain still reports
    /// conflicts, so this proves nothing about the votes that it owes to other attempts.
    pub(super) fn on_vote(&mut self, shard: ShardId, attempt_no: u64) {
        self.awaited_votes.remove(&(shard, attempt_no));
    }

    pub(super) fn add_overdue(&mut self, now: Mono) {
        let overdue = self
            .awaited_votes
            .extract_if(.., |_, due_at| *due_at <= now);
        for ((shard, _), _) in Vec::from_iter(overdue) {
            self.add_shard(shard, now);
        }
    }

    /// Adds a key at which a part of this [`Part::seniority`] was refused.
    pub(super) fn add_key(&mut self, key: &[u8], awaited: ShardId, seniority: Mono, now: Mono) {
        let known = self.keys.get(key).map(|stuck| stuck.refused);
        let refused = known.map_or(seniority, |known| known.min(seniority));
        self.has_new_obstacle |= known != Some(refused);
        if self.keys.len() >= KEYS_MAX
            && known.is_none()
            && let Some((first, _)) = self.keys.pop_first()
        {
            self.probed_at.remove(&Obstacle::Key(first));
        }
        // A slice would keep the vote's whole frame in memory.
        let key = Bytes::copy_from_slice(key);
        self.keys.insert(key.clone(), StuckKey { awaited, refused });
        self.add(Obstacle::Key(key), now);
    }

    /// Records that a shard has committed a record for a prepare, even for an aborted one.
    pub(super) fn on_commit(&mut self, shard: ShardId, now: Mono) {
        self.voted_at.insert(shard, now);
        let owed = (shard, 0)..=(shard, u64::MAX);
        self.awaited_votes
            .extract_if(owed, |_, _| true)
            .for_each(drop);
        self.remove(&Obstacle::Shard(shard));
    }

    pub(super) fn remove(&mut self, obstacle: &Obstacle) {
        self.probed_at.remove(obstacle);
        if let Obstacle::Key(key) = obstacle {
            self.keys.remove(key);
        }
    }

    /// Returns true if no attempt has probed the obstacle for a tick, so that the caller may.
    pub(super) fn begin_probe(&mut self, obstacle: &Obstacle, now: Mono) -> bool {
        let is_due = self
            .probed_at
            .get(obstacle)
            .is_none_or(|at| now.since(*at) >= TICK);
        if is_due && let Some(at) = self.probed_at.get_mut(obstacle) {
            *at = now;
        }
        is_due
    }
}
