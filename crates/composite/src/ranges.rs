//! The places of collections in the key space.

use bytes::Bytes;
use catena_proto::limits::KEY_BYTES_MAX;
use catena_proto::range::KeyRange;

use crate::seal::{ELEMENT_OVERHEAD_BYTES, SEPARATOR};

/// The smallest range that holds the rows of all Redis databases.
pub static DATABASE_ROWS: KeyRange = KeyRange {
    start: Bytes::from_static(b"resp/0/"),
    end: Some(Bytes::from_static(b"resp/90")),
};
/// The prefix of the short-lived rows that carry published messages.
pub const MESSAGE_PREFIX: &str = "resp/channels/";
/// The prefix of the list of generations. The rest of an entry's key is the element prefix.
pub const REGISTRY_PREFIX: &str = "resp/internal/generations/";
/// Maximum length of a key that has a generation, in bytes. Its registry entry must be a valid key.
pub const OWNER_BYTES_MAX: usize = KEY_BYTES_MAX - 64;

const _: () =
    assert!(REGISTRY_PREFIX.len() + OWNER_BYTES_MAX + ELEMENT_OVERHEAD_BYTES <= KEY_BYTES_MAX);

/// Returns the range from `key` to its last possible element row. Other keys can lie in it too.
#[must_use]
pub fn rows_of(key: &[u8]) -> KeyRange {
    KeyRange {
        start: Bytes::copy_from_slice(key),
        end: KeyRange::prefix([key, SEPARATOR].concat().into()).end,
    }
}

/// Returns the shortest key whose header lies before `boundary`, and which can have element rows
/// from there on.
#[must_use]
pub fn divided_key(boundary: &[u8]) -> Option<&[u8]> {
    if !DATABASE_ROWS.contains(boundary) {
        return None;
    }
    let mut splits = (0..boundary.len()).map(|length| boundary.split_at(length));
    let (key, _) = splits.find(|(_, rest)| *rest < SEPARATOR || rest.starts_with(SEPARATOR))?;
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seal::{Generation, Seal};

    #[test]
    fn every_boundary_between_a_header_and_its_elements_divides_the_key() {
        let key = &b"resp/0/queue"[..];
        let prefix = Seal::default().element_prefix(key, Generation(u64::MAX));
        for length in key.len() + 1..=prefix.len() {
            assert_eq!(divided_key(&prefix[..length]), Some(key));
            assert!(rows_of(key).contains(&prefix[..length]));
        }
        for boundary in [key, b"resp/0/queue2", b"resp/0/q\0\xff\xff", b"user\0"] {
            assert_eq!(divided_key(boundary), None);
        }
    }
}
