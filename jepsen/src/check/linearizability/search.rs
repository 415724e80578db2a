//! The linearizability search for one key's history.
//!
//! The algorithm is Wing and Gong's (1993) with Lowe's memoization (2017), as in Porcupine: *place*
//! operations into the linearization one at a time, each invoked before the first unplaced return;
//! remember every *position* (the placed operations and the key's state) that was tried; backtrack
//! at a dead end. A *certain* operation has a known outcome, and an *optional* one does not. The
//! search has these optimizations:
//!
//! - `lineage` first derives constraints on every linearization, which alone decides many
//!   histories.
//! - Observations (operations that change nothing) that match the state are placed immediately,
//!   without branching, because placing them early excludes no order.
//! - Only one operation per class of equal actions is tried (`timeline`), and a position that used
//!   fewer optional operations subsumes one that used more (`visited`).
//! - Positions that a later response contradicts are abandoned early (`pruning`).
//!
//! The search must not read a clock; it is limited by steps and bytes.

use std::collections::BTreeSet;

use super::content::{ContentId, Contents};
use super::dancing_links::DancingLinks;
use super::key_state::{Action, KeyState, Version};
use super::lineage::Lineage;
use super::model::KeyOp;
use super::pruning::{Pruner, Purpose, Remaining, Viability, can_be_contradicted};
use super::timeline::Timeline;
use super::visited::{Used, Visited};

/// The resource limits of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of steps. A step tries one operation and takes 20 to 500 ns.
    pub steps_max: u64,
    /// The approximate maximum size of the cached positions and values, in bytes.
    pub memory_bytes_max: usize,
}

/// The limit that ended a search without a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exhausted {
    /// The search reached [`Limits::steps_max`].
    Steps,
    /// The search reached [`Limits::memory_bytes_max`].
    Memory,
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) enum SearchResult {
    /// A linearization exists.
    Linearizable,
    /// No linearization exists.
    NotLinearizable,
    /// The search reached a limit.
    Undecided(Exhausted),
}

/// Searches for a linearization of `ops` from `initial`, and adds the cost to `steps`.
pub(in crate::check) fn decide(
    ops: &[KeyOp],
    initial: KeyState,
    contents: &mut Contents,
    limits: Limits,
    steps: &mut u64,
) -> SearchResult {
    *steps += ops.len() as u64;
    let Some(mut lineage) = Lineage::new(ops, initial.content, contents) else {
        let timeline = Timeline::new(ops);
        let mut search = Search::new(&timeline, None, contents, limits, Goal::Decide);
        let found = search.run(initial);
        *steps += search.steps;
        return found;
    };
    if lineage.contradicts() {
        return SearchResult::NotLinearizable;
    }
    let timeline = Timeline::new(&lineage.simplify(ops));
    contents.restrict(Some(lineage.take_edges()));
    let mut search = Search::new(&timeline, Some(&lineage), contents, limits, Goal::Decide);
    let found = search.run(initial);
    *steps += search.steps;
    contents.restrict(None);
    found
}

/// Returns every content that the key can have just before the operation that returns last, given
/// all other operations. Returns `None` if the search reaches a limit.
pub(in crate::check) fn contents_before_last(
    ops: &[KeyOp],
    initial: KeyState,
    contents: &mut Contents,
    limits: Limits,
    steps: &mut u64,
) -> Option<BTreeSet<ContentId>> {
    let timeline = Timeline::new(ops);
    let mut search = Search::new(&timeline, None, contents, limits, Goal::Survey);
    let found = search.run(initial);
    *steps += search.steps;
    (found == SearchResult::NotLinearizable).then_some(search.surveyed)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// The search stops at the first linearization that it finds.
    Decide,
    /// The search collects every content that the key can have before the operation that returns
    /// last. It never places that operation.
    Survey,
}

/// An operation that the search can place next.
#[derive(Clone, Copy, Debug)]
enum Choice {
    /// An operation with a known outcome, by its index in return order.
    Certain(u32),
    /// The earliest unused operation with an unknown outcome in the class with this index.
    Optional(u32),
}

/// A position on the search stack, with its untried choices.
#[derive(Debug)]
struct Frame {
    state: KeyState,
    first: u32,
    viability: Viability,
    /// The number of operations that were placed when the search entered this position.
    trail_len: usize,
    /// The start of this position's untried choices in `choices`.
    choices_start: usize,
    /// True once the operations with unknown outcomes have been added to the choices, which happens
    /// after all other choices have failed.
    optional_listed: bool,
}

/// The result of entering a search position: the linearization is complete, the position is a dead
/// end, or it has choices to try.
enum EnterResult {
    Done,
    DeadEnd,
    Branch,
}

struct Search<'a> {
    timeline: &'a Timeline,
    lineage: Option<&'a Lineage>,
    /// True if a put of [`ContentId::OTHER`] over the same content is unobservable, so that it can
    /// be placed like an observation.
    places_other_eagerly: bool,
    contents: &'a mut Contents,
    limits: Limits,
    goal: Goal,
    pruner: Pruner,
    visited: Visited,
    /// The operations with a known outcome that are not yet in the linearization, in call order.
    unplaced: DancingLinks,
    /// The operations in `unplaced`, with one list per class of equal operations.
    members: DancingLinks,
    /// The operations in `unplaced` that report a version, in version order.
    versions: DancingLinks,
    placed: Vec<bool>,
    /// For each class of equal operations, the number of its members with an unknown outcome that
    /// are in the linearization.
    used: Vec<u32>,
    /// The sparse form of `used`.
    used_set: Used,
    /// All placed operations in order, for backtracking.
    trail: Vec<Choice>,
    choices: Vec<(Choice, KeyState)>,
    frames: Vec<Frame>,
    surveyed: BTreeSet<ContentId>,
    position: Vec<u64>,
    contents_at_start: usize,
    steps: u64,
}

/// Returns true if the action always produces a content that no response mentions.
const fn leads_to_other(action: &Action) -> bool {
    matches!(
        action,
        Action::Put {
            content: ContentId::OTHER,
            ..
        }
    )
}

/// The memory overhead of an interned value in bytes, excluding the data that it shares with the
/// history.
const CONTENT_BYTES: usize = 192;

impl<'a> Search<'a> {
    fn new(
        timeline: &'a Timeline,
        lineage: Option<&'a Lineage>,
        contents: &'a mut Contents,
        limits: Limits,
        goal: Goal,
    ) -> Self {
        let entries = timeline.certain.len() as u32;
        // A survey finds the possible responses of the last operation, so it ignores the actual
        // one.
        let needing = match goal {
            Goal::Decide => timeline.certain.len(),
            Goal::Survey => timeline.certain.len().saturating_sub(1),
        };
        let members: Vec<_> = timeline
            .classes
            .iter()
            .map(|class| class.certain.clone())
            .collect();
        Self {
            pruner: Pruner::new(timeline, lineage, needing, contents),
            lineage,
            places_other_eagerly: lineage.is_some()
                && !timeline
                    .classes
                    .iter()
                    .any(|class| can_be_contradicted(&class.action)),
            contents_at_start: contents.count(),
            contents,
            limits,
            goal,
            visited: Visited::default(),
            unplaced: DancingLinks::new(entries, std::slice::from_ref(&timeline.by_call)),
            members: DancingLinks::new(entries, &members),
            versions: DancingLinks::new(entries, std::slice::from_ref(&timeline.by_version)),
            placed: vec![false; timeline.certain.len()],
            used: vec![0; timeline.classes.len()],
            used_set: Vec::new(),
            trail: Vec::new(),
            choices: Vec::new(),
            frames: Vec::new(),
            surveyed: BTreeSet::new(),
            position: Vec::new(),
            steps: 0,
            timeline,
        }
    }

    fn run(&mut self, initial: KeyState) -> SearchResult {
        if let EnterResult::Done = self.enter(initial, 0) {
            return SearchResult::Linearizable;
        }
        while let Some(frame) = self.frames.last() {
            if self.steps >= self.limits.steps_max {
                return SearchResult::Undecided(Exhausted::Steps);
            }
            if self.memory_bytes() >= self.limits.memory_bytes_max {
                return SearchResult::Undecided(Exhausted::Memory);
            }
            let (trail_len, choices_start) = (frame.trail_len, frame.choices_start);
            let optional_listed = frame.optional_listed;
            self.backtrack_to(trail_len);
            if self.choices.len() > choices_start {
                if let Some((choice, after)) = self.choices.pop()
                    && let EnterResult::Done = self.try_choice(choice, after)
                {
                    return SearchResult::Linearizable;
                }
            } else if optional_listed {
                self.frames.pop();
            } else {
                self.list_optional();
            }
        }
        SearchResult::NotLinearizable
    }

    fn memory_bytes(&self) -> usize {
        self.visited.bytes() + (self.contents.count() - self.contents_at_start) * CONTENT_BYTES
    }

    fn try_choice(&mut self, choice: Choice, after: KeyState) -> EnterResult {
        let Some(frame) = self.frames.last() else {
            return EnterResult::DeadEnd;
        };
        let (before, first) = (frame.state, frame.first);
        self.place(choice);
        let class = match choice {
            Choice::Certain(id) => self.timeline.certain[id as usize].class,
            Choice::Optional(class) => class,
        };
        if self
            .pruner
            .is_supplied(class, before.content, after.content)
        {
            self.enter(after, first)
        } else {
            EnterResult::DeadEnd
        }
    }

    /// Enters a search position: places the operations that need no branching, then lists the
    /// operations with a known outcome that could come next.
    fn enter(&mut self, state: KeyState, first: u32) -> EnterResult {
        let first = self.place_observations(state, first);
        if first as usize == self.placed.len() {
            return EnterResult::Done;
        }
        let viability = self.viability(state, first);
        if viability == Viability::DeadEnd || self.was_tried(state, first) {
            return EnterResult::DeadEnd;
        }
        if self.is_last(first) {
            self.surveyed.insert(state.content);
        }
        self.frames.push(Frame {
            state,
            first,
            viability,
            trail_len: self.trail.len(),
            choices_start: self.choices.len(),
            optional_listed: false,
        });
        self.list_certain(state, first, viability);
        EnterResult::Branch
    }

    /// Returns true if the goal is a survey and `id` is the operation that returns last, which a
    /// survey never places.
    fn is_last(&self, id: u32) -> bool {
        self.goal == Goal::Survey && id as usize + 1 == self.placed.len()
    }

    /// Places the observations that match `state`. Returns the first unplaced operation in return
    /// order.
    fn place_observations(&mut self, state: KeyState, mut first: u32) -> u32 {
        loop {
            while self.placed.get(first as usize) == Some(&true) {
                first += 1;
            }
            let Some(bound) = self.timeline.certain.get(first as usize) else {
                return first;
            };
            let mut at = self.unplaced.first(0);
            while let Some(id) = at {
                at = self.unplaced.after(id);
                let op = &self.timeline.certain[id as usize];
                if op.call > bound.ret {
                    break;
                }
                let free = op.action.is_observation()
                    || (self.places_other_eagerly && leads_to_other(&op.action));
                if free && !self.is_last(id) {
                    self.steps += 1;
                    if op.action.step(state, self.contents) == Some(state) {
                        self.place(Choice::Certain(id));
                    }
                }
            }
            if !self.placed[first as usize] {
                return first;
            }
        }
    }

    fn viability(&mut self, state: KeyState, first: u32) -> Viability {
        if state.version != Version::Untracked
            && let Some(lowest) = self.versions.first(0)
            && !self.is_last(lowest)
        {
            let action = self.timeline.certain[lowest as usize].action;
            let reported = action.reported_version().unwrap_or(u64::MAX);
            let floor = state.version.floor();
            if reported < floor || (reported == floor && !action.is_observation()) {
                return Viability::DeadEnd;
            }
        }
        let remaining = Remaining {
            timeline: self.timeline,
            unplaced: &self.unplaced,
            members: &self.members,
            used: &self.used,
            placed: &self.placed,
        };
        self.pruner
            .viability(state, first, &remaining, self.contents)
    }

    fn was_tried(&mut self, state: KeyState, first: u32) -> bool {
        self.position.clear();
        self.position
            .push(u64::from(first) << 32 | u64::from(state.content.get()));
        match state.version {
            Version::Untracked => {}
            Version::Known(version) => self.position.extend([0, version]),
            Version::AtLeast(bound) => self.position.extend([1, bound]),
        }
        let mask = self.position.len();
        self.position.resize(mask + self.timeline.mask_words, 0);
        let bound = self.timeline.certain[first as usize].ret;
        let mut at = self.unplaced.first(0);
        while let Some(id) = at {
            let op = &self.timeline.certain[id as usize];
            if op.call > bound {
                break;
            }
            self.position[mask + (op.slot / 64) as usize] |= 1 << (op.slot % 64);
            at = self.unplaced.after(id);
        }
        self.visited
            .was_tried(&self.position, &self.used_set, &mut self.steps)
    }

    fn list_certain(&mut self, state: KeyState, first: u32, viability: Viability) {
        let start = self.choices.len();
        let bound = self.timeline.certain[first as usize].ret;
        let mut at = self.unplaced.first(0);
        while let Some(id) = at {
            let op = &self.timeline.certain[id as usize];
            if op.call > bound {
                break;
            }
            at = self.unplaced.after(id);
            if self.is_last(id) || !self.may_follow(&op.action, state, viability) {
                continue;
            }
            self.steps += 1;
            if let Some(after) = op.action.step(state, self.contents) {
                self.choices.push((Choice::Certain(id), after));
            }
        }
        self.keep_one_per_class(start);
    }

    /// Keeps one choice per class, sorted so that the earliest return is popped first.
    fn keep_one_per_class(&mut self, start: usize) {
        let certain = &self.timeline.certain;
        let id = |choice: &(Choice, KeyState)| match choice.0 {
            Choice::Certain(id) | Choice::Optional(id) => id,
        };
        let class = |choice: &(Choice, KeyState)| certain[id(choice) as usize].class;
        let choices = &mut self.choices[start..];
        choices.sort_unstable_by_key(|choice| (class(choice), id(choice)));
        let mut kept = 0;
        for index in 0..choices.len() {
            if kept == 0 || class(&choices[kept - 1]) != class(&choices[index]) {
                choices.swap(kept, index);
                kept += 1;
            }
        }
        choices[..kept].sort_unstable_by_key(|choice| std::cmp::Reverse(id(choice)));
        self.choices.truncate(start + kept);
    }

    /// Adds the operations with unknown outcomes that could come next to the choices of the top
    /// frame.
    fn list_optional(&mut self) {
        let Some(frame) = self.frames.last_mut() else {
            return;
        };
        frame.optional_listed = true;
        let (state, first, viability) = (frame.state, frame.first, frame.viability);
        let bound = self.timeline.certain[first as usize].ret;
        let purpose = match self.goal {
            // A survey needs every possible content, whether or not a response depends on it.
            Goal::Survey => Purpose::Any,
            Goal::Decide => {
                let remaining = Remaining {
                    timeline: self.timeline,
                    unplaced: &self.unplaced,
                    members: &self.members,
                    used: &self.used,
                    placed: &self.placed,
                };
                self.pruner.purpose(state, first, &remaining, self.contents)
            }
        };
        for class in &self.timeline.optional_classes {
            let info = &self.timeline.classes[*class as usize];
            let next = info.optional.get(self.used[*class as usize] as usize);
            let certain = self.members.first(*class);
            let certain_first = certain.is_some_and(|id| {
                !self.is_last(id) && self.timeline.certain[id as usize].call < bound
            });
            if certain_first
                || next.is_none_or(|call| *call > bound)
                || !self.may_follow(&info.action, state, viability)
            {
                continue;
            }
            self.steps += 1;
            if let Some(after) = info.action.step(state, self.contents)
                && after != state
                && self.pruner.serves(&purpose, after.content, self.contents)
            {
                self.choices.push((Choice::Optional(*class), after));
            }
        }
    }

    fn may_follow(&mut self, action: &Action, state: KeyState, viability: Viability) -> bool {
        let Action::Append { chunk, .. } = *action else {
            return true;
        };
        match (
            self.lineage.and_then(|lineage| lineage.pin(chunk)),
            viability,
        ) {
            (Some(before), _) => {
                let lens = [before, state.content].map(|content| self.contents.len(content));
                before == state.content || lens == [0, 0]
            }
            (None, Viability::PrefixOf(whole)) => {
                self.contents.continues_with(whole, state.content, chunk)
            }
            (None, Viability::Open | Viability::DeadEnd) => true,
        }
    }

    fn place(&mut self, choice: Choice) {
        match choice {
            Choice::Certain(id) => {
                self.unplaced.remove(id);
                self.members.remove(id);
                self.versions.remove(id);
                self.placed[id as usize] = true;
                self.pruner
                    .place(id, self.timeline.certain[id as usize].class);
            }
            Choice::Optional(class) => {
                self.used[class as usize] += 1;
                self.pruner.place_optional(class);
                match self
                    .used_set
                    .binary_search_by_key(&class, |(class, _)| *class)
                {
                    Ok(at) => self.used_set[at].1 += 1,
                    Err(at) => self.used_set.insert(at, (class, 1)),
                }
            }
        }
        self.trail.push(choice);
    }

    fn backtrack_to(&mut self, len: usize) {
        while self.trail.len() > len {
            match self.trail.pop() {
                Some(Choice::Certain(id)) => {
                    self.versions.restore(id);
                    self.members.restore(id);
                    self.unplaced.restore(id);
                    self.placed[id as usize] = false;
                    self.pruner
                        .unplace(id, self.timeline.certain[id as usize].class);
                }
                Some(Choice::Optional(class)) => {
                    self.used[class as usize] -= 1;
                    self.pruner.unplace_optional(class);
                    if let Ok(at) = self
                        .used_set
                        .binary_search_by_key(&class, |(class, _)| *class)
                    {
                        self.used_set[at].1 -= 1;
                        if self.used_set[at].1 == 0 {
                            self.used_set.remove(at);
                        }
                    }
                }
                None => return,
            }
        }
    }
}
