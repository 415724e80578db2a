//! The properties of the model of a merge.

use stateright::{Model, Property};

use super::Mutation;
use super::rules::Rules;
use super::state::{Config, LEFT, Phase, RIGHT, Row, State, puts};
use super::step::Step;

pub(super) fn all() -> Vec<Property<Rules>> {
    vec![
        Property::<Rules>::always("masters and nodes agree", |_, state| {
            has_unique_epochs(state) && follows_masters(state)
        }),
        Property::<Rules>::always("no loss", |_, state| keeps_writes(state)),
        Property::<Rules>::always("no stale read", |rules, state| reads_newest(*rules, state)),
        Property::<Rules>::always("versions rise", |_, state| {
            let versions = writes_of(state, RIGHT).map(|row| row.version);
            state.phase == Phase::Recovered || versions.is_sorted_by(|a, b| a < b)
        }),
        Property::<Rules>::always("exactly once", |_, state| {
            let requests = state.history.iter().map(|(_, row)| 1_u8 << row.request);
            requests.fold(0, |all, bit| all | bit).count_ones() as usize == state.history.len()
        }),
        Property::<Rules>::always("completion without the masters", |rules, state| {
            completes(*rules, state)
        }),
    ]
}

fn writes_of(state: &State, key: usize) -> impl Iterator<Item = Row> {
    let rows = state.history.iter().map(|(_, row)| *row);
    rows.filter(move |row| row.key == key)
}

/// Returns the configs that the nodes hold for `shard`.
fn held(state: &State, shard: usize) -> impl Iterator<Item = Config> {
    (state.nodes.iter()).map(move |node| node.replicas[shard].config)
}

/// C2.
fn has_unique_epochs(state: &State) -> bool {
    let all = || held(state, LEFT).chain([state.configs[LEFT]]);
    all().all(|a| all().all(|b| a.epoch != b.epoch || a == b))
}

/// Once the plan has ended, the masters change the left chain again. No node may then have a newer
/// config than they do, or a merged one if they take the right shard's history for complete.
fn follows_masters(state: &State) -> bool {
    let masters = state.configs[LEFT];
    let may_be_merged = masters.is_merged || state.phase == Phase::Recovered;
    state.is_pending()
        || state.phase == Phase::Frozen
        || held(state, LEFT)
            .all(|config| config.epoch <= masters.epoch && (may_be_merged || !config.is_merged))
}

/// Returns true if each member of a chain's newest config has that chain's committed writes, and
/// each replica that has applied the merge record has those of the right shard.
fn keeps_writes(state: &State) -> bool {
    let has_log = |shard: usize| {
        let newest = held(state, shard).map(|config| config.epoch).max();
        (0..state.nodes.len()).all(|id| {
            let replica = state.replica(id, shard);
            let has = |row| puts(&replica.log).any(|own| own == row);
            let counts = Some(replica.config.epoch) == newest && state.is_in_sync(id, shard);
            !counts || state.committed(shard).all(has)
        })
    };
    let mut merged = state.nodes.iter().filter(|node| node.engine.has_merged);
    let has_rows = merged.all(|node| node.engine.row == state.committed(RIGHT).last());
    has_log(LEFT) && (state.phase == Phase::Recovered || (has_log(RIGHT) && has_rows))
}

/// Returns true if a member responds to a read of `key` at once.
fn serves(rules: Rules, state: &State, id: usize, shard: usize, key: usize) -> bool {
    let replica = state.replica(id, shard);
    let ignores_seal = (shard, key) == (RIGHT, RIGHT) && rules.is(Mutation::SealedMemberReads);
    state.is_in_sync(id, shard)
        && replica.config.epoch == state.lease_epochs[shard]
        && (rules.is_open(&state.nodes[id], shard, key) || ignores_seal)
        && puts(&replica.log[replica.commit..]).all(|row| row.key != key)
}

fn reads_newest(rules: Rules, state: &State) -> bool {
    let is_newest = |id: usize, shard: usize, key: usize| {
        let logged = puts(&state.replica(id, shard).log).filter(|row| row.key == key);
        let taken = (state.nodes[id].engine.row).filter(|_| shard != key);
        !serves(rules, state, id, shard, key)
            || (key == RIGHT && state.phase == Phase::Recovered)
            || logged.last().or(taken) == writes_of(state, key).last()
    };
    let reads = [(LEFT, LEFT), (LEFT, RIGHT), (RIGHT, RIGHT)];
    (0..state.nodes.len()).all(|id| reads.iter().all(|&(shard, key)| is_newest(id, shard, key)))
}

/// Returns true if all members of some chain serve each key, or the nodes can still do something.
///
/// A recovery and a thaw need the masters until the nodes have their configs. A recovery also stops
/// a left head that has not applied its merge record, so that the left shard must be recovered too.
fn completes(rules: Rules, state: &State) -> bool {
    let is_served = |shard: usize, key: usize| {
        let newest = held(state, shard).max_by_key(|config| config.epoch);
        newest.is_some_and(|config| {
            config
                .nodes()
                .all(|id| serves(rules, state, id, shard, key))
        })
    };
    let left_head = &state.nodes[state.configs[LEFT].head()];
    let needs_operator = state.phase == Phase::Recovered && left_head.has_diverged;
    let is_complete = (is_served(LEFT, LEFT) || needs_operator)
        && (is_served(LEFT, RIGHT) || is_served(RIGHT, RIGHT));
    if is_complete || state.phase == Phase::Frozen {
        return true;
    }
    let needs_push = matches!(state.phase, Phase::Recovered | Phase::Thawed);
    let mut steps = Vec::new();
    rules.actions(state, &mut steps);
    steps.retain(|step| step.is_fair() || (needs_push && matches!(step, Step::Push { .. })));
    (steps.into_iter()).any(|step| rules.next_state(state, step).is_some())
}
