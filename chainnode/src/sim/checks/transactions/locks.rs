//! Checks the committed records of two-phase commit, in the order of their commits.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::op::RequestId;
use catena_proto::record::Effect;
use catena_proto::transaction::{AttemptId, Decision, LockMode, LockSet, Prepare, Verdict};

use crate::sim::checks::oracle::Violation;

const NO_CONFLICT: &str = "T3: no two locks conflict";
const UNCHANGED: &str = "T5: a locked row does not change";
const ALL_HELD: &str = "T6: a decision finds all its locks held";
const ONE_DECISION: &str = "T1, T2: one decision per request";
const AS_DECIDED: &str = "T7: a resolve applies the committed decision, once";
const FORGOTTEN_LAST: &str = "T9: a decision outlasts its locks";

/// The locks and decisions of all shards.
#[derive(Debug, Default)]
pub(super) struct Locks {
    /// Each prepare with its position, less the keys that are resolved.
    held: Vec<(Seq, Prepare)>,
    prepared: BTreeSet<(AttemptId, Seq)>,
    /// The attempts that have lost a lock to an abort.
    aborted: BTreeSet<AttemptId>,
    decisions: BTreeMap<AttemptId, Decision>,
    /// The request IDs with a decision, each with its home key.
    decided: BTreeSet<(RequestId, Bytes)>,
}

const fn violation<T>(rule: &'static str, what: String) -> Result<T, Violation> {
    Err(Violation { rule, what })
}

fn covers(locks: &LockSet, key: &Bytes) -> bool {
    locks.keys.iter().any(|(locked, _)| locked == key)
        || locks.ranges.iter().any(|range| range.contains(key))
}

/// Returns true if `writer` may change a key that `other` has locked.
fn disturbs(writer: &LockSet, other: &LockSet) -> bool {
    let mut keys = writer.keys.iter();
    keys.any(|(key, mode)| *mode == LockMode::Exclusive && covers(other, key))
}

/// Releases the locks within `own`. Returns false if there were none.
fn release(locks: &mut LockSet, own: &KeyRange) -> bool {
    let before = locks.clone();
    let (start, end) = (Bytes::new(), Some(own.start.clone()));
    let after = own.end.clone().map(|start| KeyRange { start, end: None });
    let outside = [Some(KeyRange { start, end }), after];
    let rest = |range: &KeyRange| outside.each_ref().map(|side| range.overlap(side.as_ref()?));
    locks.keys.retain(|(key, _)| !own.contains(key));
    locks.ranges = before.ranges.iter().flat_map(rest).flatten().collect();
    *locks != before
}

impl Locks {
    /// Describes a prepare that is not resolved for all its keys.
    pub(super) fn any_held(&self) -> Option<String> {
        let (_, prepare) = self.held.first()?;
        Some(format!("{} holds {:?}", prepare.attempt, prepare.locks))
    }

    /// Checks a record that belongs to no transaction across shards.
    pub(super) fn on_write(&self, effects: &[Effect]) -> Result<(), Violation> {
        for (_, Prepare { attempt, locks, .. }) in &self.held {
            if let Some(effect) = effects.iter().find(|effect| covers(locks, &effect.key)) {
                return violation(UNCHANGED, format!("{effect:?} under a lock of {attempt}"));
            }
        }
        Ok(())
    }

    pub(super) fn on_prepare(&mut self, seq: Seq, prepare: Prepare) -> Result<(), Violation> {
        let (attempt, wanted) = (prepare.attempt, &prepare.locks);
        for (_, other) in &self.held {
            if disturbs(wanted, &other.locks) || disturbs(&other.locks, wanted) {
                let what = format!("{attempt} locks {wanted:?} beside {other:?}");
                return violation(NO_CONFLICT, what);
            }
        }
        self.prepared.insert((attempt, seq));
        self.held.push((seq, prepare));
        Ok(())
    }

    /// Checks a decision, and returns its effects in all shards.
    pub(super) fn on_decision(
        &mut self,
        request: Option<RequestId>,
        decision: Decision,
    ) -> Result<Vec<Effect>, Violation> {
        let (attempt, branch) = (decision.attempt, decision.branch as usize);
        let mut parts = decision.parts.iter();
        if self.aborted.contains(&attempt)
            || !parts.all(|(_, at)| self.prepared.contains(&(attempt, at.seq)))
        {
            let what = format!("a part of {decision:?} is aborted or not prepared");
            return violation(ALL_HELD, what);
        }
        if request.is_some_and(|id| !self.decided.insert((id, decision.home.clone())))
            || self.decisions.insert(attempt, decision).is_some()
        {
            let what = format!("{attempt} decides {request:?} again");
            return violation(ONE_DECISION, what);
        }
        let own = self.held.iter().filter(|(_, part)| part.attempt == attempt);
        let effects = own.flat_map(|(_, part)| part.effects[branch].iter().cloned());
        Ok(effects.collect())
    }

    /// Checks the resolve of the prepare at `opened`, in a shard that has the keys `own`.
    pub(super) fn on_resolve(
        &mut self,
        (attempt, opened): (AttemptId, Option<Seq>),
        verdict: Verdict,
        own: &KeyRange,
        applied: &[Effect],
    ) -> Result<(), Violation> {
        let branch = verdict.branch();
        let (mut has_released, mut expected) = (false, Vec::new());
        self.held.retain_mut(|(seq, part)| {
            if (part.attempt, Some(*seq)) != (attempt, opened) {
                return true;
            }
            if release(&mut part.locks, own) {
                has_released = true;
                let effects = branch.iter().flat_map(|no| &part.effects[*no as usize]);
                expected.extend(effects.filter(|effect| own.contains(&effect.key)).cloned());
            }
            part.locks != LockSet::default()
        });
        if has_released && branch.is_none() {
            self.aborted.insert(attempt);
        }
        // A half of a split that has none of the keys may ask after the decision is forgotten.
        let decided = self.decisions.get(&attempt).map(|decision| decision.branch);
        if (has_released && branch != decided) || applied != expected {
            let what = format!(
                "{attempt} is resolved as {branch:?} with {applied:?}; its decision is \
                 {decided:?}, and the prepare leaves {expected:?}"
            );
            return violation(AS_DECIDED, what);
        }
        Ok(())
    }

    /// Checks a forget. Only the one in the shard of the home key ends the decision.
    pub(super) fn on_forget(&self, attempt: AttemptId, own: &KeyRange) -> Result<(), Violation> {
        let mut held = self.held.iter().map(|(_, part)| part);
        match held.find(|part| part.attempt == attempt && own.contains(&part.home)) {
            Some(part) => violation(FORGOTTEN_LAST, format!("{part:?} is not resolved")),
            None => Ok(()),
        }
    }
}
