//! The keys of a lock's queue: `NAME/.waiters/TICKET-OWNER`, where the ticket has 20 digits.
//!
//! A new waiter takes the ticket after the last one, as in Lamport's bakery, and the owner ID
//! breaks ties. The queue only decides whose turn it is. Mutual exclusion never depends on it.

use bytes::Bytes;
pub(crate) use catena_proto::lock_rows::INFIX;
pub use catena_proto::lock_rows::is_waiter_key;

const DIGITS: usize = 20;

/// Returns the prefix of all entries of a lock's queue.
pub(crate) fn prefix(name: &[u8]) -> Bytes {
    [name, INFIX.as_bytes()].concat().into()
}

/// Returns the key of an entry behind `last`, or `None` if `last` is not the key of an entry.
pub(crate) fn key_behind(name: &[u8], last: Option<&[u8]>, owner: &str) -> Option<Bytes> {
    let prefix = prefix(name);
    let ticket = match last {
        None => 1,
        Some(last) => {
            let digits = last.strip_prefix(&prefix[..])?.get(..DIGITS)?;
            let ticket: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
            ticket.checked_add(1)?
        }
    };
    let entry = format!("{ticket:0DIGITS$}-{owner}");
    Some([&prefix[..], entry.as_bytes()].concat().into())
}

/// Returns true if `name` would lie in the queue of another lock.
pub(crate) fn is_reserved(name: &[u8]) -> bool {
    is_waiter_key(&[name, b"/"].concat())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_have_the_documented_format() {
        let first = key_behind(b"job", None, "ab").expect("a key");
        assert_eq!(first, "job/.waiters/00000000000000000001-ab");
        assert_eq!(key_behind(b"job", Some(b"job/.waiters/x"), "ab"), None);
        assert!(is_reserved(&first) && is_reserved(b"job/.waiters"));
        assert!(!is_reserved(b"job/waiters/1"));
    }

    proptest! {
        #[test]
        fn keys_sort_in_the_order_of_arrival(owners in prop::collection::vec("[0-9a-f]{4}", 1..30)) {
            let mut last: Option<Bytes> = None;
            for owner in owners {
                let key = key_behind(b"job", last.as_deref(), &owner);
                prop_assert!(key > last);
                last = key;
            }
        }
    }
}
