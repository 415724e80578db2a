//! The transition relation and the properties of the recovery model.

use stateright::{Model, Property};

use super::state::{Chain, Descent, Record, Replica, State, Step};
use super::{Bounds, Mutation};
use crate::model::split::Shard::{self, Child, Parent};

/// The epochs that a thaw skips: more than any chain has used.
const EPOCHS_SKIPPED: u8 = 50;

/// The model of recoveries after a split.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The weakened rule, if any.
    pub mutation: Option<Mutation>,
}

impl Rules {
    fn is(self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Gives a node's replica a config, and starts a placeholder if the config lists the node.
    fn accept(self, state: &mut State, node: u8, shard: Shard, chain: Chain) {
        let slot = state.slot(node, shard);
        // P9: the new child of the same keys supersedes an orphan.
        slot.take_if(|held| held.chain.id != chain.id);
        if chain.lists(node) {
            slot.get_or_insert(Replica::placeholder(chain));
        }
        let Some(replica) = slot.as_mut().filter(|held| held.chain.epoch <= chain.epoch) else {
            return;
        };
        let is_new = std::mem::replace(&mut replica.chain, chain) != chain;
        let lacks_keys =
            chain.has_upper && !replica.has_upper && !self.is(Mutation::UndoneSplitIgnored);
        if lacks_keys {
            replica.descent = Descent::Diverged;
        }
        if is_new && chain.chooses(node) && shard == Parent && replica.descent == Descent::Empty {
            // P5: a parent without data starts empty, and cedes the keys beyond its config.
            let cedes = replica.has_upper && !chain.has_upper;
            replica.has_ceded = cedes && self.is(Mutation::ChosenMemberUnsynced);
            replica.has_upper = chain.has_upper;
            replica.descent = Descent::Recovery(chain.recovered);
        } else if is_new && chain.chooses(node) && replica.descent != Descent::Empty {
            if lacks_keys {
                (replica.log, replica.has_upper) = (Vec::new(), true);
            }
            replica.descent = Descent::Recovery(chain.recovered);
        }
        if shard == Parent && chain.has_upper && !self.is(Mutation::OrphanStays) {
            state
                .slot(node, Child)
                .take_if(|child| child.chain.epoch < chain.epoch);
        }
    }

    /// Appends a committed record to a node's replica, which forks at a split record (P4).
    fn commit(self, state: &mut State, node: u8, shard: Shard, record: Record) -> Option<()> {
        let replica = state.slot(node, shard).as_mut()?;
        replica.log.push(record);
        let Record::Split { child, .. } = record else {
            return Some(());
        };
        if shard == Child || !std::mem::take(&mut replica.has_upper) {
            return Some(());
        }
        let (log, descent) = (replica.log.clone(), replica.descent);
        let is_same = descent == Descent::Recovery(child.recovered)
            && (child.lists(node) || child.recovered == 0);
        let slot = state.slot(node, Child);
        slot.take_if(|held| held.chain.id != child.id);
        let forked = slot.get_or_insert(Replica::placeholder(child));
        if forked.chain.epoch < child.epoch {
            forked.chain = child;
        }
        forked.log = log;
        forked.descent = if forked.chain.chooses(node) {
            Descent::Recovery(forked.chain.recovered)
        } else if is_same || self.is(Mutation::RecoveryEpochShared) {
            descent
        } else {
            Descent::Diverged
        };
        Some(())
    }

    fn fork(self, state: &mut State) -> Option<()> {
        let members = state.serving(Parent)?;
        let (by, parent) = (members[0], state.replica(members[0], Parent)?);
        let epoch = parent.chain.epoch;
        (parent.has_upper && !parent.chain.has_upper).then_some(())?;
        let local = state.replica(by, Child).map(|child| child.chain);
        let child = local.or(state.chains[Child])?;
        // P9: the head checks a child from before its recovery against the cluster config.
        let known = child.epoch.max(state.listed_epochs[usize::from(by)]);
        (known >= parent.chain.recovered || self.is(Mutation::ChildUnverified)).then_some(())?;
        state.has_forked_orphan |= state.chains[Child].is_none_or(|listed| listed.id != child.id);
        let record = Record::Split { child, by, epoch };
        (members.into_iter()).try_for_each(|node| self.commit(state, node, Parent, record))
    }

    fn salvage(self, state: &mut State, node: u8) -> Option<()> {
        let child = state
            .replica(node, Child)
            .filter(|child| child.descent == Descent::Empty)?
            .chain;
        (child.chooses(node) && !state.may_fork_in_chain(node)).then_some(())?;
        let parent = state.slot(node, Parent).as_mut()?;
        if parent.has_upper && self.is(Mutation::ChildAwaitsParent) {
            return None;
        }
        if parent.has_upper && !self.is(Mutation::SalvageSkipped) {
            if !self.is(Mutation::SalvageKeepsHistory) {
                parent.descent = Descent::Diverged;
            }
            let (by, epoch) = (node, parent.chain.epoch);
            return self.commit(state, node, Parent, Record::Split { child, by, epoch });
        }
        state.has_wiped_last_rows |= std::mem::take(&mut parent.has_upper);
        state.slot(node, Child).as_mut()?.descent = Descent::Recovery(child.recovered);
        Some(())
    }

    fn join(self, state: &mut State, node: u8, shard: Shard) -> Option<()> {
        let members = state
            .serving(shard)
            .filter(|members| !members.contains(&node))?;
        let source = state.replica(members[0], shard)?.clone();
        // P5: a member of the parent cedes nothing. A source has appended its split record.
        let is_ready = source.has_upper == source.chain.has_upper
            && !source.has_ceded
            && (shard == Parent || !state.may_fork_in_chain(node));
        is_ready.then_some(())?;
        let chain = source.chain.next(source.chain.members | 1 << node);
        state.chains[shard] = Some(chain);
        self.deliver(state, node);
        let own = state.replica(node, shard)?.clone();
        if own.is_valid() {
            // L2: a log of the same history must be a prefix of the source's.
            state.has_fenced |= !source.log.starts_with(&own.log);
            let mut missing = source.log.iter().skip(own.log.len());
            return missing.try_for_each(|record| self.commit(state, node, shard, *record));
        }
        if shard == Child {
            state.slot(node, Parent).as_mut()?.has_upper = false;
        }
        *state.slot(node, shard) = Some(Replica { chain, ..source });
        Some(())
    }

    fn deliver(self, state: &mut State, node: u8) {
        state.listed_epochs[usize::from(node)] =
            state.chains[Parent].map_or(0, |chain| chain.epoch);
        for shard in [Parent, Child] {
            if let Some(chain) = state.chains[shard] {
                self.accept(state, node, shard, chain);
            }
        }
    }

    fn write(self, state: &mut State, shard: Shard) -> Option<()> {
        let record = Record::Write { no: state.writes };
        for node in state.serving(shard)? {
            let replica = state.replica(node, shard)?;
            state.has_dropped_write |= replica.chain.has_upper && !replica.has_upper;
            self.commit(state, node, shard, record)?;
        }
        Some(())
    }

    /// Takes a step of the masters, the operator or a client, within the bounds.
    fn take_outside(self, state: &mut State, step: Step) -> Option<()> {
        let spend = |used: &mut u8, bound| (*used < bound).then(|| *used += 1);
        let (parent, bounds) = (state.chains[Parent]?, self.bounds);
        match step {
            Step::Split => {
                state.serving(Parent).filter(|_| parent.has_upper)?;
                state.splits += 1;
                let (next, id) = (parent.next(parent.members), state.splits);
                let has_upper = false;
                state.chains = [
                    Some(Chain { has_upper, ..next }),
                    Some(Chain { id, ..next }),
                ];
                state.unsplit = Some(parent);
            }
            Step::Thaw => {
                spend(&mut state.thaws, bounds.thaws)?;
                // A thaw that also loses other changes can end in a fence without any split.
                let before = state.unsplit.filter(|before| {
                    (state.chains.iter().flatten()).all(|chain| chain.epoch == before.epoch + 1)
                })?;
                let epoch = parent.epoch + EPOCHS_SKIPPED;
                (state.chains, state.unsplit) = ([Some(Chain { epoch, ..before }), None], None);
            }
            Step::Remove(node, shard) => {
                spend(&mut state.changes, bounds.changes)?;
                let chain = state.chains[shard].filter(|chain| chain.lists(node))?;
                let next = chain.next(chain.members & !(1 << node));
                let is_in_sync = |other| {
                    let replica = state.replica(other, shard).filter(|_| next.lists(other));
                    replica.is_some_and(|replica| replica.chain == chain && replica.is_valid())
                };
                state.ids().any(is_in_sync).then_some(())?;
                state.chains[shard] = Some(next);
            }
            Step::Join(node, shard) => {
                spend(&mut state.changes, bounds.changes)?;
                self.join(state, node, shard)?;
            }
            Step::Recover(node, shard) => {
                spend(&mut state.recoveries, bounds.recoveries)?;
                let next = state.chains[shard]
                    .filter(|_| shard == Parent || !state.is_splitting())?
                    .next(1 << node);
                let recovered = next.epoch;
                state.chains[shard] = Some(Chain { recovered, ..next });
            }
            Step::Lose(node) => {
                spend(&mut state.losses, bounds.losses)?;
                let replica = state.slot(node, Parent).as_mut()?;
                (!parent.lists(node) && !replica.chain.lists(node)).then_some(())?;
                (replica.descent, replica.log) = (Descent::Empty, Vec::new());
            }
            Step::Write(shard) => {
                spend(&mut state.writes, bounds.writes)?;
                self.write(state, shard)?;
            }
            Step::Learn(node) => self.accept(state, node, Parent, parent),
            Step::Deliver(_) | Step::Fork | Step::Salvage(_) => return None,
        }
        Some(())
    }

    /// Lists the steps that running nodes take by themselves. No sequence of them is endless.
    fn progress_steps(state: &State) -> impl Iterator<Item = Step> {
        let of_nodes = state
            .ids()
            .flat_map(|node| [Step::Deliver(node), Step::Salvage(node)]);
        of_nodes.chain([Step::Fork])
    }

    /// Returns true if the nodes can do no more, and none could join a parent that was split and then
    /// recovered.
    fn is_left_alone(self, state: &State) -> bool {
        let can_join = |node| self.join(&mut state.clone(), node, Parent).is_some();
        state.chains[Parent].is_some_and(|chain| chain.recovered == chain.epoch && !chain.has_upper)
            && state.serving(Parent).is_some()
            && self.is_at_rest(state)
            && !state.ids().any(can_join)
    }

    fn is_at_rest(self, state: &State) -> bool {
        Self::progress_steps(state).all(|step| self.next_state(state, step).is_none())
    }

    /// Returns true if the nodes can do no more, although a chain that was just recovered does not
    /// serve. A child may wait for a parent that is blocked on its node, as `catena why` reports.
    fn is_stuck(self, state: &State) -> bool {
        let is_blocked = |shard: Shard| {
            let chosen = state
                .ids()
                .find(|node| state.chains[shard].is_some_and(|chain| chain.chooses(*node)));
            let waits = |node| shard == Child && state.may_fork_in_chain(node);
            chosen.is_some_and(|node| !waits(node)) && state.serving(shard).is_none()
        };
        (is_blocked(Parent) || is_blocked(Child)) && self.is_at_rest(state)
    }
}

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.bounds.nodes)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend(Self::progress_steps(state));
        steps.extend([Step::Split, Step::Thaw]);
        steps.extend(state.ids().map(Step::Learn));
        steps.extend(state.ids().map(Step::Lose));
        for shard in [Parent, Child] {
            steps.push(Step::Write(shard));
            for step in [Step::Remove, Step::Join, Step::Recover] {
                steps.extend(state.ids().map(|node| step(node, shard)));
            }
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        match step {
            Step::Deliver(node) => self.deliver(&mut next, node),
            Step::Fork => self.fork(&mut next)?,
            Step::Salvage(node) => self.salvage(&mut next, node)?,
            _ => self.take_outside(&mut next, step)?,
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("P5: a recovered chain can get members", |rules, state| {
                !rules.is_left_alone(state)
            }),
            Property::<Self>::always("P7, P8: no false alarm", |_, state| !state.has_fenced),
            Property::<Self>::always("P8: a recovered shard serves", |rules, state| {
                !rules.is_stuck(state)
            }),
            Property::<Self>::always("P8: a recovery keeps the node's rows", |_, state| {
                !state.has_wiped_last_rows
            }),
            Property::<Self>::always("P9: no write is dropped", |_, state| {
                !state.has_dropped_write
            }),
            Property::<Self>::always("P9: an orphan takes no keys", |_, state| {
                !state.has_forked_orphan
            }),
        ]
    }
}
