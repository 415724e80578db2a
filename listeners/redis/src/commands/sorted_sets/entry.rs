//! The layout of a sorted set. Each entry has two elements: one among the members, whose value is
//! the score, and one in the index, whose name is the score followed by the member.
//!
//! The removal of a long range changes only the index, and leaves its members to the sweeper. Until
//! that is done, a member exists only if the index has it.

use std::ops::Range;

use bytes::Bytes;

use crate::collection::{Collection, Direction, Element, Removal, Section, Span, successor};
use crate::commands::members::{MEMBERS, member_of, name_of};
use crate::lua::number::format_double;
use crate::reply::Reply;

pub(in crate::commands) const INDEX: Section = Section(1);

/// The entries that a pop removes one by one. A larger one removes a range.
const POPS_MAX: usize = 1024;
const SIGN: u64 = 1 << 63;

/// Returns a number that sorts as the score does. Both zeros get the same one.
pub(super) fn ordinal(score: f64) -> u64 {
    if score < 0.0 {
        !score.to_bits()
    } else {
        score.to_bits() | SIGN
    }
}

/// Returns the score at the start of a member's value, or of a name in the index.
pub(in crate::commands) fn decode_score(stored: &[u8]) -> f64 {
    let ordinal = stored
        .first_chunk()
        .copied()
        .map_or(SIGN, u64::from_be_bytes);
    f64::from_bits(if ordinal < SIGN {
        !ordinal
    } else {
        ordinal ^ SIGN
    })
}

pub(super) fn index_name(score: f64, member: &[u8]) -> Bytes {
    [&ordinal(score).to_be_bytes(), member].concat().into()
}

#[derive(Clone, Debug)]
pub(in crate::commands) struct Entry {
    pub(in crate::commands) member: Bytes,
    pub(super) score: f64,
}

impl Entry {
    pub(super) fn of_member(element: Element) -> Self {
        Self {
            member: member_of(&element.name),
            score: decode_score(&element.value),
        }
    }

    fn of_index(Element { name, .. }: Element) -> Self {
        Self {
            member: name.slice(size_of::<u64>().min(name.len())..),
            score: decode_score(&name),
        }
    }

    pub(super) fn index_name(&self) -> Bytes {
        index_name(self.score, &self.member)
    }

    pub(super) fn into_replies(self) -> [Reply; 2] {
        [Reply::Bulk(self.member), Reply::Double(self.score)]
    }

    /// Returns the entry's element among the members.
    pub(in crate::commands) fn to_member(&self) -> Element {
        Element {
            name: name_of(&self.member),
            value: Bytes::copy_from_slice(&ordinal(self.score).to_be_bytes()),
        }
    }

    /// Adds the entry to a set that does not have its member.
    pub(super) fn insert(&self, set: &mut Collection<'_, '_>) {
        let Element { name, value } = self.to_member();
        if set.has_unswept() {
            set.put(MEMBERS, name, value);
        } else {
            set.insert_new(MEMBERS, name, value);
        }
        set.insert_new(INDEX, self.index_name(), Bytes::new());
    }

    /// Stores the entry in a set in which its member has the score `old`.
    pub(super) fn replace(&self, set: &mut Collection<'_, '_>, old: f64) {
        let Element { name, value } = self.to_member();
        set.put(MEMBERS, name, value);
        set.remove_known(INDEX, &index_name(old, &self.member));
        set.insert_new(INDEX, self.index_name(), Bytes::new());
    }

    /// Removes the entry from a set that has it.
    pub(super) fn remove(&self, set: &mut Collection<'_, '_>) {
        set.remove_known(MEMBERS, &name_of(&self.member));
        set.remove_known(INDEX, &self.index_name());
    }
}

/// Returns the arguments of `ZADD` for an element of the index.
pub(in crate::commands) fn score_and_member(indexed: Element) -> Vec<Bytes> {
    let Entry { member, score } = Entry::of_index(indexed);
    vec![format_double(score).into(), member]
}

/// Removes a member from the index, after its other element has been removed.
pub(in crate::commands) fn unindex(set: &mut Collection<'_, '_>, removed: Element) {
    set.remove_known(INDEX, &Entry::of_member(removed).index_name());
}

/// Returns false for an element among the members whose range has been removed.
pub(in crate::commands) fn is_indexed(set: &mut Collection<'_, '_>, member: &Element) -> bool {
    !set.has_unswept() || is_in_index(set, &Entry::of_member(member.clone()))
}

fn is_in_index(set: &mut Collection<'_, '_>, entry: &Entry) -> bool {
    set.get(INDEX, &entry.index_name()).is_some()
}

/// Removes the members of elements that were swept from the index, unless they were added again.
pub(in crate::commands) fn remove_swept(set: &mut Collection<'_, '_>, swept: Vec<Element>) {
    let entries = Vec::from_iter(swept.into_iter().map(Entry::of_index));
    let members = Vec::from_iter(entries.iter().map(Entry::to_member));
    let names = Vec::from_iter(members.iter().map(|member| member.name.clone()));
    set.prefetch(MEMBERS, &names);
    for (entry, member) in entries.iter().zip(&members) {
        let has_same_score = set.get(MEMBERS, &member.name).as_ref() == Some(&member.value);
        if has_same_score && !is_in_index(set, entry) {
            set.remove_read(MEMBERS, member);
        }
    }
}

/// Returns the entries in the order of the index.
pub(super) fn sorted(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.sort_unstable_by(|left, right| {
        (ordinal(left.score), &left.member).cmp(&(ordinal(right.score), &right.member))
    });
    entries
}

/// Returns entries from a span of the index.
pub(super) fn read(
    set: &mut Collection<'_, '_>,
    span: &Span,
    direction: Direction,
    skip: u64,
    limit: u64,
) -> Vec<Entry> {
    let elements = set.range(INDEX, span, direction, skip, limit);
    elements.into_iter().map(Entry::of_index).collect()
}

/// Returns the entries with these ranks, which count in `direction`.
pub(in crate::commands) fn by_rank(
    set: &mut Collection<'_, '_>,
    ranks: Range<u64>,
    direction: Direction,
) -> Vec<Entry> {
    read(
        set,
        &Span::all(),
        direction,
        ranks.start,
        ranks.end.saturating_sub(ranks.start),
    )
}

/// Removes entries that were just read from one end.
pub(super) fn remove_popped(set: &mut Collection<'_, '_>, entries: &[Entry]) {
    match entries {
        [one, .., other] if entries.len() > POPS_MAX => {
            remove_between(set, [one, other], entries.len() as u64);
        }
        _ => entries.iter().for_each(|entry| entry.remove(set)),
    }
}

/// Removes the entries with these ranks, which must exist.
pub(super) fn remove_ranks(set: &mut Collection<'_, '_>, ranks: Range<u64>) {
    if ranks.is_empty() {
        return;
    }
    // Among rows, even finding the ends is a walk, which a refusal must not wait for.
    let count = ranks.end - ranks.start;
    set.begin_removal(INDEX, count, set.len(INDEX) - count);
    let at = |rank| by_rank(set, rank..rank + 1, Direction::Forward).pop();
    if let [Some(first), Some(last)] = [ranks.start, ranks.end - 1].map(at) {
        remove_between(set, [&first, &last], count);
    }
}

/// Removes two entries and those between them, which are `count` in all.
fn remove_between(set: &mut Collection<'_, '_>, ends: [&Entry; 2], count: u64) {
    let mut names = ends.map(Entry::index_name);
    names.sort();
    let [start, last] = names;
    let end = Some(successor(&last));
    remove_span(set, &Span { start, end }, count);
}

/// Removes the `count` entries in a span of the index.
pub(super) fn remove_span(set: &mut Collection<'_, '_>, span: &Span, count: u64) {
    let kept = set.len(INDEX).saturating_sub(count);
    if set.begin_removal(INDEX, count, kept) == Removal::InPlace {
        for name in set.remove_range(INDEX, span, count) {
            let value = Bytes::new();
            let entry = Entry::of_index(Element { name, value });
            set.remove_read(MEMBERS, &entry.to_member());
        }
        return;
    }
    let mut outside = |start, end| read(set, &Span { start, end }, Direction::Forward, 0, kept);
    let below = outside(Bytes::new(), Some(span.start.clone()));
    let above = span.end.clone().map(|end| outside(end, None));
    set.clear();
    for entry in below.iter().chain(above.iter().flatten()) {
        entry.insert(set);
    }
}
