//! The response of a node to a config, a request or a message of a peer.

use super::Mutation;
use super::rules::Rules;
use super::state::{
    CANCELED_EPOCH, Config, FIRST_EPOCH, LEFT, Log, RIGHT, Record, Replica, SHARDS, Set, State,
    Write, has_merge,
};

impl Rules {
    /// C1, F1: enters the epoch of a newer config.
    pub(super) fn accept(self, state: &mut State, id: usize, shard: usize, config: Config) {
        let replica = state.replica_mut(id, shard);
        if config.epoch <= replica.config.epoch {
            return;
        }
        if !replica.exists() && shard == LEFT {
            replica.keys = config.keys;
        }
        replica.config = config;
        (replica.is_in_sync, replica.upstream) = (false, None);
        replica.has_successor_disclosed = false;
        if config.epoch >= CANCELED_EPOCH && replica.is_sealed() {
            truncate(replica, replica.log.end() - 1);
        }
        // M3: the member that a recovery has chosen.
        if config.has(id) && config.joined[id] == config.recovered {
            (replica.synced_for, replica.descends) = (config.recovered, config.recovered);
            replica.mark = replica.mark.map(|after| after.min(replica.commit));
        }
        state.close_links_from(id, shard);
        self.apply_floor(state, id, shard);
        // J3: the merged config stops the right replica.
        if config.is_merged() {
            let right = state.replica_mut(id, RIGHT);
            (right.is_in_sync, right.upstream) = (false, None);
            state.close_links_from(id, RIGHT);
        }
    }

    /// Delivers the masters' cluster config. The floor comes before the chains.
    pub(super) fn push(self, state: &mut State, id: usize) {
        let is_concerned = SHARDS.map(|shard| is_concerned(state, id, shard));
        for shard in SHARDS.into_iter().filter(|shard| is_concerned[*shard]) {
            state.nodes[id].floor = state.floor;
            self.apply_floor(state, id, shard);
            self.accept(state, id, shard, state.configs[shard]);
        }
    }

    /// C3: delivers a peer's chain config, which comes without a floor.
    pub(super) fn announce(self, state: &mut State, id: usize, shard: usize, from: usize) {
        let config = state.replica(from, shard).config;
        let is_placeholder = shard == RIGHT && config.has(id) && state.replica(id, LEFT).exists();
        let is_known = state.replica(id, shard).exists() || is_placeholder;
        if is_known && is_concerned(state, id, shard) {
            self.accept(state, id, shard, config);
        }
    }

    pub(super) fn write(
        self,
        state: &mut State,
        id: usize,
        shard: usize,
        key: usize,
    ) -> Option<()> {
        let replica = *state.replica(id, shard);
        let config = replica.config;
        let is_open = config.keys.has(key) && !replica.lacks_keys() && !replica.is_sealed();
        // F2.
        let is_met = self.meets_floor(state, id, shard) || self.is(Mutation::ShortChainLogs);
        require!(config.is_head(id) && replica.is_in_sync && is_open && is_met);
        require!(self.bounds.has_late_writes || config.epoch == FIRST_EPOCH);
        state.has_short_write |= config == state.configs[shard] && config.len() < state.promised;
        let write = state.write_count;
        state.write_count += 1;
        state.writes[usize::from(write)] = Write {
            key: key as u8,
            origin: config.epoch,
            ..Write::default()
        };
        state.replica_mut(id, shard).log.push(Record::Put(write));
        Some(())
    }

    /// L2, F1: the handshake, and any state transfer that it leads to.
    pub(super) fn hello(
        self,
        state: &mut State,
        id: usize,
        shard: usize,
        from: usize,
    ) -> Option<()> {
        let (own, peer) = (*state.replica(id, shard), *state.replica(from, shard));
        let config = own.config;
        let follows = if config.has(id) {
            config.predecessor(id) == Some(from)
        } else {
            state.is_learner(id, shard)
        };
        let is_stopped = shard == RIGHT && state.replica(id, LEFT).config.is_merged();
        require!(follows && own.upstream.is_none() && !is_stopped);
        require!(peer.is_in_sync && peer.config == config);
        let is_synced = own.is_synced_in(config, id);
        // J6: only a member from before the merge can replay the merge record.
        let has_missed_merge = config.is_merged() && !has_merge(&own.log);
        let lacks_rows = own.lacks_keys() || has_missed_merge || own.descends != peer.descends;
        if lacks_rows && !is_synced {
            self.transfer(state, id, shard, &peer)?;
        } else {
            let pairs = own.log.iter().zip(peer.log.iter());
            let agreed = pairs.take_while(|(ours, theirs)| ours == theirs).count() as u8;
            if agreed < own.log.end() {
                truncate(state.replica_mut(id, shard), agreed);
                state.close_links_from(id, shard);
            }
        }
        let replica = state.replica_mut(id, shard);
        replica.upstream = Some(from as u8);
        if !is_synced {
            replica.mark = peer.mark.filter(|_| !self.is(Mutation::JoinerIgnoresMark));
            self.apply_floor(state, id, shard);
        }
        let replica = state.replica_mut(id, shard);
        if config.has(id) && replica.log == peer.log {
            get_in_sync(replica, id);
        }
        Some(())
    }

    /// M4: replaces the replica's data with the rows of the peer's keys.
    fn transfer(self, state: &mut State, id: usize, shard: usize, peer: &Replica) -> Option<()> {
        let is_member = peer.config.has(id);
        require!(is_member || peer.commit == peer.log.end());
        let will_fork = state.replica(id, LEFT).config.has(id) || state.is_learner(id, LEFT);
        let [left, right] = &mut state.nodes[id].replicas;
        if shard == RIGHT && left.keys.has(RIGHT) {
            // P5: a parent cedes the child's key, unless it will reach the split record.
            require!(!will_fork);
            left.keys = Set::of(LEFT);
        } else if peer.config.is_merged() {
            *right = Replica::default();
        }
        let replica = state.replica_mut(id, shard);
        (replica.log, replica.commit) = (peer.log, peer.commit);
        (replica.keys, replica.descends) = (peer.keys, peer.descends);
        if self.is(Mutation::TransferWipesFirst) {
            truncate(replica, 0);
        }
        Some(())
    }

    /// Delivers the upstream peer's records and commit point. A learner gets only committed ones.
    pub(super) fn forward(state: &mut State, id: usize, shard: usize) -> Option<()> {
        let from = state.replica(id, shard).upstream?;
        let peer = *state.replica(usize::from(from), shard);
        let replica = state.replica_mut(id, shard);
        if replica.config.has(id) {
            replica.log = peer.log;
            get_in_sync(replica, id);
        } else if peer.commit > replica.log.end() {
            replica.log = Log::of(peer.committed());
        }
        replica.commit = replica.commit.max(peer.commit);
        Some(())
    }

    /// F3: delivers a member's `Commit` to its predecessor. The sender need not be in sync.
    pub(super) fn acknowledge(state: &mut State, id: usize, shard: usize) -> Option<()> {
        let sender = *state.replica(id, shard);
        require!(sender.config.has(id));
        let replica = state.replica_mut(usize::from(sender.upstream?), shard);
        replica.commit = replica.commit.max(sender.commit.min(replica.log.end()));
        replica.has_successor_disclosed = replica.mark.is_some() && sender.mark.is_none();
        Some(())
    }

    /// L5: a start knows only that the records of a fork or a take-over are committed.
    pub(super) fn restart(self, state: &mut State, id: usize) {
        for shard in SHARDS {
            let replica = state.replica_mut(id, shard);
            let changes_range = |record| matches!(record, &Record::Split | &Record::Merge(_));
            let proven = replica.committed().iter().rposition(changes_range);
            replica.commit = proven.map_or(0, |index| index as u8 + 1);
            (replica.is_in_sync, replica.upstream) = (false, None);
            replica.has_successor_disclosed = false;
            replica.mark.take_if(|_| self.is(Mutation::MarkNotDurable));
            state.close_links_from(id, shard);
        }
    }
}

/// Returns false for a replica that knows that it was removed, until the masters name it again.
fn is_concerned(state: &State, id: usize, shard: usize) -> bool {
    state.is_named(id, shard) || state.replica(id, shard).config.has(id)
}

fn truncate(replica: &mut Replica, after: u8) {
    replica.log = Log::of(replica.log.up_to(after));
    replica.commit = replica.commit.min(after);
}

/// S1, S2: the member has its predecessor's whole log.
const fn get_in_sync(replica: &mut Replica, id: usize) {
    (replica.is_in_sync, replica.synced_for) = (true, replica.config.joined[id]);
}
