//! Search pruning: detects early that a partial linearization cannot be completed.
//!
//! Each rule is a necessary condition for success, so pruning must never change a verdict.
//!
//! An operation is *placed* once it is in the partial linearization. Its *need* is the content that
//! the key must have had before it, according to its response; a *producer* is a write that could
//! create that content. The `timeline` module defines *certain*, *optional* and *class*.
//!
//! - **Supply**: prune if an unplaced operation needs `v`, the key does not have `v`, and no
//!   producer of `v` is left.
//! - **Next need**: the same for the first need in return order, counting only producers that were
//!   invoked before it returned.
//! - **Prefix**: with appends, the content must be a prefix of the next need, unless a write of the
//!   entire value can still come in between.
//! - **Version**: versions only increase, so the lowest version that an unplaced operation reports
//!   must still be reachable.
//! - **Purpose**: an optional write is placed only if something can depend on it: a need that it
//!   satisfies or is a prefix of, another optional write that is conditional on it, or a response
//!   that the current content contradicts. The dependent operation must be the next need or precede
//!   it: a write that is overwritten earlier was never observed and can be omitted.

use super::content::{ContentId, Contents};
use super::dancing_links::DancingLinks;
use super::key_state::{Action, CasResult, Condition, KeyState};
use super::lineage::{Lineage, needed};
use super::timeline::Timeline;
use crate::check::fixed_map::FixedMap;

/// The maximum number of needed contents that are tracked for one class of equal writes. A class
/// that could produce more is treated as able to produce any content.
const SUPPLIES_MAX: usize = 64;

/// The contents that unplaced operations still need, and the writes that could produce them.
#[derive(Debug)]
pub(in crate::check) struct Pruner {
    /// The distinct contents that responses show the key had before their operations (the needs).
    contents: Vec<ContentId>,
    /// The index of each content in `contents`.
    index: FixedMap<u32, u32>,
    /// For each operation with a known outcome, the index in `contents` of its needed content.
    need_of: Vec<Option<u32>>,
    /// For each class, the index in `contents` of the content that its optional operation needs, if
    /// that operation must take effect.
    need_of_optional: Vec<Option<u32>>,
    /// For each index in return order, the first operation from there on that needs a specific
    /// content.
    next_needing: Vec<u32>,
    /// For each entry of `contents`, the number of unplaced operations that need it. `producers`
    /// counts the unplaced operations that could produce it.
    needed: Vec<u32>,
    producers: Vec<u32>,
    /// For each class, the indices in `contents` that its writes could produce; `None` means any.
    supplies: Vec<Option<Vec<u32>>>,
    /// The number of unplaced operations that could produce any content.
    wildcard_producers: u32,
    /// For each entry of `contents`, the classes that could produce it, except `wildcard_classes`.
    producer_classes: Vec<Vec<u32>>,
    /// The classes that could produce any content.
    wildcard_classes: Vec<u32>,
    /// The classes that set the entire value, with that value. `None` unless the history has
    /// appends and no increments.
    resets: Option<Vec<(u32, ContentId)>>,
    /// For each entry of `contents`, the cached classes in `resets` whose value is a prefix of it.
    bases: Vec<Option<Vec<u32>>>,
    /// True if the history has appends.
    has_appends: bool,
    /// True if the history has increments, so that any write may contribute to any sum.
    has_increments: bool,
    /// The classes of optional writes that are conditional on a content, with that content.
    conditional: Vec<(u32, ContentId)>,
    /// The classes of optional writes that are conditional on a version, which any write can
    /// create.
    by_version: Vec<u32>,
}

/// The condition under which a write with an unknown outcome is worth adding to the linearization.
#[derive(Debug)]
pub(in crate::check) enum Purpose {
    /// Any write may be useful.
    Any,
    /// The write must produce one of these contents or, if the history has appends, a prefix of
    /// one.
    Towards(Vec<ContentId>),
}

/// The search's view of the unplaced operations.
pub(in crate::check) struct Remaining<'a> {
    pub(in crate::check) timeline: &'a Timeline,
    /// The operations with a known outcome that are not yet in the linearization, in call order.
    pub(in crate::check) unplaced: &'a DancingLinks,
    /// The operations in `unplaced`, with one list per class of equal operations.
    pub(in crate::check) members: &'a DancingLinks,
    /// For each class, the number of its operations with an unknown outcome in the linearization.
    pub(in crate::check) used: &'a [u32],
    pub(in crate::check) placed: &'a [bool],
}

impl Remaining<'_> {
    /// Returns true if an unplaced operation of `class` was invoked before the event `event_no`.
    fn any_called_before(&self, class: u32, event_no: u32) -> bool {
        let certain = self.members.first(class);
        let optional = &self.timeline.classes[class as usize].optional;
        certain.is_some_and(|id| self.timeline.certain[id as usize].call < event_no)
            || optional
                .get(self.used[class as usize] as usize)
                .is_some_and(|call| *call < event_no)
    }
}

/// The result of applying the pruning rules to a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) enum Viability {
    /// Some response can no longer be explained.
    DeadEnd,
    /// No rule prunes the state or restricts the next step.
    Open,
    /// The search may continue, but the next append must keep the value a prefix of this content.
    PrefixOf(ContentId),
}

impl Pruner {
    /// Collects the needs from the responses of the first `needing` certain operations in return
    /// order.
    pub(in crate::check) fn new(
        timeline: &Timeline,
        lineage: Option<&Lineage>,
        needing: usize,
        contents: &mut Contents,
    ) -> Self {
        // A sum implies the previous content only if every content is a canonical decimal number.
        let sums_imply_content = timeline.classes.iter().all(|class| {
            matches!(
                class.action,
                Action::Read { .. } | Action::Incr { .. } | Action::Delete { .. }
            )
        });
        let mut index: FixedMap<u32, u32> = FixedMap::default();
        let mut needs: Vec<ContentId> = Vec::new();
        let mut needed: Vec<u32> = Vec::new();
        let mut note = |content: ContentId| {
            let need = *index.entry(content.get()).or_insert_with(|| {
                needs.push(content);
                needed.push(0);
                needs.len() as u32 - 1
            });
            needed[need as usize] += 1;
            need
        };
        // A pinned append needs the content before it, unless that is empty.
        let pin = |action: &Action, contents: &Contents| match (lineage, *action) {
            (Some(lineage), Action::Append { chunk, .. }) => lineage
                .pin(chunk)
                .filter(|before| contents.len(*before) > 0),
            _ => None,
        };
        let mut need_of = Vec::with_capacity(timeline.certain.len());
        for (rank, op) in timeline.certain.iter().enumerate() {
            let observed = if rank < needing {
                need(&op.action, sums_imply_content, contents)
            } else {
                None
            };
            need_of.push(
                observed
                    .or_else(|| pin(&op.action, contents))
                    .map(&mut note),
            );
        }
        // A pinned item is appended once, so its class has one operation, which must take effect
        // even if it is optional.
        let need_of_optional = timeline
            .classes
            .iter()
            .map(|class| {
                let before = (!class.optional.is_empty()).then(|| pin(&class.action, contents));
                before.flatten().map(&mut note)
            })
            .collect();
        let mut next_needing = vec![timeline.certain.len() as u32; timeline.certain.len() + 1];
        for rank in (0..timeline.certain.len()).rev() {
            next_needing[rank] = match need_of[rank] {
                Some(_) => rank as u32,
                None => next_needing[rank + 1],
            };
        }
        let mut pruner = Self {
            bases: vec![None; needs.len()],
            producers: vec![0; needs.len()],
            producer_classes: vec![Vec::new(); needs.len()],
            contents: needs,
            index,
            need_of,
            need_of_optional,
            next_needing,
            needed,
            supplies: Vec::with_capacity(timeline.classes.len()),
            wildcard_producers: 0,
            wildcard_classes: Vec::new(),
            resets: resets(timeline),
            has_appends: timeline
                .classes
                .iter()
                .any(|class| matches!(class.action, Action::Append { .. })),
            has_increments: timeline
                .classes
                .iter()
                .any(|class| matches!(class.action, Action::Incr { .. })),
            conditional: conditional(timeline),
            by_version: by_version(timeline),
        };
        pruner.count_supplies(timeline, contents);
        pruner
    }

    fn count_supplies(&mut self, timeline: &Timeline, contents: &mut Contents) {
        let by_suffix = self.needs_by_appended_suffix(timeline, contents);
        for (class, no) in timeline.classes.iter().zip(0u32..) {
            let fixed = |content: ContentId| {
                self.index
                    .get(&content.get())
                    .copied()
                    .into_iter()
                    .collect()
            };
            let supplies: Option<Vec<u32>> = match class.action {
                _ if class.action.is_observation() => Some(Vec::new()),
                Action::Put { content, .. } | Action::Cas { content, .. } => Some(fixed(content)),
                Action::Delete { .. } => Some(fixed(ContentId::ABSENT)),
                Action::Incr { sum: Some(sum), .. } => Some(fixed(sum)),
                Action::Incr { sum: None, .. } => None,
                Action::Append { chunk, .. } if contents.len(chunk) == 0 => None,
                Action::Append { chunk, .. } => {
                    Some(by_suffix.get(&chunk.get()).cloned().unwrap_or_default())
                }
                Action::Read { .. } => Some(Vec::new()),
            };
            let supplies = supplies.filter(|supplies| supplies.len() <= SUPPLIES_MAX);
            let members = (class.certain.len() + class.optional.len()) as u32;
            match &supplies {
                Some(supplies) => {
                    for need in supplies {
                        self.producers[*need as usize] += members;
                        self.producer_classes[*need as usize].push(no);
                    }
                }
                None => {
                    self.wildcard_producers += members;
                    self.wildcard_classes.push(no);
                }
            }
            self.supplies.push(supplies);
        }
    }

    /// Returns, for each appended chunk, the needs that end with it.
    fn needs_by_appended_suffix(
        &self,
        timeline: &Timeline,
        contents: &mut Contents,
    ) -> FixedMap<u32, Vec<u32>> {
        let mut chunks_by_len: std::collections::BTreeMap<usize, FixedMap<u32, ()>> =
            std::collections::BTreeMap::new();
        for class in &timeline.classes {
            if let Action::Append { chunk, .. } = class.action {
                chunks_by_len
                    .entry(contents.len(chunk))
                    .or_default()
                    .insert(chunk.get(), ());
            }
        }
        let mut ends: FixedMap<u32, Vec<u32>> = FixedMap::default();
        for (content, need) in self.contents.iter().zip(0u32..) {
            let bytes = contents.bytes(*content);
            for (len, chunks) in chunks_by_len
                .iter()
                .filter(|(len, _)| (1..=bytes.len()).contains(*len))
            {
                if let Some(chunk) = contents.find(&bytes[bytes.len() - *len..])
                    && chunks.contains_key(&chunk.get())
                {
                    ends.entry(chunk.get()).or_default().push(need);
                }
            }
        }
        ends
    }

    /// Updates the counts after operation `id`, whose outcome is known, joined the linearization.
    pub(in crate::check) fn place(&mut self, id: u32, class: u32) {
        if let Some(need) = self.need_of[id as usize] {
            self.needed[need as usize] -= 1;
        }
        self.remove_producer(class);
    }

    /// Undoes [`Pruner::place`].
    pub(in crate::check) fn unplace(&mut self, id: u32, class: u32) {
        if let Some(need) = self.need_of[id as usize] {
            self.needed[need as usize] += 1;
        }
        self.restore_producer(class);
    }

    /// Updates the counts after a write of `class` with an unknown outcome was linearized.
    pub(in crate::check) fn place_optional(&mut self, class: u32) {
        if let Some(need) = self.need_of_optional[class as usize] {
            self.needed[need as usize] -= 1;
        }
        self.remove_producer(class);
    }

    /// Undoes [`Pruner::place_optional`].
    pub(in crate::check) fn unplace_optional(&mut self, class: u32) {
        if let Some(need) = self.need_of_optional[class as usize] {
            self.needed[need as usize] += 1;
        }
        self.restore_producer(class);
    }

    fn remove_producer(&mut self, class: u32) {
        match &self.supplies[class as usize] {
            Some(supplies) => {
                for need in supplies {
                    self.producers[*need as usize] -= 1;
                }
            }
            None => self.wildcard_producers -= 1,
        }
    }

    fn restore_producer(&mut self, class: u32) {
        match &self.supplies[class as usize] {
            Some(supplies) => {
                for need in supplies {
                    self.producers[*need as usize] += 1;
                }
            }
            None => self.wildcard_producers += 1,
        }
    }

    /// Applies the *supply* rule after an operation of `class` changed the content from `before` to
    /// `after`. Returns false if a content that is still needed can no longer be produced.
    pub(in crate::check) fn is_supplied(
        &self,
        class: u32,
        before: ContentId,
        after: ContentId,
    ) -> bool {
        if self.wildcard_producers > 0 || before == after {
            return true;
        }
        let starved = |need: u32| {
            self.needed[need as usize] > 0
                && self.producers[need as usize] == 0
                && self.contents[need as usize] != after
        };
        let left = self.index.get(&before.get()).copied();
        let used = self.supplies[class as usize].iter().flatten().copied();
        !left.into_iter().chain(used).any(starved)
    }

    /// Checks that the content which the next response needs can still be reached from `state` (the
    /// *next need* and *prefix* rules). `first` is the first unplaced operation in return order.
    pub(in crate::check) fn viability(
        &mut self,
        state: KeyState,
        first: u32,
        remaining: &Remaining<'_>,
        contents: &mut Contents,
    ) -> Viability {
        let next = self.next_needing(first, remaining);
        let Some(Some(need)) = self.need_of.get(next as usize).copied() else {
            return Viability::Open;
        };
        let content = self.contents[need as usize];
        let before = remaining.timeline.certain[next as usize].ret;
        let comes = |class: &u32| remaining.any_called_before(*class, before);
        if content != state.content
            && !self.wildcard_classes.iter().any(comes)
            && !self.producer_classes[need as usize].iter().any(comes)
        {
            return Viability::DeadEnd;
        }
        if content == ContentId::ABSENT || self.resets.is_none() {
            return Viability::Open;
        }
        if self.bases(need, contents).iter().any(comes) {
            return Viability::Open;
        }
        if contents.is_prefix(state.content, content) {
            Viability::PrefixOf(content)
        } else {
            Viability::DeadEnd
        }
    }

    /// Returns the first unplaced operation from `first` on, in return order, that needs a content.
    fn next_needing(&self, first: u32, remaining: &Remaining<'_>) -> u32 {
        let mut next = self.next_needing[first as usize];
        while remaining.placed.get(next as usize) == Some(&true) {
            next = self.next_needing[next as usize + 1];
        }
        next
    }

    /// Returns the condition under which a write with an unknown outcome could affect an upcoming
    /// response (the *purpose* rule).
    pub(in crate::check) fn purpose(
        &self,
        state: KeyState,
        first: u32,
        remaining: &Remaining<'_>,
        contents: &mut Contents,
    ) -> Purpose {
        if self.has_increments {
            return Purpose::Any;
        }
        let next = self.next_needing(first, remaining);
        let before = remaining
            .timeline
            .certain
            .get(next as usize)
            .map_or(u32::MAX, |op| op.ret);
        let mut towards = Vec::new();
        let mut at = remaining.unplaced.first(0);
        while let Some(id) = at {
            at = remaining.unplaced.after(id);
            let op = &remaining.timeline.certain[id as usize];
            if op.call > before {
                break;
            }
            if let Some(need) = self.need_of[id as usize] {
                towards.push(self.contents[need as usize]);
            }
            match contradicts(&op.action) {
                Contradicts::Nothing => {}
                // Later appends can turn the current content into the contradicting one.
                Contradicts::Content(content)
                    if self.has_appends && contents.is_prefix(state.content, content) =>
                {
                    return Purpose::Any;
                }
                Contradicts::Content(content) if content != state.content => {}
                Contradicts::Content(_) | Contradicts::Version => return Purpose::Any,
            }
        }
        if self
            .by_version
            .iter()
            .any(|class| remaining.any_called_before(*class, before))
        {
            return Purpose::Any;
        }
        let conditional = self.conditional.iter().filter_map(|(class, content)| {
            remaining
                .any_called_before(*class, before)
                .then_some(*content)
        });
        towards.extend(conditional);
        towards.sort_unstable();
        towards.dedup();
        Purpose::Towards(towards)
    }

    /// Returns true if a write that produces `content` serves `purpose`.
    pub(in crate::check) fn serves(
        &self,
        purpose: &Purpose,
        content: ContentId,
        contents: &mut Contents,
    ) -> bool {
        match purpose {
            Purpose::Any => true,
            Purpose::Towards(towards) => towards.iter().any(|whole| {
                *whole == content || (self.has_appends && contents.is_prefix(content, *whole))
            }),
        }
    }

    fn bases(&mut self, need: u32, contents: &mut Contents) -> &[u32] {
        let whole = self.contents[need as usize];
        let resets = self.resets.as_deref().unwrap_or_default();
        self.bases[need as usize].get_or_insert_with(|| {
            resets
                .iter()
                .filter(|(_, value)| contents.is_prefix(*value, whole))
                .map(|(class, _)| *class)
                .collect()
        })
    }
}

/// Returns the content that the key must have had before an operation with a known outcome,
/// according to its response.
fn need(action: &Action, sums_imply_content: bool, contents: &mut Contents) -> Option<ContentId> {
    match *action {
        Action::Incr {
            by, sum: Some(sum), ..
        } if sums_imply_content => {
            // A previous value of 0 may also mean that the key was absent.
            let before = contents
                .integer_of(sum)?
                .checked_sub(by)
                .filter(|before| *before != 0)?;
            Some(contents.integer(before))
        }
        _ => needed(action),
    }
}

/// The states that rule out an operation's response, other than by lacking the content it needs.
enum Contradicts {
    Nothing,
    Content(ContentId),
    /// The key's version decides whether the response is possible.
    Version,
}

/// Returns true if the operation's response rules out some content or version, other than by
/// needing one specific content.
pub(in crate::check) fn can_be_contradicted(action: &Action) -> bool {
    !matches!(contradicts(action), Contradicts::Nothing)
}

fn contradicts(action: &Action) -> Contradicts {
    match *action {
        Action::Cas {
            condition: Condition::Version(_),
            ..
        } => Contradicts::Version,
        // An optional write may have created a version that no certain write created.
        Action::Cas {
            result: CasResult::Mismatch(Some(_)),
            ..
        } => Contradicts::Version,
        Action::Cas {
            condition: Condition::Content(content),
            result: CasResult::Mismatch(None),
            ..
        } => Contradicts::Content(content),
        Action::Delete {
            existed: Some(true),
            ..
        } => Contradicts::Content(ContentId::ABSENT),
        _ => Contradicts::Nothing,
    }
}

fn conditional(timeline: &Timeline) -> Vec<(u32, ContentId)> {
    let condition = |class: &u32| match timeline.classes[*class as usize].action {
        Action::Cas {
            condition: Condition::Content(content),
            ..
        } => Some((*class, content)),
        _ => None,
    };
    timeline
        .optional_classes
        .iter()
        .filter_map(condition)
        .collect()
}

fn by_version(timeline: &Timeline) -> Vec<u32> {
    let named = |class: &u32| {
        let action = timeline.classes[*class as usize].action;
        matches!(
            action,
            Action::Cas {
                condition: Condition::Version(_),
                ..
            }
        )
    };
    timeline
        .optional_classes
        .iter()
        .copied()
        .filter(named)
        .collect()
}

fn resets(timeline: &Timeline) -> Option<Vec<(u32, ContentId)>> {
    let acts = || timeline.classes.iter().map(|class| class.action);
    if !acts().any(|action| matches!(action, Action::Append { .. }))
        || acts().any(|action| matches!(action, Action::Incr { .. }))
    {
        return None;
    }
    let resets = acts()
        .zip(0u32..)
        .filter_map(|(action, class)| match action {
            _ if action.is_observation() => None,
            Action::Put { content, .. } | Action::Cas { content, .. } => Some((class, content)),
            Action::Delete { .. } => Some((class, ContentId::ABSENT)),
            Action::Read { .. } | Action::Incr { .. } | Action::Append { .. } => None,
        });
    Some(resets.collect())
}
