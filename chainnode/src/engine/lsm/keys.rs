//! Keys as tables store them: one byte for the key space, then the key.
//!
//! All spaces share the same tables, so a flush of rows and their progress is atomic.

use std::ops::Range;

use bytes::Bytes;

use super::super::store::{Space, Span};

/// Prefix of the byte sample's entries; the table key of the sampled entry follows.
pub(super) const SAMPLE: u8 = 2;

/// A half-open range of table keys.
pub(super) type KeySpan = Range<Bytes>;

/// Returns the prefix of a space's keys.
pub(super) const fn prefix(space: Space) -> u8 {
    match space {
        Space::Meta => 0,
        Space::Rows => 1,
    }
}

/// Returns `key` with `prefix` before it.
pub(super) fn join(prefix: u8, key: &[u8]) -> Bytes {
    [&[prefix], key].concat().into()
}

/// Returns the table keys of a span.
pub(super) fn span(space: Space, span: Span<'_>) -> KeySpan {
    let prefix = prefix(space);
    let end = match span.end {
        Some(end) => join(prefix, end),
        None => join(prefix + 1, &[]),
    };
    join(prefix, span.start)..end
}

/// Returns the range of all keys of the prefixes `first..=last`.
pub(super) fn of_prefixes(first: u8, last: u8) -> KeySpan {
    join(first, &[])..join(last + 1, &[])
}

/// Returns the part of a space that table keys of that space cover.
pub(super) fn in_space(space: Space, keys: &KeySpan) -> Span<'_> {
    Span {
        start: &keys.start[1..],
        end: keys.end.strip_prefix(&[prefix(space)]),
    }
}
