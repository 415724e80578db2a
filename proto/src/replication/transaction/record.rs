//! The log records of transactions.
//!
//! A prepare or a decision is *open* until a resolve or a forget closes it. The open records are
//! part of a replica's state (T10). Both halves of a split inherit all of them, and each acts only
//! on its own keys.

use bytes::Bytes;

use super::{AttemptId, Branch, LogPosition, Verdict};
use crate::ids::Seq;
use crate::range::KeyRange;
use crate::record::Effects;

/// The meaning of a log record for a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::large_enum_variant,
    reason = "most records that are kept are prepares"
)]
pub enum TransactionRecord {
    /// Locks a part (T3).
    Prepare(Prepare),
    /// Commits an attempt (T6). The log record has the request's ID and outcome.
    Decision(Decision),
    /// Closes a prepare (T7). The log record has the effects, if any apply.
    Resolve {
        /// The attempt.
        attempt: AttemptId,
        /// Whether the attempt has committed or aborted.
        verdict: Verdict,
    },
    /// Closes a decision (T9).
    Forget {
        /// The attempt.
        attempt: AttemptId,
        /// Positions at or after the resolves of all parts. Empty in the half of a split that does
        /// not own the home key.
        resolves: Vec<LogPosition>,
    },
}

/// The locks and the possible effects of one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// The attempt.
    pub attempt: AttemptId,
    /// The transaction's home key.
    pub home: Bytes,
    /// The part's locks.
    pub locks: LockSet,
    /// The effects of each [`Branch`]. Their deadlines count from the prepare.
    pub effects: [Effects; 2],
}

/// The commit of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The attempt.
    pub attempt: AttemptId,
    /// The transaction's home key.
    pub home: Bytes,
    /// The branch that applies.
    pub branch: Branch,
    /// For each part, a range that covers its keys, and the position of its prepare.
    pub parts: Vec<(KeyRange, LogPosition)>,
}

/// The locks that one request needs in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockSet {
    /// The keys, in strictly ascending order.
    pub keys: Vec<(Bytes, LockMode)>,
    /// Ranges that are locked in the shared mode.
    pub ranges: Vec<KeyRange>,
}

impl LockSet {
    /// Returns exclusive locks on the `changed` keys, and shared ones on the others.
    pub fn new<'a>(
        changed: impl IntoIterator<Item = &'a Bytes>,
        read: impl IntoIterator<Item = &'a Bytes>,
        ranges: Vec<KeyRange>,
    ) -> Self {
        let changed = changed
            .into_iter()
            .map(|key| (key.clone(), LockMode::Exclusive));
        let read = read.into_iter().map(|key| (key.clone(), LockMode::Shared));
        let mut keys: Vec<_> = changed.chain(read).collect();
        keys.sort_unstable();
        keys.dedup_by(|weaker, kept| weaker.0 == kept.0);
        Self { keys, ranges }
    }
}

/// The kind of a lock. Two locks conflict unless both are shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LockMode {
    /// A branch changes the key.
    Exclusive,
    /// The key is only read or checked.
    Shared,
}

/// A [`TransactionRecord`] as a log record holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionPayload<'a> {
    /// The position of the record that this one closes; `None` if this one opens.
    pub closes: Option<Seq>,
    /// The output of [`TransactionRecord::encode`].
    pub bytes: &'a [u8],
}

/// An open prepare or decision, as engines and state transfers hold it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OpenRecord {
    /// The record's position.
    pub seq: Seq,
    /// The output of [`TransactionRecord::encode`].
    pub bytes: Bytes,
}

impl OpenRecord {
    /// Returns true if the bytes are a valid prepare or decision.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        TransactionRecord::decode(self.bytes.clone()).is_ok_and(|record| record.opens())
    }
}

impl TransactionRecord {
    /// Returns true for a prepare or a decision.
    #[must_use]
    pub const fn opens(&self) -> bool {
        matches!(self, Self::Prepare(_) | Self::Decision(_))
    }

    /// Returns the positions that a restore must include along with this record (T13).
    pub fn named(&self) -> impl Iterator<Item = LogPosition> {
        let (parts, positions): (&[_], &[_]) = match self {
            Self::Decision(decision) => (&decision.parts, &[]),
            Self::Resolve {
                verdict: Verdict::Committed { decision: at, .. } | Verdict::Undecided { at },
                ..
            } => (&[], std::slice::from_ref(at)),
            Self::Forget { resolves, .. } => (&[], resolves),
            Self::Prepare(_) | Self::Resolve { .. } => (&[], &[]),
        };
        let prepares = parts.iter().map(|(_, prepare)| prepare);
        prepares.chain(positions).copied()
    }
}
