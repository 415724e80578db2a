//! The transition relation of the split model: the enabled steps and their effects.

use stateright::{Model, Property};

use super::bounds::Bounds;
use super::mutation::Mutation;
use super::node::{Record, Row};
use super::state::Shard::{self, Child, Parent};
use super::state::{Key, SHARDS, SPLIT_EPOCH, State};
use super::step::Step;

/// The model of one split.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The weakened rule, if any.
    pub mutation: Option<Mutation>,
}

impl Rules {
    pub(super) fn is(self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Returns true if node `id` is a synced member without a lease wait (S1, R3).
    pub(super) fn is_active(self, state: &State, id: u8, shard: Shard) -> bool {
        let waits_for = |peer| {
            let epoch = state.epoch(peer, shard);
            state.node(peer).has_lease[shard]
                && epoch < state.epoch(id, shard)
                && !(epoch < SPLIT_EPOCH && self.is(Mutation::LeaseOutlivesSplit))
        };
        state.is_member(id, shard) && state.node(id).is_synced(shard) && !state.ids().any(waits_for)
    }

    /// Returns true if all members of the epoch of node `id` are active in that epoch.
    fn is_chain_active(self, state: &State, id: u8, shard: Shard) -> bool {
        let epoch = state.epoch(id, shard);
        let is_ready = |m| state.epoch(m, shard) == epoch && self.is_active(state, m, shard);
        state.is_member(id, shard) && state.chain(shard, epoch).all(is_ready)
    }

    /// Returns the predecessor of node `id`, if it can open a link.
    fn source(self, state: &State, id: u8, shard: Shard) -> Option<u8> {
        let source = state.chain_at(id, shard).filter(|m| *m < id).last()?;
        let is_linked = state.is_member(id, shard)
            && state.epoch(source, shard) == state.epoch(id, shard)
            && self.is_active(state, source, shard);
        is_linked.then_some(source)
    }

    fn may_commit(self, state: &State, id: u8, shard: Shard) -> bool {
        let node = state.node(id);
        let seq = node.commit[shard] + 1;
        let Some(records) = node.disk[shard].log.get(..seq) else {
            return false;
        };
        let has = |member| {
            let node = state.node(member);
            node.disk[shard].log.starts_with(records) && node.memory[shard].log.starts_with(records)
        };
        match state.chain_at(id, shard).find(|m| *m > id) {
            None => self.is_chain_active(state, id, shard) && state.chain_at(id, shard).all(has),
            Some(next) => {
                self.source(state, next, shard) == Some(id)
                    && state.node(next).commit[shard] >= seq
                    && has(id)
                    && has(next)
            }
        }
    }

    /// Returns true if the child's placeholder has a source, and waits for the parent to cede.
    fn wants_cede(self, state: &State, id: u8) -> bool {
        state.node(id).memory[Parent].has_upper && self.source(state, id, Child).is_some()
    }

    /// Lists the steps that running nodes take by themselves. No sequence of them is endless.
    pub(super) fn progress_steps(self, state: &State, steps: &mut Vec<Step>) {
        for id in state.ids() {
            let node = state.node(id);
            if !node.unsynced.is_empty() {
                steps.push(Step::Sync(id));
            }
            if self.next_batch(node).is_some() {
                steps.push(Step::Apply(id));
            }
            let parent = &node.memory[Parent];
            if state.is_head(id, Parent)
                && parent.is_synced
                && parent.has_upper
                && parent.epoch >= SPLIT_EPOCH
                && node.memory[Child].epoch >= SPLIT_EPOCH
                && node.split_seq().is_none()
                && !state.was_appended
            {
                steps.push(Step::AppendSplit(id));
            }
            if self.wants_cede(state, id) && !state.is_member(id, Parent) {
                steps.push(Step::Cede(id));
            }
            for shard in SHARDS {
                self.epoch_steps(state, id, shard, steps);
                self.link_steps(state, id, shard, steps);
                if self.may_commit(state, id, shard) {
                    steps.push(Step::Commit(id, shard));
                }
            }
        }
    }

    fn epoch_steps(self, state: &State, id: u8, shard: Shard, steps: &mut Vec<Step>) {
        // A node learns a config that names it, or from the refusal of a message of its own. An
        // idle tail sends none.
        let sends = state.chain_at(id, shard).any(|member| member > id)
            || (self.wants_cede(state, id) && !self.is(Mutation::SilentRefusal));
        for epoch in state.epoch(id, shard) + 1..=state.epoch_newest(shard) {
            if !state.ids().any(|peer| state.epoch(peer, shard) == epoch) {
                continue;
            }
            if sends || state.chain(shard, epoch).any(|member| member == id) {
                steps.push(Step::Learn(id, shard, epoch));
            }
            let ends = Step::LeaseEnds(id, shard);
            if state.node(id).has_lease[shard] && !steps.contains(&ends) {
                steps.push(ends);
            }
        }
    }

    fn link_steps(self, state: &State, id: u8, shard: Shard, steps: &mut Vec<Step>) {
        let Some(source) = self.source(state, id, shard) else {
            return;
        };
        let (node, source) = (state.node(id), state.node(source));
        let (own, theirs) = (&node.memory[shard], &source.memory[shard]);
        let is_placeholder = shard == Child && !own.has_upper;
        if !is_placeholder && own.log.len() >= theirs.base {
            if own.log != theirs.log {
                steps.push(Step::Receive(id, shard));
            } else if !own.is_synced && node.unsynced.is_empty() {
                steps.push(Step::Resync(id, shard));
            }
        }
        // The source may have compacted any record that it has applied.
        let is_behind = own.log.len() < source.engine.progress[shard].applied.len();
        let has_state = shard == Parent || source.fork_missing_in(&source.engine).is_none();
        let is_free = shard == Parent
            || !node.disk[Parent].has_upper && node.fork_missing_in(&node.engine).is_none()
            || self.is(Mutation::TransferWithoutCede);
        if !own.is_synced && (is_placeholder || is_behind) && has_state && is_free {
            steps.push(Step::Transfer(id, shard));
        }
    }

    /// Lists the steps of the masters, the clients and the faults.
    fn outside_steps(self, state: &State, steps: &mut Vec<Step>) {
        let bounds = self.bounds;
        let is_split = state.epoch_newest(Parent) >= SPLIT_EPOCH;
        if !is_split {
            steps.push(Step::Split);
        }
        let epochs = state.epoch_newest(Parent) + state.epoch_newest(Child);
        let may_remove = is_split && epochs < 2 * SPLIT_EPOCH + bounds.removals;
        for id in state.ids() {
            let node = state.node(id);
            if SHARDS
                .iter()
                .any(|&s| state.epoch(id, s) < state.epoch_newest(s))
            {
                steps.push(Step::Deliver(id));
            }
            if node.flushed != node.engine {
                steps.push(Step::Flush(id));
            }
            if state.crashes < bounds.crashes {
                steps.push(Step::Crash(id));
            }
            for shard in SHARDS {
                let members = || state.chain(shard, state.epoch_newest(shard));
                let is_marked = |member| {
                    let stored = &state.node(member).disk[shard];
                    stored.is_synced && (!stored.has_ceded || self.is(Mutation::MarkedAfterCede))
                        || (shard == Child && self.is(Mutation::MarksInherited))
                };
                if may_remove
                    && members().any(|member| member == id)
                    && members().any(|member| member != id && is_marked(member))
                {
                    steps.push(Step::Remove(id, shard));
                }
                if state.corruptions < bounds.corruptions && node.disk[shard].is_synced {
                    steps.push(Step::Corrupt(id, shard));
                }
                if state.is_head(id, shard) && node.memory[shard].is_synced {
                    self.client_steps(state, id, shard, steps);
                }
            }
        }
    }

    fn client_steps(self, state: &State, id: u8, shard: Shard, steps: &mut Vec<Step>) {
        for (client, &key) in (0..).zip(self.bounds.clients) {
            if state.sessions[usize::from(client)].is_none() {
                if state.opening & 1 << client == 0 {
                    steps.push(Step::Open(id, shard, client));
                }
            } else if state.serves(id, shard, key)
                || (shard == Parent && self.is(Mutation::WrongHalfAccepted))
            {
                steps.push(Step::Write(id, shard, client));
            }
        }
    }

    fn append(self, state: &mut State, id: u8, shard: Shard, record: Record) {
        let node = state.node_mut(id);
        node.write(shard, |stored| stored.log.push(record));
        if record == Record::Split && self.is(Mutation::ForkBeforeCommit) {
            Self::fork(node);
        }
    }

    /// Executes a client's request, or responds to a retry. Returns `None` if nothing happens.
    fn write(self, state: &mut State, id: u8, shard: Shard, client: u8) -> Option<()> {
        let session = state.sessions[usize::from(client)]?;
        let key = self.bounds.clients[usize::from(client)];
        let node = state.node(id);
        let last = node.memory[shard].log.len();
        let view = self.view(node, shard, last);
        let known = view.progress[shard]
            .sessions
            .iter()
            .find(|s| s.id == session);
        match known {
            Some(known) if known.is_used => {
                let may_respond = node.commit[shard] == last && self.is_active(state, id, shard);
                return may_respond.then(|| state.acked[key as usize] |= 1 << client);
            }
            None if !self.is(Mutation::SessionLost) => return None,
            _ if state.writes == self.bounds.writes => return None,
            _ => {}
        }
        let restarts = shard == Child && self.is(Mutation::VersionsRestart);
        let old = view.rows[key as usize];
        let row = Row {
            clients: old.clients | 1 << client,
            version: (last + 1 - if restarts { node.memory[shard].base } else { 0 }) as u8,
        };
        state.writes += 1;
        state.executed_twice |= row.clients == old.clients;
        state.version_fell |= row.version <= old.version;
        self.append(
            state,
            id,
            shard,
            Record::Write {
                client,
                session,
                key,
                row,
            },
        );
        Some(())
    }

    fn commit(self, state: &mut State, id: u8, shard: Shard) {
        let is_head = state.is_head(id, shard);
        let node = state.node_mut(id);
        let record = node.memory[shard].log[node.commit[shard]];
        node.commit[shard] += 1;
        match record {
            Record::Split if shard == Parent && node.memory[Parent].has_upper => Self::fork(node),
            Record::Open { client, session } if is_head => {
                state.sessions[usize::from(client)] = Some(session);
            }
            Record::Write { client, key, .. } if is_head => {
                state.acked[key as usize] |= 1 << client;
            }
            _ => {}
        }
    }

    fn receive(self, state: &mut State, id: u8, shard: Shard) -> Option<()> {
        let theirs = &state.node(self.source(state, id, shard)?).memory[shard].log;
        let own = &state.node(id).memory[shard].log;
        let common = own.iter().zip(theirs).take_while(|(a, b)| a == b).count();
        if common == own.len() {
            let record = theirs[common];
            self.append(state, id, shard, record);
            return Some(());
        }
        // L2: a replica never truncates a committed record. The step then has no effect.
        let node = state.node_mut(id);
        (common >= node.commit[shard]).then(|| node.write(shard, |own| own.log.truncate(common)))
    }

    fn transfer(self, state: &mut State, id: u8, shard: Shard) -> Option<()> {
        let source = state.node(self.source(state, id, shard)?).engine.clone();
        let keys = [Key::Lower, Key::Upper].map(|key| state.serves(id, shard, key).then_some(key));
        let node = state.node_mut(id);
        if shard == Parent && keys[1].is_none() && node.memory[Parent].has_upper {
            node.cede(true);
            node.sync_all();
        }
        let applied = &source.progress[shard].applied;
        node.write(shard, |own| {
            (own.base, own.log) = (applied.len(), applied.clone());
            own.has_upper = keys[1].is_some();
        });
        node.commit[shard] = applied.len();
        node.engine.progress[shard] = source.progress[shard].clone();
        for key in keys.into_iter().flatten() {
            node.engine.rows[key as usize] = source.rows[key as usize];
        }
        Some(())
    }

    /// Persists a chain config, and with it all earlier log writes (C1).
    fn accept(state: &mut State, id: u8, shard: Shard, epoch: u8) {
        let node = state.node_mut(id);
        if node.memory[shard].epoch < epoch {
            node.memory[shard].epoch = epoch;
            node.has_lease[shard] = false;
            node.sync_all();
        }
    }

    fn take(self, state: &mut State, step: Step) -> Option<()> {
        match step {
            Step::Split => {
                let members = state.members[Parent][0];
                state
                    .members
                    .iter_mut()
                    .for_each(|chain| chain.push(members));
            }
            Step::Remove(id, shard) => {
                let members = *state.members[shard].last()?;
                state.members[shard].push(members & !(1 << id));
            }
            Step::Deliver(id) => {
                for shard in SHARDS {
                    Self::accept(state, id, shard, state.epoch_newest(shard));
                }
            }
            Step::Learn(id, shard, epoch) => Self::accept(state, id, shard, epoch),
            Step::Open(id, shard, client) => {
                let seq = state.node(id).memory[shard].log.len() as u8 + 1;
                let is_mixed = shard == Child && !self.is(Mutation::SessionIdsCollide);
                let session = seq | u8::from(is_mixed) << 7;
                state.opening |= 1 << client;
                self.append(state, id, shard, Record::Open { client, session });
            }
            Step::Write(id, shard, client) => self.write(state, id, shard, client)?,
            Step::Flush(id) => state.node_mut(id).flushed = state.node(id).engine.clone(),
            Step::Crash(id) => {
                state.crashes += 1;
                self.restart(state.node_mut(id), None, false);
            }
            Step::Corrupt(id, shard) => {
                state.corruptions += 1;
                let is_member = state.is_member(id, Parent);
                self.restart(state.node_mut(id), Some(shard), is_member);
                // No protocol survives the corruption of the last copy.
                self.has_copies(state).then_some(())?;
            }
            Step::Sync(id) => state.node_mut(id).sync_one(),
            // Every step ends with one batch on each node.
            Step::Apply(_) => {}
            Step::LeaseEnds(id, shard) => state.node_mut(id).has_lease[shard] = false,
            Step::AppendSplit(id) => {
                state.was_appended = self.is(Mutation::RecordAppendedOnce);
                self.append(state, id, Parent, Record::Split);
            }
            Step::Receive(id, shard) => self.receive(state, id, shard)?,
            Step::Commit(id, shard) => self.commit(state, id, shard),
            Step::Cede(id) => state.node_mut(id).cede(false),
            Step::Transfer(id, shard) => self.transfer(state, id, shard)?,
            Step::Resync(id, shard) => {
                // S2: a transferred state is flushed first.
                let node = state.node_mut(id);
                node.flushed = node.engine.clone();
                node.write(shard, |own| own.is_synced = true);
            }
        }
        Some(())
    }

    /// Applies the immediate consequences of a step, and clears state that can no longer have an
    /// effect.
    fn settle(self, state: &mut State) {
        let may_crash =
            state.crashes < self.bounds.crashes || state.corruptions < self.bounds.corruptions;
        for id in state.ids() {
            let node = state.node_mut(id);
            if !may_crash {
                node.sync_all();
            }
            self.apply_batch(node);
            if !may_crash {
                node.flushed = node.engine.clone();
            }
        }
        for id in state.ids() {
            for shard in SHARDS {
                if self.is_chain_active(state, id, shard) {
                    state.node_mut(id).has_lease[shard] = true;
                }
            }
        }
    }
}

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::new(self.bounds);
        self.settle(&mut state);
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.progress_steps(state, steps);
        self.outside_steps(state, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut state = state.clone();
        self.take(&mut state, step)?;
        self.settle(&mut state);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        super::properties::all()
    }
}
