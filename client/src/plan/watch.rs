//! The position of a watch in each shard, and the resume tokens that encode it.

use std::collections::BTreeMap;

use catena_proto::ids::{ClusterId, Epoch, NodeId, Seq, ShardId};
use catena_proto::watch::{WatchBatch, WatchChange, WatchFrom, WatchPosition};

use super::Mutant;

/// The position of a watch in one shard. It filters duplicates and rejects out-of-order changes,
/// whatever nodes send.
#[derive(Clone, Debug)]
pub struct Cursor {
    shard: ShardId,
    /// The position up to which all changes have been seen; `None` until the first message of a
    /// watch that starts from now.
    at: Option<WatchPosition>,
    /// Members that no longer retain the next change, each with its oldest position.
    compacted_at: BTreeMap<NodeId, Seq>,
    #[cfg(feature = "mutants")]
    mutant: Option<Mutant>,
}

/// The error for a watch message that is out of order. The watch resumes from its cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node sent changes out of order")]
pub struct OutOfOrder;

impl Cursor {
    /// Creates a cursor that starts after `at`, or from now if `at` is `None`.
    #[must_use]
    pub const fn new(shard: ShardId, at: Option<WatchPosition>) -> Self {
        Self::with_mutant(shard, at, None)
    }

    /// Like [`Self::new`], with a mutant. Builds without the `mutants` feature ignore it.
    #[must_use]
    pub const fn with_mutant(
        shard: ShardId,
        at: Option<WatchPosition>,
        mutant: Option<Mutant>,
    ) -> Self {
        #[cfg(not(feature = "mutants"))]
        let _ = mutant;
        Self {
            shard,
            at,
            compacted_at: BTreeMap::new(),
            #[cfg(feature = "mutants")]
            mutant,
        }
    }

    fn resumes_at_seq(&self) -> bool {
        #[cfg(feature = "mutants")]
        return self.mutant == Some(Mutant::WatchResumesAtSeq);
        #[cfg(not(feature = "mutants"))]
        {
            false
        }
    }

    /// Returns the position up to which all changes have been seen.
    #[must_use]
    pub const fn position(&self) -> Option<WatchPosition> {
        self.at
    }

    /// Returns the shard that this cursor follows.
    #[must_use]
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the start position for the next watch request.
    #[must_use]
    pub fn begin(&self) -> WatchFrom {
        let mut at = self.at;
        if self.resumes_at_seq()
            && let Some(at) = &mut at
        {
            at.seq = at.seq.prev();
        }
        WatchFrom::Positions(at.into_iter().collect())
    }

    /// Advances the cursor by one message and returns the changes that are new.
    ///
    /// # Errors
    /// [`OutOfOrder`], in which case the cursor is unchanged.
    pub fn take(&mut self, batch: WatchBatch) -> Result<Vec<WatchChange>, OutOfOrder> {
        let WatchBatch {
            position,
            mut changes,
        } = batch;
        let rising = changes.windows(2).all(|pair| pair[0].seq <= pair[1].seq);
        let reached = changes.last().is_none_or(|last| last.seq <= position.seq);
        if position.shard != self.shard || !rising || !reached {
            return Err(OutOfOrder);
        }
        match self.at {
            Some(_) if self.resumes_at_seq() => {}
            Some(at) if position.seq < at.seq => return Err(OutOfOrder),
            Some(at) => changes.retain(|change| change.seq > at.seq),
            // A watch that starts from now must first receive its position.
            None if !changes.is_empty() => return Err(OutOfOrder),
            None => {}
        }
        self.at = Some(position);
        self.compacted_at.clear();
        Ok(changes)
    }

    /// Returns true unless `member` has reported that the next change is compacted.
    #[must_use]
    pub fn is_candidate(&self, member: NodeId) -> bool {
        !self.compacted_at.contains_key(&member)
    }

    /// Records that `member` no longer retains the next change. Once all `members` have reported
    /// that, returns the oldest position after which a watch can start.
    pub fn mark_compacted(
        &mut self,
        member: NodeId,
        oldest: Seq,
        members: impl IntoIterator<Item = NodeId>,
    ) -> Option<Seq> {
        self.compacted_at.insert(member, oldest);
        let all = members.into_iter().all(|member| !self.is_candidate(member));
        self.oldest().filter(|_| all)
    }

    /// Returns the oldest position that is still retained by the members that reported the next
    /// change as compacted, or `None` if no member did.
    #[must_use]
    pub fn oldest(&self) -> Option<Seq> {
        self.compacted_at.values().min().copied()
    }
}

/// The error for a string that is not a valid resume token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid or truncated watch token: pass the token exactly as the watch returned it")]
pub struct BadToken;

const TOKEN_PREFIX: &str = "w2";
/// The prefix of tokens from catena 0.1, which do not identify their cluster.
const LEGACY_TOKEN_PREFIX: &str = "w1";

/// A short hash of a cluster ID, which detects a token of another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTag(u32);

impl From<ClusterId> for ClusterTag {
    fn from(cluster: ClusterId) -> Self {
        Self(crc32fast::hash(&cluster.to_bytes()))
    }
}

/// Encodes positions as an opaque resume token. A trailing checksum detects truncation.
#[must_use]
pub fn token(cluster: ClusterTag, positions: impl IntoIterator<Item = WatchPosition>) -> String {
    let mut text = format!("{TOKEN_PREFIX}_{:08x}", cluster.0);
    for at in positions {
        let recovered = at.recovered.map_or_else(String::new, |e| e.to_string());
        text += &format!("_{}.{}.{recovered}", at.shard, at.seq);
    }
    let check = crc32fast::hash(text.as_bytes());
    text + &format!("_{check:08x}")
}

/// Decodes a token into its cluster tag, if it has one, and its positions.
///
/// # Errors
/// [`BadToken`] if it is malformed or truncated.
pub fn parse_token(text: &str) -> Result<(Option<ClusterTag>, Vec<WatchPosition>), BadToken> {
    let (payload, check) = text.rsplit_once('_').ok_or(BadToken)?;
    if check != format!("{:08x}", crc32fast::hash(payload.as_bytes())) {
        return Err(BadToken);
    }
    let mut parts = payload.split('_');
    let cluster = match parts.next() {
        Some(LEGACY_TOKEN_PREFIX) => None,
        Some(TOKEN_PREFIX) => {
            let cluster = parts
                .next()
                .and_then(|cluster| u32::from_str_radix(cluster, 16).ok());
            Some(ClusterTag(cluster.ok_or(BadToken)?))
        }
        _ => return Err(BadToken),
    };
    let positions: Result<_, _> = parts.map(|part| position(part).ok_or(BadToken)).collect();
    Ok((cluster, positions?))
}

fn position(part: &str) -> Option<WatchPosition> {
    let mut numbers = part.split('.');
    let mut next = || numbers.next();
    let (shard, seq, recovered) = (next()?, next()?, next()?);
    let recovered = match recovered {
        "" => None,
        number => Some(Epoch::new(number.parse().ok()?)),
    };
    numbers.next().is_none().then_some(WatchPosition {
        shard: ShardId::new(shard.parse().ok()?),
        seq: Seq::new(seq.parse().ok()?),
        recovered,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use catena_proto::watch::KeyChange;
    use proptest::prelude::*;

    use super::*;

    const SHARD: ShardId = ShardId::new(1);

    fn at(seq: u64) -> WatchPosition {
        WatchPosition {
            shard: SHARD,
            seq: Seq::new(seq),
            recovered: Some(Epoch::ZERO),
        }
    }

    fn batch(to: u64, seqs: &[u64]) -> WatchBatch {
        let change = |seq: &u64| WatchChange {
            seq: Seq::new(*seq),
            key: Bytes::from_static(b"k"),
            now: KeyChange::Deleted,
            previous: None,
        };
        WatchBatch {
            position: at(to),
            changes: seqs.iter().map(change).collect(),
        }
    }

    #[test]
    fn duplicates_are_dropped_and_out_of_order_batches_rejected() {
        let mut cursor = Cursor::new(SHARD, Some(at(4)));
        let seqs = |taken: Result<Vec<WatchChange>, OutOfOrder>| {
            taken.map(|all| all.iter().map(|c| c.seq.get()).collect::<Vec<_>>())
        };
        assert_eq!(
            seqs(cursor.take(batch(6, &[3, 4, 5, 5, 6]))),
            Ok(vec![5, 5, 6])
        );
        for bad in [batch(9, &[8, 7]), batch(9, &[10]), batch(5, &[])] {
            assert_eq!(seqs(cursor.take(bad)), Err(OutOfOrder));
        }
        assert_eq!(cursor.position(), Some(at(6)));
    }

    #[test]
    fn changes_are_compacted_only_when_all_members_report_it() {
        let mut cursor = Cursor::new(SHARD, Some(at(4)));
        let members = [1, 2].map(NodeId::new);
        assert_eq!(
            cursor.mark_compacted(members[0], Seq::new(30), members),
            None
        );
        assert!(!cursor.is_candidate(members[0]) && cursor.is_candidate(members[1]));
        let gone = cursor.mark_compacted(members[1], Seq::new(20), members);
        assert_eq!(gone, Some(Seq::new(20)));
        cursor
            .take(batch(5, &[]))
            .expect("another member still had the changes");
        assert!(cursor.is_candidate(members[0]) && cursor.oldest().is_none());
    }

    proptest! {
        #[test]
        fn tokens_round_trip_and_truncation_is_detected(
            positions in prop::collection::vec((any::<u64>(), any::<u64>(), any::<Option<u64>>()), 0..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let position = |(shard, seq, recovered): (u64, u64, Option<u64>)| WatchPosition {
                shard: ShardId::new(shard),
                seq: Seq::new(seq),
                recovered: recovered.map(Epoch::new),
            };
            let positions: Vec<_> = positions.into_iter().map(position).collect();
            let text = token(ClusterTag(7), positions.clone());
            prop_assert_eq!(parse_token(&text), Ok((Some(ClusterTag(7)), positions)));
            prop_assert_eq!(parse_token(&text[..cut.index(text.len())]), Err(BadToken));
        }
    }
}
