//! The properties of the model of the floor.

use stateright::{Model, Property};

use super::Mutation;
use super::masters::must_leave;
use super::rules::Rules;
use super::state::{NODES_MAX, Pending, RIGHT, SHARDS, State, writes_in};
use super::step::Step;

pub(super) fn all() -> Vec<Property<Rules>> {
    vec![
        Property::<Rules>::always("enough copies", |_, state| has_enough_copies(state)),
        Property::<Rules>::always("no loss", |_, state| keeps_writes(state)),
        Property::<Rules>::always("no stale read", |rules, state| reads_newest(*rules, state)),
        Property::<Rules>::always("no write below the floor", |_, state| {
            !state.has_short_write
        }),
        Property::<Rules>::always("progress", |rules, state| {
            is_whole(state) || can_repair(*rules, state)
        }),
    ]
}

/// Iterates over the disclosed writes, each with its key.
fn disclosed(state: &State) -> impl Iterator<Item = (usize, usize)> {
    let writes = state.keyed_writes();
    writes.filter(|(write, _)| state.writes[*write].is_disclosed)
}

/// This holds in every state, so a floor of 2 survives the loss of any one disk at any step.
fn has_enough_copies(state: &State) -> bool {
    disclosed(state).all(|(write, _)| {
        let copies = (0..NODES_MAX)
            .filter(|id| state.has_row(*id, write))
            .count();
        let write = state.writes[write];
        Some(copies as u8 + write.copies_lost) >= write.copies_due
    })
}

/// Returns true if the synced members of each chain have the disclosed writes of its keys. That
/// includes the member that a recovery has chosen.
fn keeps_writes(state: &State) -> bool {
    disclosed(state).all(|(write, key)| {
        let mut owners = SHARDS
            .into_iter()
            .filter(|shard| state.configs[*shard].keys.has(key));
        owners.all(|shard| state.synced(shard).all(|id| state.has_row(id, write)))
    })
}

/// Returns true if no member would respond to a read without a disclosed write of the key.
fn reads_newest(rules: Rules, state: &State) -> bool {
    let mut replicas = state.nodes.iter().flat_map(|node| &node.replicas);
    replicas.all(|replica| {
        let shown = writes_in(replica.log.up_to(replica.disclosed()));
        let pending = writes_in(replica.log.after(if rules.is(Mutation::ReadSkipsWithheld) {
            replica.commit
        } else {
            replica.disclosed()
        }));
        let serves = |key: usize| {
            let is_open =
                replica.config.keys.has(key) && !replica.lacks_keys() && !replica.is_sealed();
            let has_lease = replica.is_in_sync && replica.config.epoch >= state.lease_epochs[key];
            let waits = |(write, of)| of == key && pending.has(write);
            is_open && has_lease && !state.keyed_writes().any(waits)
        };
        disclosed(state).all(|(write, key)| shown.has(write) || !serves(key))
    })
}

/// Returns true if each chain meets its floor, and its members withhold nothing, not even in the
/// right replica of a merge.
fn is_whole(state: &State) -> bool {
    let is_open = |id: usize, shard: usize| {
        let (replica, config) = (state.replica(id, shard), state.configs[shard]);
        let right = state.replica(id, RIGHT);
        replica.is_in_sync
            && (replica.config, replica.keys) == (config, config.keys)
            && (replica.commit, replica.mark) == (replica.log.end(), None)
            && !(right.is_sealed() && right.mark.is_some())
    };
    let has_floor = |shard: usize| {
        let config = state.configs[shard];
        state.floor.is_met_by(config) && config.members().all(|id| is_open(id, shard))
    };
    let mut shards = SHARDS
        .into_iter()
        .filter(|shard| state.configs[*shard].epoch > 0);
    state.pending == Pending::Nothing && shards.all(has_floor)
}

/// Returns true if a step is enabled that running nodes and masters eventually take.
///
/// Each such step raises an epoch, a position or the stage of a link, a split or a merge, and only
/// faults, which are bounded, cause new work. Every run of them therefore ends, and this property
/// says that it ends with whole chains.
fn can_repair(rules: Rules, state: &State) -> bool {
    let mut steps = repair_steps(rules, state).into_iter();
    steps.any(|step| rules.next_state(state, step).is_some())
}

fn repair_steps(rules: Rules, state: &State) -> Vec<Step> {
    let mut steps = Vec::new();
    rules.actions(state, &mut steps);
    steps.retain(|step| match *step {
        Step::Write { .. } | Step::Crash { .. } | Step::LoseDisk { .. } => false,
        // Only an operator can help a chain that needs more nodes than there are.
        Step::SetFloor { .. } => state.floor.min_copies > rules.bounds.nodes,
        Step::Remove { node, shard } => must_leave(state, node, shard),
        _ => true,
    });
    steps
}
