//! Where a watch stands: what it has seen, whom it may ask to go on, and the word by which a later one goes on.

use std::collections::BTreeMap;

use catena_proto::ids::{ClusterId, Epoch, NodeId, Seq, ShardId};
use catena_proto::watch::{WatchBatch, WatchChange, WatchFrom, WatchPosition};

use super::Mutant;

#[doc(hidden)]
pub use crate::compat::watch::*;

/// The place of a watch in one shard. Whatever nodes send, nothing gets past it twice or out of order.
#[derive(Clone, Debug)]
pub struct Cursor {
    shard: ShardId,
    /// `None`: it has not begun, and begins with whatever is committed then.
    at: Option<WatchPosition>,
    /// Members that have not kept what comes next, with the oldest position of each.
    compacted_at: BTreeMap<NodeId, Seq>,
    #[cfg(feature = "mutants")]
    mutant: Option<Mutant>,
}

/// A message that makes no sense: the watch asks again from where it stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node sent changes out of order")]
pub struct OutOfOrder;

impl Cursor {
    /// A watch that begins after a position, or now.
    #[must_use]
    pub const fn new(shard: ShardId, at: Option<WatchPosition>) -> Self {
        Self::with_mutant(shard, at, None)
    }

    /// The same with a bug planted on purpose in builds with the `mutants` feature; others ignore it.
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

    /// Everything up to here was seen.
    #[must_use]
    pub const fn position(&self) -> Option<WatchPosition> {
        self.at
    }

    /// The shard.
    #[must_use]
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    /// Where the next node is to begin.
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

    /// Takes in a message, and gives back what is new in it.
    ///
    /// # Errors
    /// [`OutOfOrder`]; then nothing of it was taken in.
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
            // Who begins now is first told where that is.
            None if !changes.is_empty() => return Err(OutOfOrder),
            None => {}
        }
        self.at = Some(position);
        self.compacted_at.clear();
        Ok(changes)
    }

    /// Whether a member may have what comes next.
    #[must_use]
    pub fn is_candidate(&self, member: NodeId) -> bool {
        !self.compacted_at.contains_key(&member)
    }

    /// A member has not kept what comes next. Once every one of `members` has said so, it is gone: the oldest position
    /// that a watch could begin after is returned.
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

    /// The oldest position among members that have not kept what comes next; `None` if nobody has said so.
    #[must_use]
    pub fn oldest(&self) -> Option<Seq> {
        self.compacted_at.values().min().copied()
    }
}

/// Why a word is no token of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is no token of a watch, or not a whole one: pass on what a watch has said, as it is")]
pub struct BadToken;

const TOKEN_BEGINS: &str = "w2";
/// Tokens of 0.1 do not say of which cluster they are.
const TOKEN_OF_NOBODY_BEGINS: &str = "w1";

/// Which cluster a token is of: enough to tell two apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTag(u32);

impl From<ClusterId> for ClusterTag {
    fn from(cluster: ClusterId) -> Self {
        Self(crc32fast::hash(&cluster.to_bytes()))
    }
}

/// Positions as one word, to be kept and given back whole. It ends with a checksum, so that a part of it is none.
#[must_use]
pub fn token(of: ClusterTag, positions: impl IntoIterator<Item = WatchPosition>) -> String {
    let mut word = format!("{TOKEN_BEGINS}_{:08x}", of.0);
    for at in positions {
        let recovered = at.recovered.map_or_else(String::new, |e| e.to_string());
        word += &format!("_{}.{}.{recovered}", at.shard, at.seq);
    }
    let check = crc32fast::hash(word.as_bytes());
    word + &format!("_{check:08x}")
}

/// The positions in a token, and the cluster that they are of, if it says so.
///
/// # Errors
/// [`BadToken`]
pub fn parse_token(word: &str) -> Result<(Option<ClusterTag>, Vec<WatchPosition>), BadToken> {
    let (said, check) = word.rsplit_once('_').ok_or(BadToken)?;
    if check != format!("{:08x}", crc32fast::hash(said.as_bytes())) {
        return Err(BadToken);
    }
    let mut parts = said.split('_');
    let of = match parts.next() {
        Some(TOKEN_OF_NOBODY_BEGINS) => None,
        Some(TOKEN_BEGINS) => {
            let of = parts.next().and_then(|of| u32::from_str_radix(of, 16).ok());
            Some(ClusterTag(of.ok_or(BadToken)?))
        }
        _ => return Err(BadToken),
    };
    let positions: Result<_, _> = parts.map(|part| position(part).ok_or(BadToken)).collect();
    Ok((of, positions?))
}

fn position(part: &str) -> Option<WatchPosition> {
    let mut numbers = part.split('.');
    let mut next = || numbers.next();
    let (shard, seq, recovered) = (next()?, next()?, next()?);
    let recovered = match recovered {
        "" => None,
        number => Some(Epoch::new(number.parse().ok()?)),
    };
    Some(WatchPosition {
        shard: ShardId::new(shard.parse().ok()?),
        seq: Seq::new(seq.parse().ok()?),
        recovered,
    })
    .filter(|_| numbers.next().is_none())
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
    fn what_was_seen_is_not_seen_again_and_disorder_is_refused() {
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
    fn changes_are_gone_once_every_member_says_so() {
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
            .expect("somebody had it after all");
        assert!(cursor.is_candidate(members[0]) && cursor.oldest().is_none());
    }

    proptest! {
        #[test]
        fn a_token_is_read_back_whole_or_not_at_all(
            positions in prop::collection::vec((any::<u64>(), any::<u64>(), any::<Option<u64>>()), 0..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let position = |(shard, seq, recovered): (u64, u64, Option<u64>)| WatchPosition {
                shard: ShardId::new(shard),
                seq: Seq::new(seq),
                recovered: recovered.map(Epoch::new),
            };
            let positions: Vec<_> = positions.into_iter().map(position).collect();
            let word = token(ClusterTag(7), positions.clone());
            prop_assert_eq!(parse_token(&word), Ok((Some(ClusterTag(7)), positions)));
            prop_assert_eq!(parse_token(&word[..cut.index(word.len())]), Err(BadToken));
        }
    }
}
