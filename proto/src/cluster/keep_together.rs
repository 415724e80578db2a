//! The matching of keep-together patterns, on which masters and nodes must agree.

use bytes::Bytes;

use crate::listener_rows::ETCD_NAMESPACES;

/// The end of a path segment.
pub const SEPARATOR: u8 = b'/';
/// The path segment of a pattern that matches any one segment.
pub const WILDCARD: u8 = b'*';

/// Returns the length of the prefix of `key` that matches `pattern`, if there is one.
#[must_use]
pub fn prefix_length(pattern: &[u8], key: &[u8]) -> Option<usize> {
    let mut rest = key;
    for segment in pattern.split_inclusive(|byte| *byte == SEPARATOR) {
        rest = match segment {
            [WILDCARD, SEPARATOR] => &rest[rest.iter().position(|byte| *byte == SEPARATOR)? + 1..],
            literal => rest.strip_prefix(literal)?,
        };
    }
    Some(key.len() - rest.len())
}

/// Returns true if two keys, and so all keys between them, are in one etcd namespace or in one
/// group of `patterns`.
#[must_use]
pub fn is_one_group(patterns: &[Bytes], first: &[u8], last: &[u8]) -> bool {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let declared = patterns.iter().map(|pattern| &pattern[..]);
    let mut all = std::iter::once(ETCD_NAMESPACES.as_bytes()).chain(declared);
    all.any(|pattern| prefix_length(pattern, &first[..common]).is_some())
}
