//! The one shape of hashes, sets, lists, sorted sets and streams: a header in the key's own row,
//! and a few ordered maps of elements. See `docs/internals/collections.md`.
//!
//! This module knows no command and no client. A small collection has its elements in the header.
//! A large one has a row for each, or a [tree] of pages if the section is read by rank. Commands
//! see no difference.
//!
//! The key of an element's row is the generation's prefix, the section and the name.
//!
//! A *long* name does not fit a key. Its row has the name's *stem* and a hash, and the value starts
//! with the rest of the name. Long names with the same stem are thus adjacent, but not in order.

#[cfg(test)]
mod corruption_tests;
mod draft;
mod handle;
mod header;
mod known_pages;
mod page;
mod paged;
mod plan;
mod ranges;
mod reader;
mod search;
mod span;
#[cfg(test)]
mod tests;
mod tree;
#[cfg(test)]
mod tree_tests;
mod upkeep;
mod view;

use bytes::Bytes;
use catena_proto::range::KeyRange;
use ring::digest::{SHA256, digest};

use self::header::{put_bytes, take_bytes};
use crate::reply::Reply;

pub(crate) use self::draft::{Draft, Revision};
pub(crate) use self::handle::Collection;
pub(crate) use self::header::{Stored, kind_of, length_of, upkeep_of, wrap_string};
pub(crate) use self::paged::Removal;
pub(crate) use self::plan::{
    LARGE_KEY_BYTES_MAX, Layout, NewGeneration, Plan, Planner, Refusal, Staging,
};
pub(crate) use self::reader::{Page, Reader, Scanned, Storage};
pub(crate) use self::search::{Match, Search};
pub(crate) use self::span::{Direction, Span, successor};
pub(crate) use self::upkeep::Upkeep;
pub(crate) use self::view::{Cache, Finding, View, Wants};

/// The memory of an element, beside its name and value.
pub(crate) const ELEMENT_OVERHEAD_BYTES: usize = size_of::<Element>();

/// The type of a collection. Headers store its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Kind {
    Hash = 1,
    Set = 2,
    List = 3,
    SortedSet = 4,
    Stream = 5,
}

impl Kind {
    /// Returns true if the header's bounds follow removals. Lists and streams bound their own reads.
    const fn has_tight_bounds(self) -> bool {
        !self.is_queue()
    }

    /// Returns true if elements are added at an end.
    pub(crate) const fn is_queue(self) -> bool {
        matches!(self, Self::List | Self::Stream)
    }

    /// Returns the sections that get a tree: a list, the index of a sorted set, and the entries of a
    /// stream with its two maps of pending ones. The others are mostly read by single names.
    const fn ordered_sections(self) -> &'static [Section] {
        match self {
            Self::Hash | Self::Set => &[],
            Self::List => &[Section(0)],
            Self::SortedSet => &[Section(1)],
            Self::Stream => &[Section(0), Section(3), Section(4)],
        }
    }

    /// Returns the section whose length is that of `section` for commands. The members of a sorted
    /// set include those that have left its index, until they are swept.
    const fn counted(self, section: Section) -> Section {
        match self {
            Self::SortedSet => Section(1),
            _ => section,
        }
    }

    /// Returns the name that `TYPE` reports.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::Set => "set",
            Self::List => "list",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }
}

/// An ordered map inside a collection. Section 0 has the elements that users count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Section(pub(crate) u8);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Element {
    pub(crate) name: Bytes,
    pub(crate) value: Bytes,
}

impl Element {
    /// Returns the element's size in memory.
    fn bytes(&self) -> usize {
        self.name.len() + self.value.len() + ELEMENT_OVERHEAD_BYTES
    }
}

pub(crate) fn wrong_type() -> Reply {
    Reply::error("WRONGTYPE Operation against a key holding the wrong kind of value")
}

/// The length of a stem, and of the longest name that a key has in full.
pub(crate) const STEM_BYTES: usize = 1 << 10;
const HASH_BYTES: usize = 16;
/// The most that a section and a name add to a generation's prefix.
const SUFFIX_BYTES_MAX: usize = 1 + STEM_BYTES + HASH_BYTES;

/// Returns the stem of a name, if it is long.
fn stem(name: &[u8]) -> Option<&[u8]> {
    (name.len() > STEM_BYTES).then(|| &name[..STEM_BYTES])
}

fn row_key(prefix: &[u8], section: Section, name: &[u8]) -> Bytes {
    let Some(stem) = stem(name) else {
        return [prefix, &[section.0], name].concat().into();
    };
    let hash = digest(&SHA256, name);
    [prefix, &[section.0], stem, &hash.as_ref()[..HASH_BYTES]]
        .concat()
        .into()
}

fn row_value(name: &[u8], value: &Bytes) -> Bytes {
    if stem(name).is_none() {
        return value.clone();
    }
    let mut row = Vec::new();
    put_bytes(&mut row, &name[STEM_BYTES..]);
    row.extend_from_slice(value);
    row.into()
}

/// Returns the element of a row. It is a copy, because a row may keep its whole page in memory. A
/// long name keeps its hash if the value was not read.
fn element_of(prefix: &[u8], key: &[u8], mut value: &[u8]) -> Element {
    let name = key.get(prefix.len() + 1..).unwrap_or_default();
    let long = stem(name).and_then(|stem| Some((stem, take_bytes(&mut value)?)));
    let (start, rest) = long.unwrap_or((name, &[]));
    let mut name = Bytes::from([start, rest, value].concat());
    let value = name.split_off(start.len() + rest.len());
    Element { name, value }
}

/// Returns the rows of a span. If it starts or ends at a long name, they include all with that stem.
fn row_range(prefix: &[u8], section: Section, span: &Span) -> KeyRange {
    let after_all = |start| KeyRange::prefix(row_key(prefix, section, start)).end;
    let end = match span.end.as_deref().map(|end| (end, stem(end))) {
        None => after_all(&[]),
        Some((_, Some(stem))) => after_all(stem),
        Some((end, None)) => Some(row_key(prefix, section, end)),
    };
    let start = row_key(prefix, section, stem(&span.start).unwrap_or(&span.start));
    KeyRange { start, end }
}
