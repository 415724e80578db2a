//! Half-open key ranges.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The keys from `start` (inclusive) to `end` (exclusive), in bytewise order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyRange {
    /// The first key of the range. Empty means the start of the key space.
    pub start: Bytes,
    /// The first key after the range. `None` means the end of the key space.
    pub end: Option<Bytes>,
}

/// Returns the smallest key that is greater than `key`.
#[must_use]
pub fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl KeyRange {
    /// Returns the whole key space.
    #[must_use]
    pub const fn all() -> Self {
        Self {
            start: Bytes::new(),
            end: None,
        }
    }

    /// Returns the keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: Bytes) -> Self {
        let end = prefix
            .iter()
            .rposition(|byte| *byte != u8::MAX)
            .map(|last| {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                end.into()
            });
        Self { start: prefix, end }
    }

    /// Returns true if `key` is in the range.
    #[inline]
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        is_at_or_after(key, &self.start) && self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Returns the intersection of both ranges, or `None` if it is empty.
    #[must_use]
    pub fn overlap(&self, other: &Self) -> Option<Self> {
        let end = match (&self.end, &other.end) {
            (Some(a), Some(b)) => Some(a.min(b).clone()),
            (a, b) => a.clone().or_else(|| b.clone()),
        };
        let start = self.start.clone().max(other.start.clone());
        Some(Self { start, end }).filter(|shared| !shared.is_empty())
    }

    /// Returns true if the range contains no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end <= &self.start)
    }
}

/// Returns true if one of `ranges` has `key` or, with `is_prefix`, all keys that start with it.
#[must_use]
pub fn covers(ranges: &[KeyRange], key: &[u8], is_prefix: bool) -> bool {
    let has_rest = |range: &KeyRange| !range.end.as_ref().is_some_and(|end| end.starts_with(key));
    let mut ranges = ranges.iter();
    ranges.any(|range| range.contains(key) && (!is_prefix || has_rest(range)))
}

/// Formats a key for a table or a message. Escapes invalid UTF-8, backslashes, control characters,
/// and the direction marks that would reorder the text around it.
#[must_use]
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            let is_mark = matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if c.is_control() || is_mark || c == '\\' {
                text.extend(c.escape_default());
            } else {
                text.push(c);
            }
        }
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Returns true if `key` is at or after `start`, the first key of a range.
///
/// An empty `start` is a dangling pointer. With AVX-512, glibc's `memcmp` takes 90 ns for that
/// instead of 2, because the processor must suppress the fault of a masked load.
#[inline]
#[must_use]
pub fn is_at_or_after(key: &[u8], start: &[u8]) -> bool {
    start.is_empty() || key >= start
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_covered_only_with_all_its_keys() {
        let one_key = KeyRange {
            start: "b/".into(),
            end: Some(key_after(b"b/")),
        };
        let ranges = [KeyRange::prefix("a/".into()), one_key];
        for (key, is_covered) in [("a", [false; 2]), ("a/", [true; 2]), ("b/", [true, false])] {
            let covered = [false, true].map(|is_prefix| covers(&ranges, key.as_bytes(), is_prefix));
            assert_eq!(covered, is_covered, "{key}");
        }
    }

    #[test]
    fn a_prefix_ends_at_the_successor_of_its_last_byte_below_0xff() {
        let end = |prefix: &'static [u8]| KeyRange::prefix(prefix.into()).end;
        assert_eq!(end(b"ab"), Some("ac".into()));
        assert_eq!(end(b"a\xff\xff"), Some("b".into()));
        assert_eq!(end(b"\xff"), None);
        assert_eq!(end(b""), None);
    }
}
