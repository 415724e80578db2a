//! The nodes' steps in the model of a merge (rules J2 to J7).

use super::Mutation;
use super::rules::{Rules, require};
use super::state::{
    Config, LEFT, MERGED_EPOCH, Node, PLAN_EPOCH, Phase, RIGHT, Record, Row, State, puts,
};

impl Rules {
    /// J2, J5: returns true if the replica of `shard` has `key`, and no merge pauses it.
    pub(super) fn is_open(self, node: &Node, shard: usize, key: usize) -> bool {
        let replica = &node.replicas[shard];
        if shard == RIGHT {
            return key == RIGHT && replica.end().is_none();
        }
        let is_hasty = self.is(Mutation::ServeBeforeTakeOver) && replica.has_committed_end();
        let is_merging = replica.config.is_merged || replica.end().is_some();
        (key == LEFT || replica.config.is_merged)
            && (!is_merging || node.engine.has_merged || is_hasty)
    }

    /// Returns true if the node's right replica has the seal that its left one needs.
    fn has_offer(node: &Node, id: usize) -> bool {
        let [left, right] = &node.replicas;
        let fits = |(_, seal)| left.end().is_none_or(|(_, named)| named == seal);
        left.config.is_merged && left.config.has(id) && right.end().is_some_and(fits)
    }

    fn replays_merge(self, node: &Node, id: usize) -> bool {
        self.is(Mutation::LearnerReplaysMerge) && !node.replicas[LEFT].config.has(id)
    }

    /// J6.
    pub(super) fn diverge_without_rows(self, node: &mut Node, id: usize) {
        let left = &node.replicas[LEFT];
        let needs_rows = !node.owns_both && (left.config.is_merged || left.end().is_some());
        node.has_diverged |=
            needs_rows && !Self::has_offer(node, id) && !self.replays_merge(node, id);
    }

    fn put(node: &mut Node, shard: usize, key: usize, request: u8) {
        let row = Row {
            key,
            request,
            version: node.position(shard) + 1,
        };
        node.replicas[shard].log.push(Record::Put(row));
    }

    pub(super) fn write(
        self,
        state: &mut State,
        id: usize,
        shard: usize,
        key: usize,
    ) -> Option<()> {
        let node = &mut state.nodes[id];
        let ignores_seal = shard == RIGHT && self.is(Mutation::WriteAfterSeal);
        require(self.is_open(node, shard, key) || ignores_seal)?;
        state.writes -= 1;
        Self::put(node, shard, key, state.writes);
        Some(())
    }

    /// Repeats the right shard's last write in its session, which both shards have from a split.
    /// Only the right one has the result, so the merge record closes that session (J4).
    pub(super) fn retry(self, state: &mut State, id: usize) -> Option<()> {
        let request = state.committed(RIGHT).last()?.request;
        let node = &mut state.nodes[id];
        let left = &node.replicas[LEFT];
        let has_session = left.end().is_none() || self.is(Mutation::MergeKeepsSessions);
        let is_new = puts(&left.log).all(|row| row.request != request);
        require(self.is_open(node, LEFT, RIGHT) && has_session && is_new)?;
        Self::put(node, LEFT, RIGHT, request);
        Some(())
    }

    /// C1: persists and enters a config if it is newer, and removes a seal that it makes void (J7).
    fn accept(self, state: &mut State, id: usize, shard: usize, config: Config) -> Option<()> {
        let node = &mut state.nodes[id];
        let is_void = shard == RIGHT && config.epoch >= MERGED_EPOCH;
        if config.epoch <= node.replicas[shard].config.epoch || (node.is_orphan(shard) && !is_void)
        {
            return Some(());
        }
        let replica = &mut node.replicas[shard];
        (replica.config, replica.is_linked) = (config, false);
        if is_void && node.owns_both {
            // The shard starts again by a split, once no start needs its old log.
            require(node.engine.has_merged && (node.flushed.has_merged || state.crashes == 0))?;
            replica.log.clear();
        } else if is_void && !self.is(Mutation::VoidSealKept) {
            (replica.log).retain(|record| matches!(record, Record::Put(_)));
        }
        replica.commit = replica.commit.min(replica.log.len());
        node.sync();
        Some(())
    }

    pub(super) fn push(self, state: &mut State, id: usize) -> Option<()> {
        require(state.phase != Phase::Frozen)?;
        let [left, right] = state.configs;
        state.nodes[id].is_fenced = false;
        self.accept(state, id, LEFT, left)?;
        if !left.is_merged {
            self.accept(state, id, RIGHT, right)?;
        }
        Some(())
    }

    /// C3. The restore fence admits only a member's config.
    pub(super) fn announce(
        self,
        state: &mut State,
        id: usize,
        shard: usize,
        from: usize,
    ) -> Option<()> {
        require(!state.nodes[from].is_orphan(shard))?;
        require(!state.nodes[id].is_fenced || state.replica(id, shard).config.has(from))?;
        let config = state.replica(from, shard).config;
        self.accept(state, id, shard, config)
    }

    /// Copies the predecessor's log (L2), or the committed part of the head's for a learner (L4). A
    /// replica that has diverged also copies the state.
    pub(super) fn replicate(self, state: &mut State, id: usize, shard: usize) -> Option<()> {
        let config = state.replica(id, shard).config;
        let is_learner = !config.has(id);
        let from = if is_learner {
            require(self.bounds.has_learner && config.is_merged).map(|()| config.head())?
        } else {
            config.nodes().take_while(|node| *node != id).last()?
        };
        require(state.replica(from, shard).config == config && state.is_in_sync(from, shard))?;
        require(!state.nodes[id].is_orphan(shard))?;
        let source = state.nodes[from].clone();
        let (node, theirs) = (&mut state.nodes[id], &source.replicas[shard]);
        let is_transfer = shard == LEFT && node.has_diverged;
        require(!(is_learner || is_transfer) || self.is_open(&source, LEFT, LEFT))?;
        let replica = &mut node.replicas[shard];
        replica.log.clone_from(&theirs.log);
        if is_learner || is_transfer {
            let merged = theirs.end().map_or(0, |(index, _)| index + 1);
            replica.commit = theirs.commit.max(merged);
        }
        if is_learner {
            replica.log.truncate(replica.commit);
        }
        replica.commit = replica.commit.min(replica.log.len());
        replica.is_linked = true;
        if is_transfer {
            (node.has_diverged, node.owns_both) = (false, source.owns_both);
            if source.owns_both {
                (node.engine, node.flushed) = (source.engine, source.engine);
            }
            node.sync();
        }
        Some(())
    }

    /// Commits the records that all members have, and renews their leases.
    pub(super) fn commit(state: &mut State, head: usize, shard: usize) -> Option<()> {
        let (config, mut log) = {
            let replica = state.replica(head, shard);
            (replica.config, replica.log.clone())
        };
        for id in config.nodes() {
            let replica = state.replica(id, shard);
            require(replica.config == config && state.is_in_sync(id, shard))?;
            let same = log.iter().zip(&replica.log).take_while(|(a, b)| a == b);
            log.truncate(same.count());
        }
        for id in config.nodes() {
            state.nodes[id].replicas[shard].commit = log.len();
            state.nodes[id].sync();
        }
        state.lease_epochs[shard] = state.lease_epochs[shard].max(config.epoch);
        for row in puts(&log) {
            if !state.history.contains(&(shard, row)) {
                state.history.push((shard, row));
            }
        }
        Some(())
    }

    /// J2.
    pub(super) fn seal(self, state: &mut State, id: usize) -> Option<()> {
        let right = &mut state.nodes[id].replicas[RIGHT];
        let is_late = self.is(Mutation::SealInAnyEpoch) && right.config.epoch < MERGED_EPOCH;
        require((right.config.epoch == PLAN_EPOCH || is_late) && right.end().is_none())?;
        let origin = state.crashes;
        right.log.push(Record::Seal { origin });
        Some(())
    }

    /// J3.
    pub(super) fn derive(self, state: &mut State, id: usize) -> Option<()> {
        let right = state.replica(id, RIGHT);
        let is_hasty = self.is(Mutation::MergeBeforeSealCommits) && right.end().is_some();
        require(right.has_committed_end() || is_hasty)?;
        require(!state.nodes[id].is_fenced || self.is(Mutation::MergeAfterReport))?;
        let merged = self.merged_under(right.config)?;
        self.accept(state, id, LEFT, merged)
    }

    /// J4.
    pub(super) fn merge(self, state: &mut State, id: usize) -> Option<()> {
        let node = &mut state.nodes[id];
        require(Self::has_offer(node, id) && node.replicas[LEFT].end().is_none())?;
        let skips = !self.is(Mutation::MergeWithoutSkip);
        let record = Record::Merge {
            seal: node.replicas[RIGHT].end()?.1,
            position: node.position(if skips { RIGHT } else { LEFT }) + 1,
        };
        node.replicas[LEFT].log.push(record);
        Some(())
    }

    /// Applies the records before the seal. A merge record proves that they are committed.
    pub(super) fn apply(node: &mut Node) -> Option<()> {
        let [left, right] = &node.replicas;
        let (index, seal) = right.end()?;
        let is_named = left.end().is_some_and(|(_, named)| named == seal);
        require((right.commit >= index || is_named) && !node.engine.has_merged)?;
        node.engine.row = node.sealed_row();
        Some(())
    }

    /// J5. After a crash, the metadata shows that the merge record is committed.
    pub(super) fn take_over(self, state: &mut State, id: usize) -> Option<()> {
        let node = &mut state.nodes[id];
        let [left, right] = &node.replicas;
        let is_due = if node.owns_both {
            right.end().is_some()
        } else {
            left.has_committed_end() && !node.has_diverged
        };
        let has_rows = node.engine.row == node.sealed_row();
        require(is_due && (has_rows || self.is(Mutation::TakeOverBeforeSeal)))?;
        (node.owns_both, node.engine.has_merged) = (true, true);
        Some(())
    }

    pub(super) fn flush(state: &mut State, id: usize) -> Option<()> {
        let node = &mut state.nodes[id];
        require(node.engine.has_merged)?;
        node.flushed = node.engine;
        node.sync();
        Some(())
    }

    /// J5.
    pub(super) fn drop_right_log(self, state: &mut State, id: usize) -> Option<()> {
        let node = &mut state.nodes[id];
        let is_hasty = self.is(Mutation::RightLogDroppedEarly) && node.engine.has_merged;
        require((node.flushed.has_merged || is_hasty) && node.is_orphan(RIGHT))?;
        (node.replicas[RIGHT].log, node.replicas[RIGHT].commit) = (Vec::new(), 0);
        node.sync();
        Some(())
    }

    /// Loses what is not durable: records, truncations, commit points and the engine's batches.
    pub(super) fn crash(state: &mut State, id: usize) -> Option<()> {
        state.crashes = state.crashes.checked_sub(1)?;
        let node = &mut state.nodes[id];
        node.engine = node.flushed;
        for (replica, synced) in node.replicas.iter_mut().zip(&node.synced) {
            replica.log.clone_from(synced);
            (replica.commit, replica.is_linked) = (0, false);
        }
        Some(())
    }
}
