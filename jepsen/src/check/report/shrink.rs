//! Shrinks a non-linearizable history to a minimal counterexample.
//!
//! The first step finds the shortest prefix without a linearization; operations that return after
//! it count as unknown. Then operations are *relaxed* as long as no linearization appears: an
//! observation is dropped, and a write may take effect at any time after its call, or never.
//! Relaxing only adds linearizations, so the result is a proof: the remaining operations contradict
//! each other whatever the rest did. Writes must not be dropped, because that would make reads of
//! their values look like violations.

use std::collections::BTreeSet;

use crate::check::linearizability::content::{ContentId, Contents};
use crate::check::linearizability::key_state::{Action, CasResult, Condition};
use crate::check::linearizability::model::{KeyHistory, KeyOp};
use crate::check::linearizability::search::{Limits, SearchResult, contents_before_last, decide};

/// The maximum number of relaxed writes that are shown, so that a report fits on a screen.
pub(in crate::check) const OPTIONAL_SHOWN_MAX: usize = 12;

/// The number of attempts to find the shortest failing prefix that the step budget is divided
/// among. Each gets a large share, because that prefix determines which operation is reported as
/// unexplained.
const PREFIX_ATTEMPTS: u64 = 4;

/// The upper bound of the step limit for one attempt to relax operations.
const ATTEMPT_STEPS_MAX: u64 = 500_000;

/// The lower bound of the step limit for one attempt to relax operations.
const ATTEMPT_STEPS_MIN: u64 = 20_000;

/// The step limit of an attempt, as a multiple of the cost of the last contradiction.
///
/// An attempt that takes much longer usually has a linearization that is hard to find, so the steps
/// are better spent on smaller chunks.
const ATTEMPT_FACTOR: u64 = 8;

/// A part of a key's history that has no linearization.
#[derive(Debug)]
pub(in crate::check) struct Counterexample {
    /// The indices of the contradicting operations, in call order.
    pub(in crate::check) needed: Vec<usize>,
    /// The contradicting operation that returns last, whose response the earlier ones make
    /// impossible. `None` if the shortest prefix was not found, so that the violation may be
    /// earlier.
    pub(in crate::check) unexplained: Option<usize>,
    /// The relaxed writes that could have produced a value that the contradicting operations
    /// observed.
    pub(in crate::check) optional: Vec<usize>,
    /// The number of relevant relaxed writes that are omitted from `optional`.
    pub(in crate::check) optional_more: usize,
    /// The contents that the key could have had when the unexplained operation took effect, if they
    /// could be determined.
    pub(in crate::check) could_hold: Option<BTreeSet<ContentId>>,
    /// True if the counterexample is minimal: relaxing any one more operation would make it
    /// linearizable.
    pub(in crate::check) is_least: bool,
}

/// Shrinks a history that has no linearization, within approximately `limits`. `cost` is the number
/// of steps that proved the violation.
///
/// Returns `None` only for a history without certain operations, which is always linearizable.
pub(in crate::check) fn shrink(
    history: &mut KeyHistory,
    limits: Limits,
    cost: u64,
) -> Option<Counterexample> {
    let mut shrinker = Shrinker {
        history,
        limits,
        spent: 0,
        attempt_steps_max: (limits.steps_max / PREFIX_ATTEMPTS).max(cost * 2),
        last_cost: cost,
        gave_up: false,
    };
    let prefix = shrinker.shortest_prefix();
    let is_shortest = !shrinker.gave_up;
    let could_hold = if is_shortest {
        shrinker.could_hold(&prefix)
    } else {
        None
    };
    let least = shrinker.relax(prefix);
    shrinker.describe(&least, is_shortest, could_hold)
}

struct Shrinker<'a> {
    history: &'a mut KeyHistory,
    limits: Limits,
    spent: u64,
    attempt_steps_max: u64,
    /// The number of steps that the last contradiction took to find.
    last_cost: u64,
    /// True if an attempt in the current pass was undecided.
    gave_up: bool,
}

impl Shrinker<'_> {
    /// Returns true if `ops` provably have no linearization.
    fn fails(&mut self, ops: &[KeyOp]) -> bool {
        let before = self.spent;
        let left = self.limits.steps_max.saturating_sub(before);
        let limits = Limits {
            steps_max: left.min(self.attempt_steps_max),
            ..self.limits
        };
        let KeyHistory {
            contents, initial, ..
        } = &mut *self.history;
        let found = decide(ops, *initial, contents, limits, &mut self.spent);
        match found {
            SearchResult::Linearizable => {}
            SearchResult::Undecided(_) => self.gave_up = true,
            SearchResult::NotLinearizable => self.last_cost = self.spent - before,
        }
        found == SearchResult::NotLinearizable
    }

    fn shortest_prefix(&mut self) -> Vec<KeyOp> {
        let ops = self.history.ops.clone();
        let mut ends: Vec<u32> = ops.iter().filter_map(|op| op.ret).collect();
        ends.sort_unstable();
        // The entire history fails; bisect for the first return at which its prefix fails.
        let (mut low, mut high) = (0, ends.len().saturating_sub(1));
        while low < high {
            let middle = low + (high - low) / 2;
            if self.fails(&prefix(&ops, ends[middle])) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        ends.get(high).map_or(ops.clone(), |end| prefix(&ops, *end))
    }

    /// Relaxes as many operations as possible: large chunks first, then single operations until a
    /// pass changes nothing.
    fn relax(&mut self, mut ops: Vec<KeyOp>) -> Vec<KeyOp> {
        let Some(last) = ops.iter().filter_map(|op| op.ret).max() else {
            return ops;
        };
        let certain = |ops: &[KeyOp]| {
            ops.iter()
                .filter(|op| op.ret.is_some_and(|ret| ret < last))
                .count()
        };
        let mut chunk_len = certain(&ops).div_ceil(2);
        while chunk_len > 0 {
            let before = certain(&ops);
            let mut start = 0;
            self.gave_up = false;
            while start < certain(&ops) {
                self.attempt_steps_max =
                    (self.last_cost * ATTEMPT_FACTOR).clamp(ATTEMPT_STEPS_MIN, ATTEMPT_STEPS_MAX);
                let candidate = relax_range(&ops, last, start..start + chunk_len);
                if self.fails(&candidate) {
                    ops = candidate;
                } else {
                    start += chunk_len;
                }
                if self.spent >= self.limits.steps_max {
                    self.gave_up = true;
                    return ops;
                }
            }
            chunk_len = match chunk_len {
                1 if certain(&ops) < before => 1,
                1 => 0,
                _ => chunk_len / 2,
            };
        }
        ops
    }

    /// Returns the contents that the key can have before the last operation to return, given all
    /// others.
    fn could_hold(&mut self, prefix: &[KeyOp]) -> Option<BTreeSet<ContentId>> {
        let limits = Limits {
            steps_max: ATTEMPT_STEPS_MAX,
            ..self.limits
        };
        let KeyHistory {
            contents, initial, ..
        } = &mut *self.history;
        contents_before_last(prefix, *initial, contents, limits, &mut self.spent)
    }

    fn describe(
        &mut self,
        ops: &[KeyOp],
        is_shortest: bool,
        could_hold: Option<BTreeSet<ContentId>>,
    ) -> Option<Counterexample> {
        let needed: Vec<usize> = ops
            .iter()
            .filter(|op| op.ret.is_some())
            .map(|op| op.source)
            .collect();
        let last = ops
            .iter()
            .filter(|op| op.ret.is_some())
            .max_by_key(|op| op.ret)?;
        let unexplained = is_shortest.then_some(last.source);
        let contents = &mut self.history.contents;
        let observed: Vec<ContentId> = ops
            .iter()
            .filter(|op| op.ret.is_some())
            .filter_map(|op| observed(&op.action))
            .collect();
        let mut optional: Vec<usize> = ops
            .iter()
            .filter(|op| op.ret.is_none())
            .filter(|op| {
                observed
                    .iter()
                    .any(|content| could_supply(&op.action, *content, contents))
            })
            .map(|op| op.source)
            .collect();
        let optional_more = optional.len().saturating_sub(OPTIONAL_SHOWN_MAX);
        optional.drain(..optional_more);
        let is_least = is_shortest && !self.gave_up;
        Some(Counterexample {
            needed,
            unexplained,
            optional,
            optional_more,
            could_hold,
            is_least,
        })
    }
}

/// Returns the history as of event `end`: later calls are dropped, and later returns become
/// unknown.
fn prefix(ops: &[KeyOp], end: u32) -> Vec<KeyOp> {
    ops.iter()
        .filter(|op| op.call <= end)
        .filter_map(|op| match op.ret {
            Some(ret) if ret > end => relaxed(op),
            _ => Some(*op),
        })
        .collect()
}

/// Relaxes the certain operations that return before `last` and whose ordinal is in `which`.
fn relax_range(ops: &[KeyOp], last: u32, which: std::ops::Range<usize>) -> Vec<KeyOp> {
    let mut no = 0;
    ops.iter()
        .filter_map(|op| {
            if op.ret.is_none_or(|ret| ret >= last) {
                return Some(*op);
            }
            no += 1;
            if which.contains(&(no - 1)) {
                relaxed(op)
            } else {
                Some(*op)
            }
        })
        .collect()
}

fn relaxed(op: &KeyOp) -> Option<KeyOp> {
    Some(KeyOp {
        action: op.action.with_unknown_outcome()?,
        ret: None,
        ..*op
    })
}

fn observed(action: &Action) -> Option<ContentId> {
    match *action {
        Action::Read { content, .. } => Some(content),
        Action::Cas {
            condition: Condition::Content(content),
            result: CasResult::Matched(_),
            ..
        } => Some(content),
        Action::Incr { sum, .. } => sum,
        _ => None,
    }
}

/// Returns true if the write could contribute to `content`.
fn could_supply(action: &Action, content: ContentId, contents: &mut Contents) -> bool {
    match *action {
        Action::Put { content: made, .. } | Action::Cas { content: made, .. } => made == content,
        Action::Append { chunk, .. } => {
            let (whole, chunk) = (contents.bytes(content), contents.bytes(chunk));
            !chunk.is_empty()
                && whole
                    .windows(chunk.len())
                    .any(|chunk_len| chunk_len == chunk)
        }
        Action::Delete { .. } => content == ContentId::ABSENT,
        Action::Incr { .. } => true,
        Action::Read { .. } => false,
    }
}
