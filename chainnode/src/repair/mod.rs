//! What becomes of rows that are damaged, or that copies disagree on (DESIGN §4.5), and how fast all repairs go.
//!
//! Copies of a busy shard are never at the same position. So a key is judged
//! only if this copy of it stayed as it was while its position went past the
//! others': then all of them speak of the same moment. Each copy mends itself and
//! no other.

mod rate_limit;
mod slots;
mod throttle;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::repair::RowDigest;

pub use self::rate_limit::RateLimiter;
pub use self::slots::TransferSlots;
pub use self::throttle::{TransferThrottle, Volume};
#[doc(hidden)]
pub use crate::compat::repair::*;

/// What a copy has under a key; `None` is no row.
pub type KeyDigest = Option<RowDigest>;

/// What this copy does about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// This copy is right.
    Keep,
    /// The others are right: what they have replaces what is here.
    Take(KeyDigest),
    /// Too few have answered.
    Wait,
    /// Nothing says who is right: nothing is copied, a person has to look.
    Tie,
}

/// Judges a key by what its copies hold: `local`, and the other members' that answered, of `members` in all.
///
/// The checksum decides; if it cannot, the majority of the members whose copy is whole.
#[must_use]
pub fn resolve(local: KeyDigest, others: &[KeyDigest], members: usize) -> Verdict {
    let is_corrupt = |digest: &KeyDigest| digest.is_some_and(|print| print.damaged);
    let all = std::iter::once(&local).chain(others);
    let mut votes: BTreeMap<KeyDigest, usize> = BTreeMap::new();
    let mut corrupt = 0;
    for digest in all {
        if is_corrupt(digest) {
            corrupt += 1;
        } else {
            *votes.entry(*digest).or_default() += 1;
        }
    }
    let taken = |digest: KeyDigest| {
        if digest == local {
            Verdict::Keep
        } else {
            Verdict::Take(digest)
        }
    };
    let intact = members.saturating_sub(corrupt);
    let most = votes.iter().max_by_key(|(_, count)| **count);
    match most {
        Some((digest, count)) if 2 * count > intact => taken(*digest),
        // Damage here is plain, and nobody contradicts: who is away need not be waited for.
        Some((digest, _)) if votes.len() == 1 && is_corrupt(&local) => taken(*digest),
        _ if others.len() + 1 < members || votes.is_empty() => Verdict::Wait,
        _ => Verdict::Tie,
    }
}

/// The keys on which two copies of a range differ, with what each has. Both lists are in key order.
#[must_use]
pub fn differences(
    local: &[(Bytes, RowDigest)],
    remote: &[(Bytes, RowDigest)],
) -> Vec<(Bytes, KeyDigest, KeyDigest)> {
    let (mut local, mut remote) = (local.iter().peekable(), remote.iter().peekable());
    let mut found = Vec::new();
    loop {
        let order = match (local.peek(), remote.peek()) {
            (None, None) => return found,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((a, _)), Some((b, _))) => a.cmp(b),
        };
        let here = if order.is_le() { local.next() } else { None };
        let there = if order.is_ge() { remote.next() } else { None };
        let (digest, other) = (here.map(|(_, p)| *p), there.map(|(_, p)| *p));
        if let Some((key, _)) = here.or(there)
            && digest != other
        {
            found.push((key.clone(), digest, other));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use catena_proto::ids::Seq;
    use proptest::prelude::*;

    const fn row(sum: u64) -> KeyDigest {
        Some(RowDigest {
            version: Seq::new(1),
            sum,
            damaged: false,
        })
    }

    const fn bad(sum: u64) -> KeyDigest {
        Some(RowDigest {
            version: Seq::ZERO,
            sum,
            damaged: true,
        })
    }

    #[test]
    fn the_checksum_decides_then_the_majority_and_a_tie_copies_nothing() {
        let (a, b, c) = (row(1), row(2), row(3));
        for (local, others, members, verdict) in [
            // Damage is mended by whoever has the row; who is away is not waited for.
            (bad(9), vec![a], 3, Verdict::Take(a)),
            (bad(9), vec![a, a], 3, Verdict::Take(a)),
            (bad(9), vec![None, None], 3, Verdict::Take(None)),
            (bad(9), vec![bad(9), a], 3, Verdict::Take(a)),
            (a, vec![bad(9)], 2, Verdict::Keep),
            // Not by two who contradict each other, nor by nobody.
            (bad(9), vec![a, b], 3, Verdict::Tie),
            (bad(9), vec![a, None], 3, Verdict::Tie),
            (bad(9), vec![bad(8), bad(7)], 3, Verdict::Wait),
            (bad(9), vec![], 3, Verdict::Wait),
            (bad(9), vec![], 1, Verdict::Wait),
            // Whole copies that differ.
            (a, vec![b, b], 3, Verdict::Take(b)),
            (a, vec![a, b], 3, Verdict::Keep),
            (a, vec![None, None], 3, Verdict::Take(None)),
            (None, vec![a, a], 3, Verdict::Take(a)),
            (a, vec![b], 3, Verdict::Wait),
            (a, vec![b], 2, Verdict::Tie),
            (a, vec![b, c], 3, Verdict::Tie),
            (a, vec![b, b, a], 4, Verdict::Tie),
        ] {
            assert_eq!(
                resolve(local, &others, members),
                verdict,
                "{local:?} {others:?}"
            );
        }
    }

    proptest! {
        /// However many answer, and whatever they say: two members that judge the same copies never swap theirs.
        #[test]
        fn no_two_members_take_what_the_other_gives_up(
            copies in proptest::collection::vec(0..4_u64, 2..6)
        ) {
            let digest = |n: &u64| match n { 0 => None, 3 => bad(3), n => row(*n) };
            let copies: Vec<KeyDigest> = copies.iter().map(digest).collect();
            let mut taken = Vec::new();
            for at in 0..copies.len() {
                let mut others = copies.clone();
                let local = others.remove(at);
                match resolve(local, &others, copies.len()) {
                    Verdict::Take(other) => {
                        prop_assert!(others.contains(&other) && !other.is_some_and(|p| p.damaged));
                        taken.push(other);
                    }
                    Verdict::Keep => prop_assert!(!local.is_some_and(|p| p.damaged)),
                    Verdict::Wait | Verdict::Tie => {}
                }
            }
            taken.dedup();
            prop_assert!(taken.len() <= 1, "{copies:?}: {taken:?}");
        }

        #[test]
        fn differences_are_those_of_two_maps(
            local in proptest::collection::btree_map(0..12_u8, 0..3_u64, 0..12),
            remote in proptest::collection::btree_map(0..12_u8, 0..3_u64, 0..12),
        ) {
            let list = |map: &BTreeMap<u8, u64>| -> Vec<(Bytes, RowDigest)> {
                let pair = |(key, sum): (&u8, &u64)| Some((Bytes::from(vec![*key]), row(*sum)?));
                map.iter().filter_map(pair).collect()
            };
            let found = differences(&list(&local), &list(&remote));
            let expected: Vec<_> = (0..12_u8)
                .filter(|key| local.get(key) != remote.get(key))
                .map(|key| {
                    let digest = |map: &BTreeMap<u8, u64>| map.get(&key).and_then(|sum| row(*sum));
                    (Bytes::from(vec![key]), digest(&local), digest(&remote))
                })
                .collect();
            prop_assert_eq!(found, expected);
        }
    }
}
