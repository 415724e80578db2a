//! The transition relation of the transaction model. A step that is not enabled returns `None`.

use super::recovery::HOME;
use super::state::{
    A, Attempt, B, C, CHILD, DEPOSED, Head, Id, Keys, Lock, Message, PARENT, Reader, Record,
    Recovery, Request, State, Step, insert, merged, only,
};
use super::{Bounds, Mutation};

/// The model of transactions across shards.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The weakened rule, if any.
    pub mutation: Option<Mutation>,
}

/// Turns a guard into an early return.
pub(super) fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}

impl Rules {
    pub(super) fn is(self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Returns the home key, all keys and the written keys of an attempt's transaction.
    fn txn(self, id: Id) -> (Keys, Keys, Keys) {
        match self.bounds.requests[usize::from(id.request)] {
            Request::Txn { home, keys, writes } => (home, keys, writes),
            Request::Put(_) | Request::Read(_) => (0, 0, 0),
        }
    }

    /// Returns the lock that an attempt takes on some of its keys (T3).
    pub(super) fn lock(self, id: Id, keys: Keys) -> Lock {
        let exclusive = keys & self.txn(id).2;
        let keys = if self.is(Mutation::ReadsNotLocked) {
            exclusive
        } else {
            keys
        };
        Lock {
            id,
            keys,
            exclusive,
        }
    }

    /// Lists steps that may be enabled.
    pub(super) fn candidates(self, state: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::FinishRead, Step::EndLease, Step::Split]);
        if self.bounds.has_recovery {
            steps.extend([true, false].map(|reads_home| Step::Search { reads_home }));
            steps.extend([true, false].map(|keeps_log| Step::Recover { keeps_log }));
        }
        for (head, held) in (0..)
            .zip(&state.heads)
            .filter(|(_, held)| **held != Head::default())
        {
            let requests = 0..self.bounds.requests.len() as u8;
            steps.extend(requests.map(|request| Step::Start { request, head }));
            steps.push(Step::Commit { head });
            let kept = 0..=held.uncommitted.len() as u8;
            steps.extend(kept.map(|kept| Step::FailOver { shard: head, kept }));
            for &Attempt { id, requested, .. } in &held.attempts {
                steps.extend([Step::Decide { id, head }, Step::Abort { id, head }]);
                // The coordinator divides the keys by the routes that it knows, which may be old.
                let parts = [A, B | C, B, C].map(|part| part & self.txn(id).1 & !requested);
                for (at, keys) in parts.into_iter().enumerate() {
                    if keys != 0 && !parts[..at].contains(&keys) && (at < 2 || state.has_split) {
                        steps.push(Step::SendPrepare { id, head, keys });
                    }
                }
            }
            for id in held.committed.locks.iter().map(|lock| lock.id) {
                let outcomes = [true, false].into_iter();
                steps.extend(outcomes.map(|is_committed| Step::Resolve {
                    id,
                    head,
                    is_committed,
                }));
                steps.extend((0..=DEPOSED).map(|head| Step::Ask { id, head }));
            }
            for &id in held.committed.decisions.iter().filter(|_| head != DEPOSED) {
                steps.extend((0..=DEPOSED).map(|head| Step::Acknowledge { id, head }));
                steps.push(Step::Forget { id, head });
            }
        }
        steps.extend(state.network.iter().filter_map(|message| match *message {
            Message::Prepare { id, keys } => Some(Step::Prepare { id, keys }),
            Message::Vote { id, keys, .. } => Some(Step::Vote { id, keys }),
            Message::Outcome { .. } => None,
        }));
    }

    pub(super) fn take(self, before: &State, step: Step) -> Option<State> {
        let mut after = before.clone();
        let state = &mut after;
        match step {
            Step::Start { request, head } => self.start(state, request, head),
            Step::SendPrepare { id, head, keys } => self.send_prepare(state, id, head, keys),
            Step::Prepare { id, keys } => self.prepare(state, id, keys),
            Step::Vote { id, keys } => vote(state, id, keys),
            Step::Decide { id, head } => self.decide(state, id, head),
            Step::Abort { id, head } => {
                self.deactivate(state.head_mut(head), |attempt| attempt == id);
                Some(())
            }
            Step::Ask { id, head } => self.ask(state, id, head),
            Step::Resolve {
                id,
                head,
                is_committed,
            } => resolve(state, id, head, is_committed),
            Step::Acknowledge { id, head } => self.acknowledge(state, id, head),
            Step::Forget { id, head } => self.forget(state, id, head),
            Step::Commit { head } => self.commit(state, head),
            Step::FinishRead => self.finish_read(state),
            Step::FailOver { shard, kept } => self.fail_over(state, shard, kept),
            Step::EndLease => state.old_lease.take().map(drop),
            Step::Split => self.split(state),
            Step::Search { reads_home } => self.search(state, reads_home),
            Step::Recover { keeps_log } => self.recover(state, keeps_log),
        }?;
        let is_blocked = matches!(state.recovery, Recovery::Completing(_));
        require(!is_blocked || state.head(HOME) == before.head(HOME))?;
        self.drop_irrelevant(state);
        (after != *before).then_some(after)
    }

    /// Drops what no step can use any more, so that equivalent states are equal.
    fn drop_irrelevant(self, state: &mut State) {
        let is_read = state
            .reader
            .as_ref()
            .is_some_and(|reader| reader.head == DEPOSED);
        let is_consulted = matches!(
            self.mutation,
            Some(
                Mutation::AckWithoutCommit
                    | Mutation::StatusBeforeCommit
                    | Mutation::DecisionNotResumed
            )
        );
        if !state.has_lease(DEPOSED) && !is_read && !is_consulted {
            let attempts = std::mem::take(&mut state.head_mut(DEPOSED).attempts);
            *state.head_mut(DEPOSED) = Head {
                attempts,
                ..Head::default()
            };
        }
        let State { heads, network, .. } = state;
        let is_held = |id| {
            heads
                .iter()
                .flat_map(|head| &head.attempts)
                .any(|held| held.id == id)
        };
        let locks = heads.iter().flat_map(Head::locks).map(|lock| lock.id);
        let prepares = network.iter().filter_map(|message| match message {
            Message::Prepare { id, .. } => Some(*id),
            _ => None,
        });
        let lockers: Vec<Id> = locks.chain(prepares).collect();
        network.retain(|message| match *message {
            Message::Prepare { .. } => true,
            Message::Vote { id, .. } => is_held(id),
            Message::Outcome { id, .. } => lockers.contains(&id),
        });
    }

    fn start(self, state: &mut State, request: u8, head: u8) -> Option<()> {
        let attempt = state.starts[usize::from(request)];
        state.starts[usize::from(request)] += 1;
        let held = state.head(head);
        match self.bounds.requests[usize::from(request)] {
            Request::Txn { home, .. } => {
                let is_half = self.is(Mutation::AnyShardIsHome) && matches!(head, PARENT | CHILD);
                require(attempt < self.bounds.attempts && (held.keys() & home != 0 || is_half))?;
                require(held.latest().decided & 1 << request == 0)?;
                let is_running = held.attempts.iter().any(|held| held.id.request == request);
                require(!is_running || self.is(Mutation::RetryRunsAgain))?;
                let attempt = Attempt {
                    id: Id { request, attempt },
                    requested: 0,
                    voted: 0,
                    read: [0; 3],
                    is_active: true,
                };
                insert(&mut state.head_mut(head).attempts, attempt);
            }
            Request::Put(key) => {
                require(attempt == 0 && head != DEPOSED && held.keys() & key != 0)?;
                let is_locked = held.latest().locks.iter().any(|lock| lock.keys & key != 0);
                require(!is_locked || self.is(Mutation::WriteIgnoresLock))?;
                state
                    .head_mut(head)
                    .uncommitted
                    .push(Record::Put { request, key });
            }
            Request::Read(keys) => {
                require(attempt == 0 && held.keys() & keys == keys && state.has_lease(head))?;
                let locks = match self.mutation {
                    Some(Mutation::ReadIgnoresLock) => Vec::new(),
                    Some(Mutation::ReadTrustsUncommittedRelease) => held.latest().locks,
                    _ => held.locks().collect(),
                };
                let found = locks.iter().filter(|lock| lock.exclusive & keys != 0);
                state.reader = Some(Reader {
                    head,
                    awaited: found.map(|lock| lock.id).collect(),
                    since: state.history.len() as u8 - 1,
                });
            }
        }
        Some(())
    }

    fn finish_read(self, state: &mut State) -> Option<()> {
        let reader = state.reader.take()?;
        let keys = self
            .bounds
            .requests
            .iter()
            .find_map(|request| match request {
                Request::Read(keys) => Some(*keys),
                _ => None,
            })?;
        let held = state.head(reader.head);
        // T11: a read that is routed again starts over.
        if held.keys() & keys != keys && !self.is(Mutation::ReadSurvivesSplit) {
            return Some(());
        }
        let is_like_get = keys.is_power_of_two() || self.is(Mutation::PageWaitsLikeGet);
        let is_awaited = |lock: Lock| !is_like_get || reader.awaited.contains(&lock.id);
        // T12: a page ignores the prepares that are not committed.
        let is_blocked = held
            .locks()
            .filter(|lock| is_like_get || held.committed.locks.contains(lock))
            .any(|lock| lock.exclusive & keys != 0 && is_awaited(lock));
        require(!is_blocked)?;
        require(!self.is(Mutation::ReadTrustsUncommittedRelease) || held.uncommitted.is_empty())?;
        state.check_read(keys, held.committed.rows, reader.since.into());
        Some(())
    }

    fn send_prepare(self, state: &mut State, id: Id, head: u8, keys: Keys) -> Option<()> {
        let attempt = state
            .head_mut(head)
            .attempts
            .iter_mut()
            .find(|held| held.id == id)?;
        // T5: an attempt that waits has all lower keys first.
        let lower = self.txn(id).1 & ((1 << keys.trailing_zeros()) - 1);
        require(id.attempt == 0 || attempt.voted == lower || self.is(Mutation::UnorderedWaits))?;
        attempt.requested |= keys;
        insert(&mut state.network, Message::Prepare { id, keys });
        Some(())
    }

    /// Delivers a prepare. One that is refused or waits stays in the network.
    fn prepare(self, state: &mut State, id: Id, keys: Keys) -> Option<()> {
        let lock = self.lock(id, keys);
        let held = state.head_mut(state.owner(keys)?);
        require(
            !held
                .latest()
                .locks
                .iter()
                .any(|other| conflicts(lock, *other)),
        )?;
        let vote = Some((keys, only(held.latest().rows, keys)));
        held.uncommitted.push(Record::Prepare { lock, vote });
        // T4.
        if !self.is(Mutation::PrepareResent) {
            state
                .network
                .retain(|message| *message != Message::Prepare { id, keys });
        }
        Some(())
    }

    fn decide(self, state: &mut State, id: Id, head: u8) -> Option<()> {
        let ((_, keys, writes), serial) = (self.txn(id), state.serial());
        let held = state.head_mut(head);
        let attempt = held.attempts.extract_if(.., |held| held.id == id).next()?;
        require(attempt.voted == keys)?;
        if writes == 0 && self.is(Mutation::ReadOnlySkipsDecision) {
            state.check_read(keys, attempt.read, 0);
            return Some(());
        }
        // A deposed head commits nothing.
        require(head != DEPOSED)?;
        require(held.latest().decided & 1 << id.request == 0 || self.is(Mutation::RetryRunsAgain))?;
        let read = attempt.read;
        if writes == 0 {
            // T6: this is the serialization point, provided that the record commits.
            let (is_current, is_committed) = (only(serial, keys) == only(read, keys), false);
            held.uncommitted.push(Record::Result { id, is_current });
            insert(&mut state.network, Message::Outcome { id, is_committed });
            return Some(());
        }
        held.uncommitted.push(Record::Decide { id, read });
        // T7: the home's own resolve does not wait for the commit.
        if held.latest().locks.iter().any(|lock| lock.id == id) {
            let is_committed = true;
            held.uncommitted.push(Record::Resolve { id, is_committed });
        }
        Some(())
    }

    fn deactivate(self, head: &mut Head, is_chosen: impl Fn(Id) -> bool) {
        head.attempts.retain_mut(|attempt| {
            attempt.is_active &= !is_chosen(attempt.id);
            attempt.is_active || self.is(Mutation::DecideAfterEpochChange)
        });
    }

    /// Handles a participant's request for the outcome of an attempt (T8).
    fn ask(self, state: &mut State, id: Id, head: u8) -> Option<()> {
        let is_known =
            |message: &Message| matches!(message, Message::Outcome { id: of, .. } if *of == id);
        require(!state.network.iter().any(is_known))?;
        let held = state.head_mut(head);
        require(held.keys() & self.txn(id).0 != 0)?;
        let is_active = held
            .attempts
            .iter()
            .any(|held| held.id == id && held.is_active);
        require(!is_active || self.is(Mutation::ActiveReportedAborted))?;
        if self.is(Mutation::StatusBeforeCommit) {
            let is_committed = held.latest().decisions.contains(&id);
            insert(&mut state.network, Message::Outcome { id, is_committed });
        } else {
            require(head != DEPOSED && !held.uncommitted.contains(&Record::Status(id)))?;
            held.uncommitted.push(Record::Status(id));
        }
        Some(())
    }

    /// Lets a head acknowledge a decision for its keys, if it has no lock of it (T7).
    fn acknowledge(self, state: &mut State, id: Id, head: u8) -> Option<()> {
        let (home, keys, _) = self.txn(id);
        let is_inherited = state.head(DEPOSED).committed.decisions.contains(&id);
        require(!is_inherited || !self.is(Mutation::DecisionNotResumed))?;
        let held = state.head(head);
        let can_commit = head != DEPOSED && state.has_lease(head);
        require(can_commit || self.is(Mutation::AckWithoutCommit))?;
        require(!held.locks().any(|lock| lock.id == id))?;
        let is_generous = head == PARENT && self.is(Mutation::ForgetBeforeCovered);
        let covered = keys & if is_generous { B | C } else { held.keys() };
        require(covered != 0)?;
        let home = state.head_mut(state.owner(home)?);
        require(home.committed.decisions.contains(&id))?;
        let known = home.acknowledged.extract_if(.., |(of, _)| *of == id).next();
        insert(
            &mut home.acknowledged,
            (id, covered | known.map_or(0, |(_, keys)| keys)),
        );
        Some(())
    }

    fn forget(self, state: &mut State, id: Id, head: u8) -> Option<()> {
        let held = state.head_mut(head);
        let all = (id, self.txn(id).1);
        held.acknowledged
            .extract_if(.., |known| *known == all)
            .next()?;
        require(!held.uncommitted.contains(&Record::Forget(id)))?;
        held.uncommitted.push(Record::Forget(id));
        Some(())
    }

    fn commit(self, state: &mut State, head: u8) -> Option<()> {
        require(head != DEPOSED && !state.head(head).uncommitted.is_empty())?;
        require(state.has_lease(head) || self.is(Mutation::PrepareDuringOldLease))?;
        let record = state.head_mut(head).uncommitted.remove(0);
        match record {
            Record::Put { request, key } => state.execute(request, key),
            Record::Prepare {
                lock,
                vote: Some((keys, read)),
            } => {
                insert(
                    &mut state.network,
                    Message::Vote {
                        id: lock.id,
                        keys,
                        read,
                    },
                );
            }
            // T6: this is the serialization point.
            Record::Decide { id, read } => {
                let (_, keys, writes) = self.txn(id);
                state.check_read(keys, read, state.history.len() - 1);
                state.execute(id.request, writes);
                insert(
                    &mut state.network,
                    Message::Outcome {
                        id,
                        is_committed: true,
                    },
                );
            }
            Record::Result { id, is_current } => {
                state.is_read_wrong |= !is_current;
                state.execute(id.request, 0);
            }
            Record::Status(id) => {
                let is_committed = state.head(head).committed.decisions.contains(&id);
                insert(&mut state.network, Message::Outcome { id, is_committed });
            }
            Record::Split => self.fork(state),
            Record::Forget(id) => {
                state
                    .head_mut(head)
                    .acknowledged
                    .retain(|(of, _)| *of != id);
                // The message may be lost, and nobody can send it again.
                let is_committed = true;
                state
                    .network
                    .retain(|message| *message != Message::Outcome { id, is_committed });
            }
            Record::Prepare { .. } | Record::Resolve { .. } | Record::Empty => {}
        }
        state.head_mut(head).committed.apply(record);
        Some(())
    }

    /// Creates the child of the split (T10).
    fn fork(self, state: &mut State) {
        let parent = &mut state.head_mut(PARENT).committed;
        let mut child = parent.clone();
        child.keep(C);
        child.decisions = parent
            .decisions
            .extract_if(.., |id| self.txn(*id).0 == C)
            .collect();
        if self.is(Mutation::SplitLosesLocks) {
            child.locks.clear();
        }
        state.head_mut(CHILD).committed = child;
    }

    fn split(self, state: &mut State) -> Option<()> {
        require(self.bounds.has_split && !std::mem::replace(&mut state.has_split, true))?;
        self.log_split(state.head_mut(PARENT));
        Some(())
    }

    fn log_split(self, parent: &mut Head) {
        parent.uncommitted.push(Record::Split);
        parent.acknowledged.clear();
        // T2: a split is a new epoch.
        if !self.is(Mutation::ActiveSurvivesSplit) {
            self.deactivate(parent, |_| true);
        }
    }

    fn fail_over(self, state: &mut State, shard: u8, kept: u8) -> Option<()> {
        require(shard != DEPOSED)?;
        require(self.bounds.has_failover && !std::mem::replace(&mut state.has_failed_over, true))?;
        let old = state.head(shard).clone();
        let records = old.uncommitted[..kept.into()].iter();
        // The new head owes nobody a response.
        let silent = records.map(|record| match *record {
            Record::Prepare { lock, .. } => Record::Prepare { lock, vote: None },
            Record::Status(_) => Record::Empty,
            record => record,
        });
        let mut new = Head {
            committed: old.committed.clone(),
            uncommitted: silent.collect(),
            ..Head::default()
        };
        if old.uncommitted[kept.into()..].contains(&Record::Split) {
            self.log_split(&mut new);
        }
        *state.head_mut(shard) = new;
        *state.head_mut(DEPOSED) = old;
        state.old_lease = Some(shard);
        Some(())
    }
}

pub(super) const fn conflicts(one: Lock, other: Lock) -> bool {
    one.keys & other.exclusive != 0 || one.exclusive & other.keys != 0
}

fn vote(state: &mut State, id: Id, keys: Keys) -> Option<()> {
    let is_it = |message: &mut Message| matches!(*message, Message::Vote { id: of, keys: on, .. } if (of, on) == (id, keys));
    let Message::Vote { read, .. } = state.network.extract_if(.., is_it).next()? else {
        return None;
    };
    let mut attempts = state.heads.iter_mut().flat_map(|head| &mut head.attempts);
    let attempt = attempts.find(|attempt| attempt.id == id)?;
    attempt.voted |= keys;
    attempt.read = merged(attempt.read, read, keys);
    Some(())
}

fn resolve(state: &mut State, id: Id, head: u8, is_committed: bool) -> Option<()> {
    require(
        head != DEPOSED
            && state
                .network
                .contains(&Message::Outcome { id, is_committed }),
    )?;
    let held = state.head_mut(head);
    require(held.latest().locks.iter().any(|lock| lock.id == id))?;
    held.uncommitted.push(Record::Resolve { id, is_committed });
    Some(())
}
