//! The layout of a sorted set. Each entry has two elements: one among the members, whose value is
//! the score, and one in the index, whose name is the score followed by the member.

use std::ops::Range;

use bytes::Bytes;

use crate::collection::{Collection, Direction, Element, Section, Span};
use crate::commands::members::{self, MEMBERS, member_of, name_of, should_rebuild};
use crate::reply::Reply;

pub(super) const INDEX: Section = Section(1);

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

    /// Adds the entry to a set that does not have its member.
    pub(super) fn insert(&self, set: &mut Collection<'_, '_>) {
        let name = self.index_name();
        set.insert_new(
            MEMBERS,
            name_of(&self.member),
            name.slice(..size_of::<u64>()),
        );
        set.insert_new(INDEX, name, Bytes::new());
    }

    /// Stores the entry in a set in which its member has the score `old`.
    pub(super) fn replace(&self, set: &mut Collection<'_, '_>, old: f64) {
        let name = self.index_name();
        set.put(
            MEMBERS,
            name_of(&self.member),
            name.slice(..size_of::<u64>()),
        );
        set.remove_known(INDEX, &index_name(old, &self.member));
        set.insert_new(INDEX, name, Bytes::new());
    }

    /// Removes the entry from a set that has it.
    pub(super) fn remove(&self, set: &mut Collection<'_, '_>) {
        set.remove_known(MEMBERS, &name_of(&self.member));
        set.remove_known(INDEX, &self.index_name());
    }
}

/// Removes a member from the index, after its other element has been removed.
pub(in crate::commands) fn unindex(set: &mut Collection<'_, '_>, removed: Element) {
    set.remove_known(INDEX, &Entry::of_member(removed).index_name());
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

/// Removes all entries except `kept`, at a cost that depends only on those.
fn rebuild(set: &mut Collection<'_, '_>, kept: [Vec<Entry>; 2]) {
    set.clear();
    kept.iter().flatten().for_each(|entry| entry.insert(set));
}

/// Removes the entries with these ranks, which must exist.
pub(super) fn remove_ranks(set: &mut Collection<'_, '_>, ranks: Range<u64>, direction: Direction) {
    if should_rebuild(set, ranks.end - ranks.start) {
        let kept = [0..ranks.start, ranks.end..set.len(MEMBERS)];
        let kept = kept.map(|ranks| by_rank(set, ranks, direction));
        rebuild(set, kept);
    } else {
        by_rank(set, ranks, direction)
            .iter()
            .for_each(|entry| entry.remove(set));
    }
}

/// Removes the entries in a span of the index, and returns their number.
pub(super) fn remove_span(set: &mut Collection<'_, '_>, span: &Span) -> u64 {
    let mut entries = read(set, span, Direction::Forward, 0, members::FEW_REMOVALS);
    if entries.len() as u64 == members::FEW_REMOVALS {
        let count = set.count(INDEX, span);
        if should_rebuild(set, count) {
            let mut outside =
                |start, end| read(set, &Span { start, end }, Direction::Forward, 0, u64::MAX);
            let below = outside(Bytes::new(), Some(span.start.clone()));
            let above = span.end.clone().map(|end| outside(end, None));
            rebuild(set, [below, above.unwrap_or_default()]);
            return count;
        }
        entries = read(set, span, Direction::Forward, 0, count);
    }
    entries.iter().for_each(|entry| entry.remove(set));
    entries.len() as u64
}
