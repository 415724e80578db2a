//! What a log holds: records of decided effects, in groups of one origin.
//!
//! A record says what *became* of a request, not what was asked (DESIGN §3.1),
//! so applying it needs no clock and no read. A group is encoded once, by the
//! head that made it; its bytes are logged, forwarded and re-sent as they are.

mod outcome;
mod read;

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use crate::ids::{Incarnation, LogTime, Origin, Seq, SessionId, ShardId};
use crate::op::{Outcome, RequestId};

pub use self::outcome::{decode_outcome, encode_outcome};
pub(crate) use self::read::get_varint;
pub use self::read::{EffectAt, Header, RecordView};

#[doc(hidden)]
pub use crate::compat::record::*;

/// A contiguous batch of records of one origin.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Group {
    /// The head that made it (rule L1).
    pub origin: Origin,
    /// The first record's `seq`.
    pub first: Seq,
    /// The last record's `seq`; `first <= last`.
    pub last: Seq,
    /// The records, each behind its length.
    pub records: Bytes,
}

/// One decided request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    /// The replicated clock at the head when it decided.
    pub at: LogTime,
    /// The request that it answers, if it came in a session.
    pub request: Option<RequestId>,
    /// What the client is told.
    pub outcome: Outcome,
    /// What changes; at most one per key.
    pub effects: Effects,
    /// A session that it opens or closes.
    pub session: SessionChange,
}

/// What one record changes. One effect is the rule, so it costs no allocation.
pub type Effects = SmallVec<[Effect; 1]>;

/// A key's new state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Effect {
    /// The key.
    pub key: Bytes,
    /// What it holds now.
    pub value: NewValue,
    /// When it expires; `None` is never. A tombstone with a time is an expiration: that is when the key's time was up.
    pub expires: Option<LogTime>,
}

/// What a key holds after a record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum NewValue {
    /// Nothing: a tombstone.
    Gone,
    /// This.
    Whole(Bytes),
    /// What it held before, with more at its end.
    Longer(AppendDelta),
}

/// An addition to a long value, which is not logged again for it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AppendDelta {
    /// The key's version before: that of the value which this one begins with.
    pub base: Seq,
    /// The length of that value.
    pub base_bytes: u32,
    /// What comes after it; nothing if only the key's time to live is new.
    pub suffix: Bytes,
}

impl Effect {
    /// Whether the key died because its time was up, and not because somebody deleted it.
    #[must_use]
    pub const fn is_expiration(&self) -> bool {
        self.value.is_gone() && self.expires.is_some()
    }
}

impl NewValue {
    /// Whether the key is no more.
    #[must_use]
    pub const fn is_gone(&self) -> bool {
        matches!(self, Self::Gone)
    }

    /// Bytes of it that the record holds.
    #[must_use]
    pub fn logged_bytes(&self) -> usize {
        match self {
            Self::Gone => 0,
            Self::Whole(value) => value.len(),
            Self::Longer(longer) => longer.suffix.len(),
        }
    }
}

impl From<Option<Bytes>> for NewValue {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Gone, Self::Whole)
    }
}

impl AppendDelta {
    /// The length of the whole value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.base_bytes as usize + self.suffix.len()
    }

    /// The whole value, if `beginning` is what it begins with. One that nobody else holds is made longer in place.
    #[must_use]
    pub fn apply_to(&self, beginning: Bytes, version: Seq) -> Option<Bytes> {
        if version != self.base || beginning.len() != self.base_bytes as usize {
            return None;
        }
        if self.suffix.is_empty() {
            return Some(beginning);
        }
        let mut value = beginning.try_into_mut().unwrap_or_else(|shared| {
            let mut copy = BytesMut::with_capacity(self.bytes());
            copy.extend_from_slice(&shared);
            copy
        });
        value.extend_from_slice(&self.suffix);
        Some(value.freeze())
    }
}

/// What a record does to the table of sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SessionChange {
    /// Nothing, besides the result that the request's slot keeps.
    #[default]
    None,
    /// A session opens; its id is the record's `seq`.
    Open,
    /// A session and its results are forgotten.
    Close(SessionId),
}

/// Why bytes are not a group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// They end early, or continue where they should end.
    #[error("a record is {0}: the sender or the log is damaged")]
    Malformed(&'static str),
    /// They exceed a limit.
    #[error("a group of {bytes} bytes exceeds the limit of {max}")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The checksum does not fit what the group says and where it belongs.
    #[error("the checksum of the group at seq {first} of shard {shard} does not match")]
    Checksum {
        /// The shard it claims.
        shard: ShardId,
        /// The `seq` it claims.
        first: Seq,
    },
}

impl Group {
    /// How many records it holds.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.last.since(self.first) + 1
    }

    /// Its weight in queues and windows, in bytes.
    #[must_use]
    pub const fn weight(&self) -> usize {
        self.records.len() + 64
    }

    /// A checksum that binds the records and where they belong (DESIGN §3.1).
    #[must_use]
    pub fn checksum(&self, shard: ShardId) -> u32 {
        let mut crc = crc32fast::Hasher::new();
        for part in [
            shard.get(),
            self.origin.epoch.get(),
            self.origin.incarnation.get(),
            self.first.get(),
            self.last.get(),
        ] {
            crc.update(&part.to_le_bytes());
        }
        crc.update(&self.records);
        crc.finalize()
    }

    /// The part of the group after `seq`; `None` if nothing is left.
    ///
    /// # Errors
    /// The bytes are not whole records.
    pub fn suffix_after(&self, seq: Seq) -> Result<Option<Self>, RecordError> {
        if seq < self.first {
            return Ok(Some(self.clone()));
        }
        if seq >= self.last {
            return Ok(None);
        }
        let rest = self.split_after(seq)?.1;
        Ok(Some(Self {
            first: seq.next(),
            records: rest,
            ..self.clone()
        }))
    }

    /// The part of the group up to `seq`; `None` if nothing is left.
    ///
    /// # Errors
    /// The bytes are not whole records.
    pub fn prefix_to(&self, seq: Seq) -> Result<Option<Self>, RecordError> {
        if seq >= self.last {
            return Ok(Some(self.clone()));
        }
        if seq < self.first {
            return Ok(None);
        }
        let head = self.split_after(seq)?.0;
        Ok(Some(Self {
            last: seq,
            records: head,
            ..self.clone()
        }))
    }

    fn split_after(&self, seq: Seq) -> Result<(Bytes, Bytes), RecordError> {
        let mut rest = &self.records[..];
        for _ in 0..=seq.since(self.first) {
            read::get_record(&mut rest)?;
        }
        let at = self.records.len() - rest.len();
        Ok((self.records.slice(..at), self.records.slice(at..)))
    }
}

/// Collects the records of one step into a group.
#[derive(Debug)]
pub struct GroupBuilder {
    origin: Origin,
    first: Seq,
    next: Seq,
    bytes: Vec<u8>,
}

impl GroupBuilder {
    /// An empty group that will start at `first`.
    #[must_use]
    pub fn new(origin: Origin, first: Seq) -> Self {
        Self {
            origin,
            first,
            next: first,
            bytes: Vec::new(),
        }
    }

    /// Makes room for so many more bytes of records, so that they need not be moved while they come.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Appends a record; its `seq` is the return value.
    pub fn push(&mut self, record: &Record) -> Seq {
        // Its length goes before it, and takes two bytes as a rule; where it does not, the record is moved.
        let usual = self.bytes.len()..self.bytes.len() + 2;
        self.bytes.resize(usual.end, 0);
        record.encode(&mut self.bytes);
        let (len, mut told) = (self.bytes.len() - usual.end, [0; 10]);
        let mut unused = &mut told[..];
        put_varint(&mut unused, len as u64);
        let unused = unused.len();
        let told = &told[..told.len() - unused];
        if told.len() == usual.len() {
            self.bytes[usual].copy_from_slice(told);
        } else {
            self.bytes.splice(usual, told.iter().copied());
        }
        let seq = self.next;
        self.next = seq.next();
        seq
    }

    /// Bytes collected so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether nothing was pushed yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.next == self.first
    }

    /// Closes the group and starts the next one behind it; `None` if nothing was pushed.
    pub fn take(&mut self) -> Option<Group> {
        if self.is_empty() {
            return None;
        }
        // It is kept for long, and counted by its length.
        if self.bytes.capacity() > 2 * self.bytes.len() {
            self.bytes.shrink_to_fit();
        }
        let group = Group {
            origin: self.origin,
            first: self.first,
            last: self.next.prev(),
            records: std::mem::take(&mut self.bytes).into(),
        };
        self.first = self.next;
        Some(group)
    }
}

// The encoding of a record: flags, log time, then the parts that the flags name.
// Numbers are LEB128 varints. The version of this format is the log's.
const HAS_REQUEST: u8 = 1;
const OPENS_SESSION: u8 = 2;
const CLOSES_SESSION: u8 = 4;
const EFFECT_VALUE: u8 = 1;
const EFFECT_EXPIRES: u8 = 2;
const EFFECT_LONGER: u8 = 4;

impl Record {
    fn encode(&self, out: &mut impl BufMut) {
        let mut flags = 0;
        if self.request.is_some() {
            flags |= HAS_REQUEST;
        }
        match self.session {
            SessionChange::None => {}
            SessionChange::Open => flags |= OPENS_SESSION,
            SessionChange::Close(_) => flags |= CLOSES_SESSION,
        }
        out.put_u8(flags);
        put_varint(out, self.at.get());
        if let Some(request) = self.request {
            put_varint(out, request.session.get());
            put_varint(out, u64::from(request.slot.get()));
            put_varint(out, request.no.get());
        }
        if let SessionChange::Close(id) = self.session {
            put_varint(out, id.get());
        }
        encode_outcome(&self.outcome, out);
        put_varint(out, self.effects.len() as u64);
        for effect in &self.effects {
            let mut flags = match effect.value {
                NewValue::Gone => 0,
                NewValue::Whole(_) => EFFECT_VALUE,
                NewValue::Longer(_) => EFFECT_LONGER,
            };
            if effect.expires.is_some() {
                flags |= EFFECT_EXPIRES;
            }
            out.put_u8(flags);
            put_bytes(out, &effect.key);
            match &effect.value {
                NewValue::Gone => {}
                NewValue::Whole(value) => put_bytes(out, value),
                NewValue::Longer(longer) => {
                    put_varint(out, longer.base.get());
                    put_varint(out, longer.base_bytes.into());
                    put_bytes(out, &longer.suffix);
                }
            }
            if let Some(at) = effect.expires {
                put_varint(out, at.get());
            }
        }
    }
}

#[inline]
fn put_varint(out: &mut impl BufMut, mut n: u64) {
    while n >= 0x80 {
        out.put_u8((n as u8) | 0x80);
        n >>= 7;
    }
    out.put_u8(n as u8);
}

fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// The origin of nothing: what stands before the first record.
pub const ORIGIN_NONE: Origin = Origin {
    epoch: crate::ids::Epoch::ZERO,
    incarnation: Incarnation::ZERO,
};
