//! The actions of the masters and an operator, and the loss of a disk.

use super::rules::Rules;
use super::state::{
    CANCELED_EPOCH, Config, FIRST_EPOCH, LEFT, NODES_MAX, Pending, RIGHT, Record, SHARDS, State,
};
use super::{Mutation, Start};

impl Rules {
    /// Publishes the next epoch of a chain.
    fn reconfigure(self, state: &mut State, shard: usize, change: impl FnOnce(&mut Config)) {
        state.configs[shard].epoch += 1;
        change(&mut state.configs[shard]);
        self.begin_short_split(state);
    }

    /// F4: nodes get the parent's config and this flag in one delta.
    fn begin_short_split(self, state: &mut State) {
        state.floor.is_in_short_split |= state.pending == Pending::Split
            && state.configs[LEFT].len() < state.floor.min_copies
            && !self.is(Mutation::HalvesDiscloseAlone);
    }

    /// F4.
    pub(super) fn end_short_split(state: &mut State) -> Option<()> {
        let has_copies = |shard| state.synced(shard).count() >= usize::from(state.floor.min_copies);
        require!(state.floor.is_in_short_split && SHARDS.into_iter().all(has_copies));
        state.floor.is_in_short_split = false;
        Some(())
    }

    /// M2, J1: removes a member. Only a removal that no fault forces counts against the bounds.
    pub(super) fn remove(self, state: &mut State, id: usize, shard: usize) -> Option<()> {
        require!(state.configs[shard].has(id) && state.synced(shard).any(|other| other != id));
        require!(state.pending != Pending::Merge || shard == RIGHT);
        if !must_leave(state, id, shard) {
            require!(state.removals < self.bounds.removals);
            state.removals += 1;
        }
        self.reconfigure(state, shard, |config| config.joined[id] = 0);
        Some(())
    }

    /// P1, J1: names a learner, which gets that config at once. Until then it could do nothing.
    pub(super) fn add_learner(self, state: &mut State, id: usize, shard: usize) -> Option<()> {
        let config = state.configs[shard];
        let is_short = self.bounds.floors.iter().any(|floor| config.len() < *floor);
        require!(state.pending == Pending::Nothing && config.epoch > 0 && is_short);
        require!(state.learners == [None; 2] && !config.has(id));
        state.learners[shard] = Some(id as u8);
        self.push(state, id);
        Some(())
    }

    /// M1, M4: appends the learner, which follows but need not have caught up.
    pub(super) fn append(self, state: &mut State, id: usize, shard: usize) -> Option<()> {
        require!(state.is_learner(id, shard) && state.replica(id, shard).upstream.is_some());
        require!(state.synced(shard).eq(state.configs[shard].members()));
        state.learners[shard] = None;
        self.reconfigure(state, shard, |config| config.joined[id] = config.epoch);
        Some(())
    }

    /// P1.
    pub(super) fn end_split(state: &mut State) -> Option<()> {
        let [parent, child] = state.configs;
        let has_forked = |id| state.synced(RIGHT).any(|synced| synced == id);
        require!(state.pending == Pending::Split && child.members().any(has_forked));
        require!(child.members().filter(|id| parent.has(*id)).all(has_forked));
        state.pending = Pending::Nothing;
        Some(())
    }

    /// J8.
    pub(super) fn end_merge(state: &mut State) -> Option<()> {
        let is_reported = (0..NODES_MAX).any(|id| state.replica(id, LEFT).config.is_merged());
        require!(state.pending == Pending::Merge && is_reported);
        state.configs = [state.configs[RIGHT].merged(), Config::default()];
        state.pending = Pending::Nothing;
        Some(())
    }

    /// J7: ends the plan's epoch if a raised floor keeps the head from sealing.
    pub(super) fn reissue(self, state: &mut State) -> Option<()> {
        let config = state.configs[RIGHT];
        require!(state.pending == Pending::Merge && config.epoch == FIRST_EPOCH);
        require!(!state.floor.is_met_by(config));
        self.reconfigure(state, RIGHT, |_| {});
        Some(())
    }

    /// J7.
    pub(super) fn cancel(state: &mut State) -> Option<()> {
        let config = state.configs[RIGHT];
        require!(state.pending == Pending::Merge && config.epoch > FIRST_EPOCH);
        let mut members = config.members().map(|id| state.replica(id, RIGHT));
        require!(members.all(|of| of.config == config && of.is_in_sync && !of.is_sealed()));
        state.configs[RIGHT].epoch = CANCELED_EPOCH;
        state.pending = Pending::Nothing;
        Some(())
    }

    /// Runs `catena chain min-copies` with the next floor of the bounds.
    pub(super) fn set_floor(self, state: &mut State, min_copies: u8) {
        let is_lowered = min_copies < state.floor.min_copies;
        if is_lowered && self.is(Mutation::LoweringEndsShortSplit) {
            state.floor.is_in_short_split = false;
        }
        state.floor_changes += 1;
        state.floor.version += 1;
        state.floor.min_copies = min_copies;
        self.begin_short_split(state);
        state.promised = state.promised.min(min_copies);
        for write in &mut state.writes {
            write.copies_due = write.copies_due.map(|due| due.min(min_copies));
        }
    }

    /// M3: recovers a chain that has no synced member, on the node with the newest log.
    pub(super) fn recover(self, state: &mut State, id: usize) -> Option<()> {
        let config = state.configs[LEFT];
        let is_recovering = |member| config.joined[member] == config.recovered;
        require!(self.bounds.start == Start::Chain && state.synced(LEFT).next().is_none());
        require!(!config.members().any(is_recovering));
        let rank = |id: usize| {
            let replica = state.replica(id, LEFT);
            let origin = match replica.log.last() {
                Some(Record::Put(write)) if !self.is(Mutation::RecoveryOnLongestLog) => {
                    state.writes[usize::from(*write)].origin
                }
                _ => 0,
            };
            (!state.nodes[id].is_lost).then_some((origin, replica.log.end()))
        };
        require!((0..usize::from(self.bounds.nodes)).all(|other| rank(other) <= rank(id)));
        state.learners[LEFT] = None;
        self.reconfigure(state, LEFT, |config| {
            config.joined = [0; NODES_MAX];
            (config.joined[id], config.recovered) = (config.epoch, config.epoch);
        });
        Some(())
    }

    /// Destroys a disk. With two shards, only if neither then needs a recovery.
    pub(super) fn lose_disk(self, state: &mut State, id: usize) -> Option<()> {
        let is_splitting = state.pending == Pending::Split;
        let is_spared = |shard: usize| {
            let config = state.configs[shard];
            let mut holders = state
                .synced(shard)
                .chain(state.synced(LEFT).filter(|_| is_splitting));
            config.epoch == 0 || holders.any(|other| other != id && config.has(other))
        };
        require!(self.bounds.start == Start::Chain || SHARDS.into_iter().all(is_spared));
        require!(state.replica(id, LEFT).exists());
        for write in 0..usize::from(state.write_count) {
            state.writes[write].copies_lost += u8::from(state.has_row(id, write));
        }
        for shard in SHARDS {
            *state.replica_mut(id, shard) = Default::default();
            state.close_links_from(id, shard);
            state.learners[shard].take_if(|learner| usize::from(*learner) == id);
        }
        state.nodes[id].is_lost = true;
        state.lost_disks += 1;
        Some(())
    }
}

/// Returns true if a chain cannot continue with this member: it has lost its disk, or it is the
/// child's head and has left the parent before it forked.
pub(super) fn must_leave(state: &State, id: usize, shard: usize) -> bool {
    let is_unforked_head = shard == RIGHT
        && state.configs[RIGHT].is_head(id)
        && state.synced(RIGHT).all(|synced| synced != id);
    state.nodes[id].is_lost || (is_unforked_head && !state.configs[LEFT].has(id))
}
