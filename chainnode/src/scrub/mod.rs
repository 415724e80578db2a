//! Anti-entropy: decides how to repair corrupt or divergent rows. `runtime` finds and repairs them.
//!
//! Replicas of a busy shard are never at the same position. The caller therefore compares a key
//! only if the local row stayed unchanged while the local position passed those of the peers, so
//! that all digests describe the same state. Each replica repairs only itself.

pub(crate) mod runtime;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::repair::RowDigest;

/// The digest of a replica's row for a key; `None` if the key is absent.
pub(crate) type KeyDigest = Option<RowDigest>;

/// The local replica's action for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The local row is correct.
    Keep,
    /// The peers are correct: replace the local row with the one that has this digest.
    Take(KeyDigest),
    /// Too few peers have responded to decide.
    Wait,
    /// The replicas disagree without a majority. Nothing is repaired; an operator must decide.
    Tie,
}

/// Decides whether the local row of a key needs repair.
///
/// `others` are the digests of the peers that responded, and `members` is the length of the chain.
/// Rows that fail their checksum have no vote; the majority of the remaining members decides.
#[must_use]
pub(crate) fn resolve(local: KeyDigest, others: &[KeyDigest], members: usize) -> Verdict {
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
        // The local row is corrupt and no peer disagrees, so absent peers need not be waited for.
        Some((digest, _)) if votes.len() == 1 && is_corrupt(&local) => taken(*digest),
        _ if others.len() + 1 < members || votes.is_empty() => Verdict::Wait,
        _ => Verdict::Tie,
    }
}

/// Returns each key on which two replicas differ, with the local and the remote digest. Both lists
/// must be in key order.
#[must_use]
pub(crate) fn differences(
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
    fn the_checksum_decides_then_the_majority_and_a_tie_repairs_nothing() {
        let (a, b, c) = (row(1), row(2), row(3));
        for (local, others, members, verdict) in [
            // Any intact row repairs a corrupt one, without waiting for absent peers.
            (bad(9), vec![a], 3, Verdict::Take(a)),
            (bad(9), vec![a, a], 3, Verdict::Take(a)),
            (bad(9), vec![None, None], 3, Verdict::Take(None)),
            (bad(9), vec![bad(9), a], 3, Verdict::Take(a)),
            (a, vec![bad(9)], 2, Verdict::Keep),
            // No repair from peers that disagree, or without an intact row.
            (bad(9), vec![a, b], 3, Verdict::Tie),
            (bad(9), vec![a, None], 3, Verdict::Tie),
            (bad(9), vec![bad(8), bad(7)], 3, Verdict::Wait),
            (bad(9), vec![], 3, Verdict::Wait),
            (bad(9), vec![], 1, Verdict::Wait),
            // Intact rows that differ.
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
        /// Members that compare the same digests all take the same row, so they never swap rows.
        #[test]
        fn members_never_swap_rows(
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
        fn differences_match_a_comparison_of_maps(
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
