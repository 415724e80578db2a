//! The one shape of hashes, sets, lists, sorted sets and streams: a header in the key's own row, and
//! a few ordered maps of elements. See `docs/internals/collections.md`.
//!
//! This module knows no command and no client. A small collection has its elements in the header,
//! and a large one has a row for each, but commands see no difference.

mod cache;
#[cfg(test)]
mod corruption_tests;
mod draft;
mod handle;
mod header;
mod names;
mod plan;
mod ranges;
mod reader;
mod span;
#[cfg(test)]
mod tests;
mod view;

use bytes::Bytes;

pub(crate) use self::cache::Cache;
pub(crate) use self::draft::{Draft, Revision};
pub(crate) use self::handle::Collection;
pub(crate) use self::header::{Stored, kind_of, length_of, wrap_string};
pub(crate) use self::plan::{
    LARGE_KEY_BYTES_MAX, Layout, NewGeneration, Plan, Planner, Refusal, Staging,
};
pub(crate) use self::reader::{Page, Reader, Scanned, Storage};
pub(crate) use self::span::{Direction, Span, successor};
pub(crate) use self::view::{Finding, View, Wants};
use crate::reply::Reply;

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
