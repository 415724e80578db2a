//! Turns on contended keys: the request, and the token that its holder's batch carries. The rules
//! Q1 to Q9 are in `docs/internals/contention.md`.

use std::time::Duration;

use bytes::Bytes;

use crate::access::Rights;
use crate::config::key_after;
use crate::ids::Seq;
use crate::op::{Command, Found};
use crate::range::KeyRange;
use crate::transaction::{LockMode, LockSet};

/// The shortest time for which a turn is held. It covers a round trip on a busy machine.
pub const HOLD_MIN: Duration = Duration::from_millis(100);
/// The longest time for which a turn is held without a renewal. The writes that wait for a stopped
/// holder must not time out, and those of Redis clients have three seconds.
pub const HOLD_MAX: Duration = Duration::from_millis(2500);
/// The longest time for which a turn is held with all its renewals.
pub const RENEWED_HOLD_MAX: Duration = Duration::from_secs(60);
/// The metadata of a unary write that must not wait for a stuck lock or an unavailable shard. It
/// means the same as [`Queueing::no_wait`], which a write of one key does not have.
pub const NO_WAIT_METADATA: &str = "catena-no-wait";
/// Maximum number of rows that a turn delivers.
pub const ROWS_MAX: usize = 256;
/// Maximum size of the values that a turn delivers, in bytes. They fit in a frame of a pipe.
pub const ROW_BYTES_MAX: usize = 64 << 10;

/// A request that a head grants from its memory, without a record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum GrantRequest {
    /// Waits for a turn, or renews one (Q2).
    Turn(Box<TurnRequest>),
    /// Asks for the stamp of a key (Q9), which is the ID of the response's token. It holds nothing.
    Stamp {
        /// The key.
        key: Bytes,
        /// True if the request fails instead of waiting for an unavailable shard.
        no_wait: bool,
    },
}

impl GrantRequest {
    /// Returns the key by which the request is routed.
    #[must_use]
    pub fn first_key(&self) -> &Bytes {
        match self {
            Self::Turn(turn) => &turn.span.start,
            Self::Stamp { key, .. } => key,
        }
    }

    /// Returns the smallest range that covers all keys of the request.
    #[must_use]
    pub fn span(&self) -> KeyRange {
        match self {
            Self::Turn(turn) => turn.span.clone(),
            Self::Stamp { key, .. } => KeyRange {
                start: key.clone(),
                end: Some(key_after(key)),
            },
        }
    }

    /// Returns the keys whose rows the response has.
    #[must_use]
    pub fn delivered(&self) -> &[Bytes] {
        match self {
            Self::Turn(turn) => turn.delivered(),
            Self::Stamp { .. } => &[],
        }
    }

    /// Returns true if the request fails instead of waiting for a stuck lock or an unavailable shard.
    #[must_use]
    pub fn is_no_wait(&self) -> bool {
        match self {
            Self::Turn(turn) => turn.no_wait,
            Self::Stamp { no_wait, .. } => *no_wait,
        }
    }

    /// Q5: holds only what `rights` allow writing, so that a reader cannot delay the writers.
    pub fn restrict(&mut self, rights: &Rights) {
        if let Self::Turn(turn) = self {
            let locks = &mut turn.locks;
            locks.keys.retain(|(key, _)| rights.may_write(key));
            locks.ranges.retain(|range| rights.may_write_all(range));
        }
    }
}

impl From<TurnRequest> for GrantRequest {
    fn from(turn: TurnRequest) -> Self {
        Self::Turn(Box::new(turn))
    }
}

/// A request for a turn on keys of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TurnRequest {
    /// The keys and ranges that the turn holds, as its batch would lock them.
    pub locks: LockSet,
    /// The keys whose rows the turn delivers.
    pub reads: Vec<Bytes>,
    /// True if the request has named a range, even one that it does not hold.
    pub has_ranges: bool,
    /// The smallest range that covers all keys and ranges of the request.
    pub span: KeyRange,
    /// The time since the client's first try.
    pub age: Duration,
    /// The time after which the turn ends without a batch.
    pub hold: Duration,
    /// The granted turn that this request prolongs, if it does not ask for a new one.
    pub renew: Option<Token>,
    /// True if the request fails instead of waiting for a stuck turn.
    pub no_wait: bool,
}

impl TurnRequest {
    /// Returns a request with age zero and the shortest hold, or `None` if it names nothing.
    #[must_use]
    pub fn new(writes: Vec<Bytes>, reads: Vec<Bytes>, ranges: Vec<KeyRange>) -> Option<Self> {
        let locks = LockSet::new(&writes, &reads, ranges);
        let keys = locks.keys.first().zip(locks.keys.last());
        let span = span_of(keys.map(|(first, last)| [&first.0, &last.0]), &locks.ranges)?;
        Some(Self {
            has_ranges: !locks.ranges.is_empty(),
            locks,
            reads,
            span,
            age: Duration::ZERO,
            hold: HOLD_MIN,
            renew: None,
            no_wait: false,
        })
    }

    /// Returns the keys that the holder's batch may change.
    pub fn writes(&self) -> impl Iterator<Item = &Bytes> {
        let keys = self.locks.keys.iter();
        keys.filter_map(|(key, mode)| (*mode == LockMode::Exclusive).then_some(key))
    }

    /// Returns the keys whose rows are read: none for a renewal, or if there are too many to deliver.
    #[must_use]
    pub fn delivered(&self) -> &[Bytes] {
        if self.reads.len() <= ROWS_MAX && self.renew.is_none() {
            &self.reads
        } else {
            &[]
        }
    }
}

/// Returns the smallest range that covers the first and the last of some keys, and `ranges`.
#[must_use]
pub fn span_of(keys: Option<[&Bytes; 2]>, ranges: &[KeyRange]) -> Option<KeyRange> {
    let keys = keys.map(|[first, last]| KeyRange {
        start: first.clone(),
        end: Some(key_after(last)),
    });
    let cover = |one: KeyRange, other: KeyRange| KeyRange {
        start: one.start.min(other.start),
        end: one.end.zip(other.end).map(|(one, other)| one.max(other)),
    };
    keys.into_iter().chain(ranges.iter().cloned()).reduce(cover)
}

/// Returns a stamp with the upper 62 of these bits. It is far above the version of any row.
#[must_use]
pub const fn stamp_from(bits: u64) -> Seq {
    Seq::new((1 << 62) | (bits >> 2))
}

/// Returns true if `version` is the stamp of a missing key (Q9).
#[must_use]
pub const fn is_stamp(version: Seq) -> bool {
    version.get() >> 62 == 1
}

/// Returns true if a command asks for a turn, or ends one.
#[inline]
#[must_use]
pub fn concerns_turn(command: &Command) -> bool {
    match command {
        Command::Transaction(transaction) => !transaction.turns().is_empty(),
        command => matches!(command, Command::Turn(_)),
    }
}

/// The head's record of a granted turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    /// The turn's ID at its head.
    pub id: u64,
    /// A hash of the head's shard, epoch and incarnation. Within one tenure, its log only grows.
    pub tenure: u64,
    /// The commit point at the grant. The rows up to it can never be lost.
    pub committed: Seq,
}

/// A granted turn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Turn {
    /// The [span](TurnRequest::span) of its request. It finds the turn's keys after a split.
    pub span: KeyRange,
    /// The head's record of it.
    pub token: Token,
}

/// The response to a [`GrantRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Granted {
    /// The turn.
    pub turn: Turn,
    /// The rows of the request's reads at the end of the log, unless they exceed the limits.
    pub rows: Found,
}

/// The options of a batch for the queues at its heads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Queueing {
    /// The turns that the batch ends.
    pub turns: Vec<Turn>,
    /// True if the batch fails instead of waiting for a stuck lock or an unavailable shard.
    pub no_wait: bool,
    /// True if keys of several shards are an error, as in a batch without these options.
    pub within_one_shard: bool,
    /// True if the batch asks for the room that a full disk keeps for [markers](super::markers).
    pub has_markers: bool,
    /// The reserve that the batch may use if a quota or a disk is full.
    pub reserve: Option<Reserve>,
}

/// The reason for which a batch may write where new data is refused. Heads cannot verify it, so
/// each reserve is bounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reserve {
    /// The batch adds data, as a step toward removing some or to keep a lock.
    Growing,
    /// The batch adds no data overall, or only the record of a deletion.
    Freeing,
    /// Like [`Self::Freeing`], if a full disk also has room for a later write of this many bytes.
    /// The batch removes data that is lost unless its client can write it again.
    Taking(u64),
}
