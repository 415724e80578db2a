//! The properties that hold in every state of the split model.

use stateright::{Model, Property};

use super::node::Record;
use super::rules::Rules;
use super::state::Shard::{self, Child, Parent};
use super::state::{Key, SHARDS, SPLIT_EPOCH, State};

const KEYS: [Key; 2] = [Key::Lower, Key::Upper];

pub(super) fn all() -> Vec<Property<Rules>> {
    vec![
        Property::<Rules>::always(
            "P1, P4, P5: no acknowledged write is lost",
            |rules, state| rules.has_copies(state) && rules.are_synced_complete(state),
        ),
        Property::<Rules>::always("P2: no stale read", |rules, state| {
            rules.are_reads_fresh(state)
        }),
        Property::<Rules>::always("P2, P5: one owner per key", |_, state| has_one_owner(state)),
        Property::<Rules>::always("P6: exactly once", |_, state| !state.executed_twice),
        Property::<Rules>::always("P4: versions never go back", |_, state| !state.version_fell),
        Property::<Rules>::always("P3, P5: the split completes", |rules, state| {
            !rules.is_stuck(state)
        }),
    ]
}

fn has_one_owner(state: &State) -> bool {
    state.nodes.iter().all(|node| {
        let has_child_state = !node.engine.progress[Child].applied.is_empty();
        let log = node.memory[Parent].log.iter();
        let mut after_split = log.skip_while(|record| **record != Record::Split);
        let is_upper = |record: &Record| {
            matches!(
                record,
                Record::Write {
                    key: Key::Upper,
                    ..
                }
            )
        };
        !(has_child_state && node.disk[Parent].has_upper || after_split.any(is_upper))
    })
}

impl Rules {
    /// Returns true if a replica has every acknowledged write of `key` up to `seq`.
    fn has_acked(self, state: &State, id: u8, shard: Shard, key: Key, seq: usize) -> bool {
        let acked = state.acked[key as usize];
        acked == 0
            || self.view(state.node(id), shard, seq).rows[key as usize].clients & acked == acked
    }

    /// Returns true if the data range of a replica includes `key`.
    fn holds(state: &State, id: u8, shard: Shard, key: Key) -> bool {
        match key {
            Key::Lower => shard == Parent,
            Key::Upper => state.node(id).memory[shard].has_upper,
        }
    }

    fn is_complete(self, state: &State, id: u8, shard: Shard, key: Key) -> bool {
        let last = state.node(id).memory[shard].log.len();
        Self::holds(state, id, shard, key) && self.has_acked(state, id, shard, key, last)
    }

    /// Returns true if each half has a complete copy on a member: one that serves it, or one that
    /// can still fork.
    pub(super) fn has_copies(self, state: &State) -> bool {
        let members = |shard| state.chain(shard, state.epoch_newest(shard));
        let in_parent = |id, key| {
            members(Parent).any(|member| member == id)
                && state.node(id).is_synced(Parent)
                && self.is_complete(state, id, Parent, key)
        };
        let in_child = |id| {
            let node = state.node(id);
            !node.memory[Child].log.is_empty() && self.is_complete(state, id, Child, Key::Upper)
        };
        let is_split = state.epoch_newest(Child) >= SPLIT_EPOCH;
        state.ids().any(|id| in_parent(id, Key::Lower))
            && members(if is_split { Child } else { Parent })
                .any(|id| in_parent(id, Key::Upper) || in_child(id))
    }

    /// Returns true if every synced member of the child, and of the parent for the lower half, has
    /// all acknowledged writes.
    fn are_synced_complete(self, state: &State) -> bool {
        SHARDS.into_iter().zip(KEYS).all(|(shard, key)| {
            state
                .chain(shard, state.epoch_newest(shard))
                .filter(|id| state.node(*id).is_synced(shard))
                .all(|id| self.is_complete(state, id, shard, key))
        })
    }

    /// Returns true if each replica with a lease would return all acknowledged writes. A read waits
    /// for the pending writes of its key, so it sees the whole log.
    fn are_reads_fresh(self, state: &State) -> bool {
        state.ids().all(|id| {
            let mut leases = SHARDS.into_iter().filter(|s| state.node(id).has_lease[*s]);
            leases.all(|shard| {
                let last = state.node(id).memory[shard].log.len();
                KEYS.into_iter()
                    .filter(|key| state.serves(id, shard, *key))
                    .all(|key| self.has_acked(state, id, shard, key, last))
            })
        })
    }

    /// Returns true if the nodes can do no more without the masters, although a half does not serve.
    ///
    /// Progress steps always end, so a search that finds no such state shows that every run without
    /// further faults completes the split.
    fn is_stuck(self, state: &State) -> bool {
        let known = |shard| {
            state
                .ids()
                .map(|id| state.epoch(id, shard))
                .max()
                .unwrap_or(0)
        };
        let serves = |shard| {
            state.chain(shard, known(shard)).all(|id| {
                let node = state.node(id);
                node.has_lease[shard]
                    && node.memory[shard].epoch == known(shard)
                    && node.commit[shard] == node.memory[shard].log.len()
            })
        };
        if known(Parent) < SPLIT_EPOCH || SHARDS.into_iter().all(serves) {
            return false;
        }
        // M3: only the masters can remove a corrupt member that cannot be repaired, or a head of the
        // child that left the parent before it forked.
        let head = state.chain(Child, known(Child)).next();
        let is_stranded = |id| {
            !state.node(id).is_synced(Child)
                && !state
                    .chain(Parent, known(Parent))
                    .any(|member| member == id)
        };
        if state.corruptions > 0 || head.is_some_and(is_stranded) {
            return false;
        }
        let mut steps = Vec::new();
        self.progress_steps(state, &mut steps);
        steps
            .into_iter()
            .all(|step| self.next_state(state, step).is_none())
    }
}
