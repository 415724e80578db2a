//! The conversion between etcd's permissions, which are ranges, and grants, which are prefixes.

use bytes::Bytes;
use catena_proto::access::Grant;
use catena_proto::range::KeyRange;

use crate::wire::permission::Type;
use crate::wire::{Permission, key_and_end, span};

/// Returns the prefix of exactly the keys that `key` and `range_end` select, if there is one.
pub(crate) fn prefix_of(key: &Bytes, range_end: &Bytes) -> Option<Bytes> {
    let range = span(key, range_end);
    // No key is empty, so the lowest one stands for the empty prefix.
    if range.end.is_none() && matches!(key[..], [] | [0]) {
        return Some(Bytes::new());
    }
    (range == KeyRange::prefix(key.clone())).then(|| Bytes::copy_from_slice(key))
}

/// Returns the grant with exactly the rights of `permission`, if there is one.
pub(crate) fn grant_of(permission: &Permission) -> Option<Grant> {
    let kind = Type::try_from(permission.perm_type).ok()?;
    Some(Grant {
        prefix: prefix_of(&permission.key, &permission.range_end)?,
        read: kind != Type::Write,
        write: kind != Type::Read,
    })
}

pub(super) fn permission_of(grant: Grant) -> Permission {
    let kind = match (grant.read, grant.write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, _) => Type::Write,
    };
    let (key, range_end) = key_and_end(KeyRange::prefix(grant.prefix));
    Permission {
        perm_type: kind.into(),
        key,
        range_end,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 2, 255]), 0..3).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn a_grant_covers_exactly_the_keys_of_its_permission(
            key in any_key(),
            range_end in any_key(),
            probe in any_key(),
            perm_type in 0..3,
        ) {
            let range = span(&key, &range_end);
            if let Some(grant) = grant_of(&Permission { perm_type, key, range_end }) {
                let is_granted = probe.starts_with(&grant.prefix);
                prop_assert!(probe.is_empty() || is_granted == range.contains(&probe));
                prop_assert_eq!(permission_of(grant.clone()).perm_type, perm_type);
            }
            let grant = Grant { prefix: probe, read: true, write: false };
            prop_assert_eq!(grant_of(&permission_of(grant.clone())), Some(grant));
        }
    }
}
