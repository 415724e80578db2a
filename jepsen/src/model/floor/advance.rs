//! The steps that a replica takes after every input, as in `chainnode/src/replica/advance.rs`: it
//! commits, sets, moves or clears its mark, and takes the next step of a split or a merge.

use super::Mutation;
use super::rules::Rules;
use super::state::{
    FIRST_EPOCH, LEFT, Log, RIGHT, Record, Replica, SHARDS, Set, State, has_merge, writes_in,
};

impl Rules {
    /// Does all that the node can do without another input.
    pub(super) fn advance(self, state: &mut State, id: usize) {
        loop {
            let before = state.nodes[id];
            for shard in SHARDS {
                self.advance_commit(state, id, shard);
                self.advance_floor(state, id, shard);
            }
            self.advance_split(state, id);
            self.advance_merge(state, id);
            if state.nodes[id] == before {
                return;
            }
        }
    }

    /// Returns true if the replica's config meets the floor that it knows.
    pub(super) fn meets_floor(self, state: &State, id: usize, shard: usize) -> bool {
        let floor = state.nodes[id].floor;
        let lacks_floor = match shard {
            LEFT => Mutation::MergeBeforeFloorIsKnown,
            _ => Mutation::ChildWithoutFloor,
        };
        floor.is_met_by(state.replica(id, shard).config)
            || (floor.version == 0 && self.is(lacks_floor))
    }

    /// F1: a member below its floor makes its commit point its mark, unless it has one.
    pub(super) fn apply_floor(self, state: &mut State, id: usize, shard: usize) {
        let is_met = self.meets_floor(state, id, shard) || self.is(Mutation::ShortChainDiscloses);
        let replica = state.replica_mut(id, shard);
        if !is_met && replica.config.has(id) {
            replica.mark.get_or_insert(replica.commit);
        }
    }

    fn advance_commit(self, state: &mut State, id: usize, shard: usize) {
        let is_stopped = shard == RIGHT && state.replica(id, LEFT).config.is_merged();
        let may_commit = !self.is(Mutation::FloorOnCommits) || self.meets_floor(state, id, shard);
        let replica = state.replica_mut(id, shard);
        let config = replica.config;
        if config.is_head(id) && replica.is_synced_in(config, id) && !is_stopped {
            replica.is_in_sync = true;
        }
        let has_news = replica.commit < replica.log.end();
        if config.is_tail(id) && replica.is_in_sync && has_news && may_commit {
            replica.commit = replica.log.end();
            let keys = replica.keys.union(config.keys);
            for key in SHARDS.into_iter().filter(|key| keys.has(*key)) {
                state.lease_epochs[key] = state.lease_epochs[key].max(config.epoch);
            }
        }
    }

    /// F3: clears the mark, or else moves it past the records that hold no write.
    fn advance_floor(self, state: &mut State, id: usize, shard: usize) {
        let is_met = self.meets_floor(state, id, shard);
        let right = *state.replica(id, RIGHT);
        let replica = state.replica_mut(id, shard);
        let Some(mark) = replica.mark else { return };
        let is_ready = replica.is_in_sync
            || (self.is(Mutation::JoinerClearsEarly) && replica.upstream.is_some());
        let is_last = replica.config.is_tail(id) || self.is(Mutation::DisclosesBeforeJoinerSyncs);
        if is_met && is_ready && (is_last || replica.has_successor_disclosed) {
            (replica.mark, replica.has_successor_disclosed) = (None, false);
            return;
        }
        let brings_withheld = right.mark.is_some_and(|after| after + 1 < right.log.end());
        let is_empty = |record: &&Record| match record {
            Record::Put(_) => false,
            Record::Split | Record::Seal => true,
            Record::Merge(_) => {
                right.is_sealed() && (!brings_withheld || self.is(Mutation::MarkPassesMerge))
            }
        };
        let withheld = replica.committed().iter().skip(usize::from(mark));
        let moved = mark + withheld.take_while(is_empty).count() as u8;
        let is_synced = replica.is_synced_in(replica.config, id);
        replica.mark = Some(if is_synced {
            moved.min(replica.log.end())
        } else {
            moved
        });
    }

    /// P3, P4: logs the split record, and forks at its commit.
    fn advance_split(self, state: &mut State, id: usize) {
        let may_log =
            !self.is(Mutation::ShortChainLogsNoSplit) || self.meets_floor(state, id, LEFT);
        let parent = state.replica_mut(id, LEFT);
        if !parent.keys.has(RIGHT) || parent.config.keys.has(RIGHT) {
            return;
        }
        let Some(index) = parent
            .log
            .iter()
            .position(|record| *record == Record::Split)
        else {
            if parent.config.is_head(id) && may_log {
                parent.log.push(Record::Split);
            }
            return;
        };
        let at = index as u8 + 1;
        if parent.commit < at {
            return;
        }
        parent.keys = Set::of(LEFT);
        let parent = *parent;
        self.accept(state, id, RIGHT, State::new(self.bounds).configs[RIGHT]);
        let child = state.replica_mut(id, RIGHT);
        *child = Replica {
            config: child.config,
            log: Log::of(parent.log.up_to(at)),
            keys: Set::of(RIGHT),
            synced_for: FIRST_EPOCH,
            mark: parent.mark.filter(|_| !self.is(Mutation::ChildIgnoresMark)),
            commit: at,
            ..Replica::default()
        };
        self.apply_floor(state, id, RIGHT);
    }

    /// J2 to J5: seals, derives the merged config, logs the merge record and takes the rows over.
    fn advance_merge(self, state: &mut State, id: usize) {
        let has_plan = state.nodes[id].floor.version > 0;
        let [left, right] = &mut state.nodes[id].replicas;
        let is_stable = |replica: &Replica| {
            let config = replica.config;
            config.epoch == FIRST_EPOCH && config.is_head(id) && replica.mark.is_none()
        };
        if has_plan && is_stable(left) && is_stable(right) && !right.is_sealed() {
            right.log.push(Record::Seal);
        }
        if !right.is_sealed() {
            return;
        }
        if left.lacks_keys() && has_merge(left.committed()) {
            left.keys = Set::BOTH_KEYS;
        } else if left.lacks_keys() && left.config.is_head(id) && !has_merge(&left.log) {
            left.log.push(Record::Merge(writes_in(&right.log)));
        }
        // F3: the right replica's writes are the left shard's now.
        if left.keys.has(RIGHT) && left.mark.is_none() && !self.is(Mutation::RightKeepsMark) {
            right.mark = None;
        }
        let is_committed = right.commit == right.log.end()
            && (right.mark.is_none() || !self.is(Mutation::WithheldSealWaits));
        if right.config.is_head(id) && right.is_in_sync && is_committed {
            let merged = right.config.merged();
            self.accept(state, id, LEFT, merged);
        }
    }
}
