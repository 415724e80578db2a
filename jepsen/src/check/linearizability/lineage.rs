//! Lineage analysis: traces each content in a response back to the writes that can have produced
//! it.
//!
//! The *lineage* of a content consists of the appends that could have built it and the writes that
//! could have started it; an *item* is the byte string of one append. Tracing the lineages before
//! the search yields three facts about every linearization:
//!
//! - No response distinguishes contents outside these lineages, so they are merged into
//!   [`ContentId::OTHER`], and the writes that produce only them form one class.
//! - An append is *pinned* to the content before it if its item is appended only once and it is the
//!   only way to produce an observed content.
//! - An observed content that can be produced only once exists for one interval, so the responses
//!   that show it define a *zone* in which the key certainly had it. Zones cannot overlap, and no
//!   operation that contradicts a content fits inside its zone (Gibbons and Korach, 1997).
//!
//! The analysis is skipped for histories with increments or with too many lineages.

use std::collections::BTreeMap;

use super::content::{ContentId, Contents};
use super::key_state::{Action, CasResult, Condition};
use super::model::KeyOp;
use crate::check::fixed_map::FixedMap;

/// The maximum number of traced contents per operation, beyond which the analysis is skipped. An
/// unambiguous history needs about one.
const TRACED_PER_OP_MAX: usize = 16;

/// The lineages of the contents that occur in responses.
#[derive(Debug)]
pub(in crate::check) struct Lineage {
    /// Maps (content, item) to the content after the append, within the lineages.
    edges: FixedMap<(u32, u32), ContentId>,
    /// All contents in the lineages.
    traced: FixedMap<u32, Traced>,
    /// The number of operations that append each item (byte string), by the item's content id.
    items: FixedMap<u32, u32>,
    /// The content that the key must have had before each pinned item was appended, by the item's
    /// content id.
    pins: FixedMap<u32, ContentId>,
    /// The contents that are produced exactly once, each with its item if an append produces it.
    produced_once: Vec<(ContentId, Option<u32>)>,
    contradiction: bool,
}

#[derive(Debug, Default)]
struct Traced {
    /// The appends that could have produced the content, as (item, previous content).
    appends: Vec<(ContentId, ContentId)>,
    /// The number of operations that set the entire value to the content.
    setters: u32,
}

impl Lineage {
    /// Traces the contents that `ops` mention. Returns `None` if the analysis does not apply.
    pub(in crate::check) fn new(
        ops: &[KeyOp],
        initial: ContentId,
        contents: &mut Contents,
    ) -> Option<Self> {
        let mut lineage = Self {
            edges: FixedMap::default(),
            traced: FixedMap::default(),
            items: FixedMap::default(),
            pins: FixedMap::default(),
            produced_once: Vec::new(),
            contradiction: false,
        };
        let mut named: Vec<ContentId> = Vec::new();
        for op in ops {
            match op.action {
                Action::Incr { .. } => return None,
                Action::Append { chunk, .. } if contents.len(chunk) == 0 => return None,
                Action::Append { chunk, .. } => *lineage.items.entry(chunk.get()).or_default() += 1,
                Action::Cas {
                    condition: Condition::Content(content),
                    ..
                } => named.push(content),
                Action::Read { content, .. } => named.push(content),
                Action::Put { .. } | Action::Delete { .. } | Action::Cas { .. } => {}
            }
        }
        named.push(ContentId::ABSENT);
        lineage.trace(named, ops.len() * TRACED_PER_OP_MAX + 1024, contents)?;
        for op in ops {
            let set = match op.action {
                Action::Put { content, .. } => content,
                Action::Cas { content, .. } if !op.action.is_observation() => content,
                Action::Delete { .. } if !op.action.is_observation() => ContentId::ABSENT,
                _ => continue,
            };
            if let Some(traced) = lineage.traced.get_mut(&set.get()) {
                traced.setters += 1;
            }
        }
        lineage.drop_impossible_derivations(initial, contents);
        lineage.derive(ops, initial, contents);
        lineage.contradiction |= lineage.has_zone_conflict(ops, initial);
        Some(lineage)
    }

    /// Returns true if the analysis alone proves that no linearization exists.
    pub(in crate::check) const fn contradicts(&self) -> bool {
        self.contradiction
    }

    /// Returns `ops` with all untraced contents replaced by [`ContentId::OTHER`].
    pub(in crate::check) fn simplify(&self, ops: &[KeyOp]) -> Vec<KeyOp> {
        let used: FixedMap<u32, ()> = self.edges.keys().map(|(_, item)| (*item, ())).collect();
        let content_or_other = |content: ContentId| {
            if self.traced.contains_key(&content.get()) {
                content
            } else {
                ContentId::OTHER
            }
        };
        let simpler = |action: Action| match action {
            Action::Put { content, version } => Action::Put {
                content: content_or_other(content),
                version,
            },
            Action::Cas {
                condition,
                content,
                result,
            } => Action::Cas {
                condition,
                content: content_or_other(content),
                result,
            },
            Action::Append { chunk, version } if !used.contains_key(&chunk.get()) => Action::Put {
                content: ContentId::OTHER,
                version,
            },
            action => action,
        };
        ops.iter()
            .map(|op| KeyOp {
                action: simpler(op.action),
                ..*op
            })
            .collect()
    }

    /// Returns the content that must precede the append of `item`, if the item is pinned.
    pub(in crate::check) fn pin(&self, item: ContentId) -> Option<ContentId> {
        self.pins.get(&item.get()).copied()
    }

    /// Moves out the map of the appends that lie within the lineages, to be passed to
    /// [`Contents::restrict`].
    pub(in crate::check) fn take_edges(&mut self) -> FixedMap<(u32, u32), ContentId> {
        std::mem::take(&mut self.edges)
    }

    fn trace(
        &mut self,
        mut open: Vec<ContentId>,
        traced_max: usize,
        contents: &mut Contents,
    ) -> Option<()> {
        let mut lens: BTreeMap<usize, ()> = BTreeMap::new();
        let items: Vec<ContentId> = self
            .items
            .keys()
            .map(|item| ContentId::from_raw(*item))
            .collect();
        for item in items {
            lens.insert(contents.len(item), ());
        }
        let empty = contents.intern(&bytes::Bytes::new());
        while let Some(content) = open.pop() {
            if self.traced.contains_key(&content.get()) {
                continue;
            }
            if self.traced.len() == traced_max {
                return None;
            }
            let mut traced = Traced::default();
            let whole = contents.bytes(content);
            for len in lens.keys().filter(|len| **len <= whole.len()) {
                let Some(item) = contents.find(&whole[whole.len() - len..]) else {
                    continue;
                };
                if !self.items.contains_key(&item.get()) {
                    continue;
                }
                let before = contents.without_suffix(content, item);
                if before == empty {
                    self.edges
                        .insert((ContentId::ABSENT.get(), item.get()), content);
                }
                self.edges.insert((before.get(), item.get()), content);
                traced.appends.push((item, before));
                open.push(before);
            }
            self.traced.insert(content.get(), traced);
        }
        Some(())
    }

    /// Drops derivations from contents that cannot be produced: "x1" did not come from appending
    /// "1" to "x" if no write produces "x".
    fn drop_impossible_derivations(&mut self, initial: ContentId, contents: &Contents) {
        let mut by_len: Vec<ContentId> = self
            .traced
            .keys()
            .map(|content| ContentId::from_raw(*content))
            .collect();
        by_len.sort_unstable_by_key(|content| (contents.len(*content), *content));
        let mut made: FixedMap<u32, ()> = FixedMap::default();
        for content in by_len {
            let Some(traced) = self.traced.get_mut(&content.get()) else {
                continue;
            };
            traced.appends.retain(|(_, before)| {
                contents.len(*before) == 0 || made.contains_key(&before.get())
            });
            let can = content == initial || traced.setters > 0 || !traced.appends.is_empty();
            if can {
                made.insert(content.get(), ());
            }
        }
        let empty_or_made = |content: u32| {
            contents.len(ContentId::from_raw(content)) == 0 || made.contains_key(&content)
        };
        self.edges.retain(|(before, _), _| empty_or_made(*before));
    }

    /// Walks back from each observed content while its derivation is unique, recording pins and
    /// contradictions.
    fn derive(&mut self, ops: &[KeyOp], initial: ContentId, contents: &Contents) {
        let mut occurs: Vec<ContentId> = ops
            .iter()
            .filter(|op| op.ret.is_some())
            .filter_map(|op| needed(&op.action))
            .collect();
        let mut done: FixedMap<u32, ()> = FixedMap::default();
        while let Some(content) = occurs.pop() {
            if done.insert(content.get(), ()).is_some() {
                continue;
            }
            let Some(traced) = self.traced.get(&content.get()) else {
                continue;
            };
            let appended: u32 = traced
                .appends
                .iter()
                .filter_map(|(item, _)| self.items.get(&item.get()))
                .sum();
            match (content == initial, traced.setters + appended) {
                (false, 0) => self.contradiction = true,
                (true, 0) => self.produced_once.push((content, None)),
                (false, 1) => {
                    let item = traced.appends.first().map(|(item, _)| item.get());
                    self.produced_once.push((content, item));
                }
                _ => {}
            }
            if content == initial || traced.setters > 0 {
                continue;
            }
            let [(item, before)] = traced.appends[..] else {
                continue;
            };
            if self.items.get(&item.get()) == Some(&1) {
                let pin = self.pins.insert(item.get(), before);
                self.contradiction |= pin.is_some_and(|other| other != before);
            }
            if contents.len(before) > 0 {
                occurs.push(before);
            }
        }
    }

    fn has_zone_conflict(&self, ops: &[KeyOp], initial: ContentId) -> bool {
        // Per content: the first return and the last call of the operations that observe or produce
        // it.
        let mut zones: FixedMap<u32, (u32, u32)> = FixedMap::default();
        let mut zones_of_item: FixedMap<u32, Vec<u32>> = FixedMap::default();
        for (content, item) in &self.produced_once {
            let start = if *content == initial { 0 } else { u32::MAX };
            zones.insert(content.get(), (start, 0));
            if let Some(item) = item {
                zones_of_item.entry(*item).or_default().push(content.get());
            }
        }
        let mut widen = |content: u32, op: &KeyOp| {
            if let Some((first_ret, last_call)) = zones.get_mut(&content) {
                *first_ret = (*first_ret).min(op.ret.unwrap_or(u32::MAX));
                *last_call = (*last_call).max(op.call);
            }
        };
        for op in ops {
            if op.ret.is_some()
                && let Some(content) = needed(&op.action)
            {
                widen(content.get(), op);
            }
            match op.action {
                Action::Put { content, .. } => widen(content.get(), op),
                Action::Cas { content, .. } if !op.action.is_observation() => {
                    widen(content.get(), op)
                }
                Action::Delete { .. } if !op.action.is_observation() => {
                    widen(ContentId::ABSENT.get(), op);
                }
                Action::Append { chunk, .. } => {
                    for content in zones_of_item.get(&chunk.get()).into_iter().flatten() {
                        widen(*content, op);
                    }
                    if op.ret.is_some()
                        && let Some(before) = self.pin(chunk)
                    {
                        widen(before.get(), op);
                    }
                }
                _ => {}
            }
        }
        let mut zones: Vec<(u32, u32, ContentId)> = zones
            .into_iter()
            .filter(|(_, (start, end))| start < end)
            .map(|(content, (start, end))| (start, end, ContentId::from_raw(content)))
            .collect();
        zones.sort_unstable();
        zones.windows(2).any(|pair| pair[1].0 < pair[0].1)
            || ops.iter().any(|op| {
                let Some(ret) = op.ret else { return false };
                let after = zones.partition_point(|(start, ..)| *start < op.call);
                let zone = after.checked_sub(1).and_then(|at| zones.get(at));
                zone.is_some_and(|(_, end, content)| ret < *end && !fits(&op.action, *content))
            })
    }
}

/// Returns the content that the key must have had before the action, according to its response.
pub(in crate::check) fn needed(action: &Action) -> Option<ContentId> {
    match *action {
        Action::Read { content, .. } => Some(content),
        Action::Cas {
            condition: Condition::Content(content),
            result: CasResult::Matched(_),
            ..
        } => Some(content),
        Action::Delete {
            existed: Some(false),
            ..
        } => Some(ContentId::ABSENT),
        _ => None,
    }
}

/// Returns true if the action can take effect while the key has `content`, and leave it unchanged.
fn fits(action: &Action, content: ContentId) -> bool {
    match *action {
        Action::Read { content: seen, .. } => seen == content,
        Action::Put { content: set, .. } => set == content,
        Action::Delete { existed, .. } => content == ContentId::ABSENT && existed != Some(true),
        Action::Cas {
            condition,
            result: CasResult::Mismatch(_),
            ..
        } => condition != Condition::Content(content),
        Action::Cas {
            condition: Condition::Content(old),
            content: set,
            ..
        } => old == content && set == content,
        Action::Cas {
            condition: Condition::Version(_),
            content: set,
            ..
        } => set == content,
        Action::Incr { .. } => true,
        Action::Append { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    struct Case {
        contents: Contents,
        ops: Vec<KeyOp>,
    }

    impl Case {
        fn new() -> Self {
            Self {
                contents: Contents::new(),
                ops: Vec::new(),
            }
        }

        fn id(&mut self, text: &'static str) -> ContentId {
            self.contents.intern(&Bytes::from_static(text.as_bytes()))
        }

        fn append(&mut self, item: &'static str, call: u32, ret: u32) {
            let action = Action::Append {
                chunk: self.id(item),
                version: None,
            };
            self.push(action, call, ret);
        }

        fn read(&mut self, value: &'static str, call: u32, ret: u32) {
            let action = Action::Read {
                content: self.id(value),
                version: None,
            };
            self.push(action, call, ret);
        }

        fn push(&mut self, action: Action, call: u32, ret: u32) {
            self.ops.push(KeyOp {
                action,
                call,
                ret: Some(ret),
                source: 0,
            });
        }

        fn lineage(&mut self) -> Lineage {
            Lineage::new(&self.ops, ContentId::ABSENT, &mut self.contents).expect("no increments")
        }
    }

    #[test]
    fn observed_appends_are_pinned_and_unobserved_ones_are_merged() {
        let mut case = Case::new();
        case.append("a,", 0, 1);
        case.append("b,", 2, 3);
        case.read("a,b,", 4, 5);
        case.append("c,", 6, 7);
        let lineage = case.lineage();
        assert!(!lineage.contradicts());
        let (a, b, c) = (case.id("a,"), case.id("b,"), case.id("c,"));
        assert_eq!(lineage.pin(b), Some(a));
        assert_eq!(lineage.pin(c), None);
        let simpler = lineage.simplify(&case.ops);
        assert_eq!(
            simpler[3].action,
            Action::Put {
                content: ContentId::OTHER,
                version: None
            }
        );
        assert_eq!(simpler[0].action, case.ops[0].action);
    }

    #[test]
    fn two_orders_of_the_same_appends_contradict_each_other() {
        let mut case = Case::new();
        case.append("a,", 0, 10);
        case.append("b,", 1, 11);
        case.read("a,b,", 2, 12);
        case.read("b,a,", 3, 13);
        assert!(case.lineage().contradicts());
    }

    #[test]
    fn a_stale_read_is_a_zone_conflict() {
        let mut case = Case::new();
        case.append("a,", 0, 1);
        case.append("b,", 2, 3);
        case.read("a,b,", 4, 5);
        case.read("a,", 6, 7);
        assert!(case.lineage().contradicts());
    }

    #[test]
    fn a_value_that_was_never_written_is_a_contradiction() {
        let mut case = Case::new();
        case.append("a,", 0, 1);
        case.read("b,", 4, 5);
        assert!(case.lineage().contradicts());
    }
}
