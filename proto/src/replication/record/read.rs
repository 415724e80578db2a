//! Zero-copy decoding of groups.
//!
//! Every member reads every record, but usually needs only its session and keys. Nothing is
//! allocated, copied or reference-counted until a caller requests an [`Effect`].

use bytes::{Buf, Bytes};

use super::transaction::get_payload;
use super::{
    AppendDelta, Effect, Group, NewValue, Record, RecordError, SessionChange, decode_outcome,
};
use super::{
    CLOSES_SESSION, EFFECT_APPEND, EFFECT_EXPIRES, EFFECT_RESTORED, EFFECT_VALUE, HAS_REQUEST,
    HAS_WALL_MS, OPENS_OWNED_SESSION, OPENS_SESSION, SKIPS, SPLITS, TRANSACTS,
};
use crate::access::SessionOwner;
use crate::ids::{LogTime, RequestNo, Seq, SessionId, SlotNo};
use crate::limits;
use crate::op::{Outcome, RequestId};

/// A [`Record`] without its effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The log time at which the head executed the request.
    pub at: LogTime,
    /// The request's ID, if it ran in a session.
    pub request: Option<RequestId>,
    /// The outcome returned to the client.
    pub outcome: Outcome,
    /// The session that the record opens or closes.
    pub session: SessionChange,
}

/// A record borrowed from its group.
#[derive(Clone, Copy, Debug)]
pub struct RecordView<'a> {
    /// The record's position in the log.
    pub seq: Seq,
    /// The record without its effects.
    pub header: Header,
    /// The complete record, without its length prefix.
    pub(super) bytes: &'a [u8],
    group: &'a Group,
    effects: &'a [u8],
    /// The offset of the record's end in the group's bytes.
    end: usize,
}

/// The offset of an effect in its group's bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EffectAt(u32);

impl Group {
    /// Returns true if the group is a skip: one record without effects covers all its positions.
    #[inline]
    #[must_use]
    pub fn is_skip(&self) -> bool {
        get_record(&mut &self.records[..]).is_ok_and(has_skip_flag)
    }

    /// Checks that the group is a valid skip, or consists of exactly `count()` valid records within
    /// their limits.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn check(&self) -> Result<(), RecordError> {
        if self.check_records()? & TRANSACTS != 0 {
            self.check_transactions()?;
        }
        Ok(())
    }

    /// Checks all but the payloads of transactions. Returns the union of the records' flags.
    fn check_records(&self) -> Result<u8, RecordError> {
        if self.last < self.first || self.first == Seq::ZERO {
            return Err(RecordError::Malformed("invalid seq range"));
        }
        let (bytes, max) = (self.records.len(), limits::GROUP_BYTES_MAX);
        if bytes > max {
            return Err(RecordError::TooLarge { bytes, max });
        }
        if self.changes_range() {
            return self.check_range_change().map(|()| SPLITS);
        }
        if self.is_skip() {
            return self.check_skip().map(|()| SKIPS);
        }
        // Every record takes at least one byte, so a larger count is invalid.
        if self.count() > bytes as u64 {
            return Err(RecordError::Malformed("missing"));
        }
        let (mut rest, mut all_flags) = (&self.records[..], 0);
        for seq in self.first.get()..=self.last.get() {
            let mut record = get_record(&mut rest)?;
            let flags = record.first().copied().unwrap_or(0);
            all_flags |= flags;
            match flags & (SKIPS | SPLITS) {
                0 => {}
                SKIPS => return Err(RecordError::Malformed("a skip among other records")),
                _ => return Err(RecordError::Malformed("a split among other records")),
            }
            get_header(&mut record)?;
            for _ in 0..get_varint(&mut record)? {
                if let Kind::Restored(version) = get_effect(&mut record)?.kind
                    && !(1..seq).contains(&version.get())
                {
                    return Err(RecordError::Malformed("restored version out of range"));
                }
            }
            check_end(record)?;
        }
        check_end(rest).map(|()| all_flags)
    }

    fn check_skip(&self) -> Result<(), RecordError> {
        if self.last.get() > limits::VERSION_FLOOR_MAX {
            return Err(RecordError::Malformed("a skip beyond the highest floor"));
        }
        let mut rest = &self.records[..];
        let mut record = get_record(&mut rest)?;
        let header = get_header(&mut record)?;
        let effects = get_varint(&mut record)?;
        if effects > 0 || header.request.is_some() || header.session != SessionChange::None {
            return Err(RecordError::Malformed("a skip with effects"));
        }
        check_end(record)?;
        check_end(rest)
    }

    /// Returns the records in order. Stops at the first malformed record if the group has not
    /// passed [`Group::check`].
    #[inline]
    pub fn views(&self) -> impl Iterator<Item = RecordView<'_>> {
        let mut rest = &self.records[..];
        let first = if self.is_skip() {
            self.last
        } else {
            self.first
        };
        (first.get()..=self.last.get()).map_while(move |seq| {
            let bytes = get_record(&mut rest).ok()?;
            let mut record = bytes;
            let header = get_header(&mut record).ok()?;
            if get_varint(&mut record).ok()? == 0 {
                // What follows in a split record is no effect.
                record = &[];
            }
            Some(RecordView {
                seq: Seq::new(seq),
                header,
                bytes,
                group: self,
                effects: record,
                end: self.records.len() - rest.len(),
            })
        })
    }

    /// Decodes every record, in order, without copying keys or values.
    ///
    /// # Errors
    /// As [`Group::check`].
    pub fn decode(&self) -> Result<Vec<(Seq, Record)>, RecordError> {
        self.check_records()?;
        let owned = |view: RecordView<'_>| Record {
            at: view.header.at,
            request: view.header.request,
            outcome: view.header.outcome,
            effects: view.effects().collect(),
            session: view.header.session,
        };
        Ok(self.views().map(|view| (view.seq, owned(view))).collect())
    }

    /// Returns the effect at an offset that [`RecordView::keys`] returned for this group.
    #[must_use]
    pub fn effect_at(&self, at: EffectAt) -> Option<Effect> {
        let found = get_effect(&mut self.records.get(at.0 as usize..)?);
        Some(found.ok()?.shared_with(&self.records))
    }

    /// Returns only the key of the effect at `at`.
    #[must_use]
    pub fn key_at(&self, at: EffectAt) -> Option<&[u8]> {
        let mut after_flags = self.records.get(at.0 as usize + 1..)?;
        get_bytes(&mut after_flags, limits::KEY_BYTES_MAX).ok()
    }
}

impl<'a> RecordView<'a> {
    /// Returns the Unix time in milliseconds at which the head executed the record, if the head
    /// logged one. Clocks differ and can step back, so no protocol decision may use this time.
    #[must_use]
    pub fn wall_ms(&self) -> Option<u64> {
        let mut from = self.bytes;
        let flags = get_u8(&mut from).ok()?;
        get_times(&mut from, flags).ok()?.1
    }

    /// Returns the changed keys, each with the offset of its effect.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = (&'a [u8], EffectAt)> + use<'a> {
        let (mut rest, end) = (self.effects, self.end);
        std::iter::from_fn(move || {
            let at = EffectAt(u32::try_from(end - rest.len()).ok()?);
            Some((get_effect(&mut rest).ok()?.key, at))
        })
    }

    /// Returns the effects. Keys and values share the group's memory.
    #[inline]
    pub fn effects(&self) -> impl Iterator<Item = Effect> + use<'a> {
        let (mut rest, group) = (self.effects, self.group);
        std::iter::from_fn(move || Some(get_effect(&mut rest).ok()?.shared_with(&group.records)))
    }
}

impl Header {
    /// Returns the ID of the session that this record, at `seq`, opens. It is in the outcome; every
    /// release before level 3 wrote the record's position there.
    #[must_use]
    pub const fn opened_session(&self, seq: Seq) -> SessionId {
        match self.outcome {
            Outcome::SessionOpened { session } => session,
            _ => SessionId::new(seq.get()),
        }
    }
}

impl From<&Record> for Header {
    fn from(record: &Record) -> Self {
        Self {
            at: record.at,
            request: record.request,
            outcome: record.outcome,
            session: record.session,
        }
    }
}

/// An [`Effect`] borrowed from its group.
pub(super) struct EffectView<'a> {
    key: &'a [u8],
    kind: Kind,
    /// The value or the appended suffix; empty for a tombstone.
    bytes: &'a [u8],
    expires: Option<LogTime>,
}

/// A [`NewValue`] without its bytes.
#[derive(Clone, Copy)]
enum Kind {
    Gone,
    Whole,
    /// The version and length of the base value.
    Longer(Seq, u32),
    Restored(Seq),
}

impl EffectView<'_> {
    #[inline]
    pub(super) fn shared_with(self, encoded: &Bytes) -> Effect {
        let bytes = encoded.slice_ref(self.bytes);
        let value = match self.kind {
            Kind::Gone => NewValue::Gone,
            Kind::Whole => NewValue::Whole(bytes),
            Kind::Longer(base, base_bytes) => NewValue::Longer(AppendDelta {
                base,
                base_bytes,
                suffix: bytes,
            }),
            Kind::Restored(version) => NewValue::Restored {
                value: bytes,
                version,
            },
        };
        Effect {
            key: encoded.slice_ref(self.key),
            value,
            expires: self.expires,
        }
    }
}

/// Returns the bytes of the next record.
#[inline]
pub(super) fn get_record<'a>(from: &mut &'a [u8]) -> Result<&'a [u8], RecordError> {
    get_bytes(from, usize::MAX)
}

/// Reads all that precedes a record's effects.
#[inline(always)]
pub(super) fn get_header(from: &mut &[u8]) -> Result<Header, RecordError> {
    let has_payload = from.first().is_some_and(|flags| flags & TRANSACTS != 0);
    let header = get_header_fields(from)?;
    if has_payload {
        get_payload(from)?;
    }
    Ok(header)
}

#[inline(always)]
pub(super) fn get_header_fields(from: &mut &[u8]) -> Result<Header, RecordError> {
    const SESSION_FLAGS: u8 = OPENS_SESSION | CLOSES_SESSION | OPENS_OWNED_SESSION;
    let flags = get_u8(from)?;
    if flags & TRANSACTS != 0 && flags & (SKIPS | SPLITS) != 0 {
        return Err(RecordError::Malformed("unknown record flags"));
    }
    let (at, _) = get_times(from, flags)?;
    let request = if flags & HAS_REQUEST != 0 {
        Some(RequestId {
            session: SessionId::new(get_varint(from)?),
            slot: SlotNo::new(
                u16::try_from(get_varint(from)?)
                    .map_err(|_| RecordError::Malformed("slot out of range"))?,
            ),
            no: RequestNo::new(get_varint(from)?),
        })
    } else {
        None
    };
    let session = match flags & SESSION_FLAGS {
        0 => SessionChange::None,
        OPENS_SESSION => SessionChange::Open,
        CLOSES_SESSION => SessionChange::Close(SessionId::new(get_varint(from)?)),
        OPENS_OWNED_SESSION => SessionChange::OpenOwned(get_owner(from)?),
        _ => {
            return Err(RecordError::Malformed("several changes of a session"));
        }
    };
    Ok(Header {
        at,
        request,
        outcome: decode_outcome(from)?,
        session,
    })
}

/// Returns a record's log time and its timestamp.
#[inline(always)]
fn get_times(from: &mut &[u8], flags: u8) -> Result<(LogTime, Option<u64>), RecordError> {
    let at = LogTime::new(get_varint(from)?);
    match flags & HAS_WALL_MS {
        0 => Ok((at, None)),
        _ => Ok((at, Some(get_varint(from)?))),
    }
}

#[inline]
fn has_skip_flag(record: &[u8]) -> bool {
    record.first().is_some_and(|flags| flags & SKIPS != 0)
}

fn get_owner(from: &mut &[u8]) -> Result<SessionOwner, RecordError> {
    let (owner, rest) = from
        .split_first_chunk()
        .ok_or(RecordError::Malformed("truncated"))?;
    *from = rest;
    Ok(SessionOwner::from_bytes(*owner))
}

#[inline(always)]
pub(super) fn get_effect<'a>(from: &mut &'a [u8]) -> Result<EffectView<'a>, RecordError> {
    let flags = get_u8(from)?;
    const KIND_FLAGS: u8 = EFFECT_VALUE | EFFECT_APPEND | EFFECT_RESTORED;
    if flags & !(KIND_FLAGS | EFFECT_EXPIRES) != 0 {
        return Err(RecordError::Malformed("unknown effect flags"));
    }
    let key = get_bytes(from, limits::KEY_BYTES_MAX)?;
    let (kind, bytes) = match flags & KIND_FLAGS {
        0 => (Kind::Gone, &[][..]),
        EFFECT_VALUE => (Kind::Whole, get_bytes(from, limits::VALUE_BYTES_MAX)?),
        EFFECT_APPEND => {
            let (base, base_bytes) = (Seq::new(get_varint(from)?), get_varint(from)?);
            let suffix = get_bytes(from, limits::VALUE_BYTES_MAX)?;
            (
                Kind::Longer(base, check_append(base_bytes, suffix)?),
                suffix,
            )
        }
        EFFECT_RESTORED => {
            let kind = Kind::Restored(Seq::new(get_varint(from)?));
            (kind, get_bytes(from, limits::VALUE_BYTES_MAX)?)
        }
        _ => return Err(RecordError::Malformed("effect has several kinds of value")),
    };
    let expires = match flags & EFFECT_EXPIRES {
        0 => None,
        _ => Some(LogTime::new(get_varint(from)?)),
    };
    Ok(EffectView {
        key,
        kind,
        bytes,
        expires,
    })
}

/// Returns the length of an append's base value, if the resulting value is within its limit.
fn check_append(base_bytes: u64, suffix: &[u8]) -> Result<u32, RecordError> {
    let bytes = usize::try_from(base_bytes).unwrap_or(usize::MAX);
    let (bytes, max) = (bytes.saturating_add(suffix.len()), limits::VALUE_BYTES_MAX);
    match u32::try_from(base_bytes) {
        Ok(base_bytes) if bytes <= max => Ok(base_bytes),
        _ => Err(RecordError::TooLarge { bytes, max }),
    }
}

pub(super) const fn check_end(rest: &[u8]) -> Result<(), RecordError> {
    match rest {
        [] => Ok(()),
        _ => Err(RecordError::Malformed("trailing bytes")),
    }
}

#[inline(always)]
pub(super) fn get_u8(from: &mut impl Buf) -> Result<u8, RecordError> {
    let byte = from.chunk().first().copied();
    let byte = byte.ok_or(RecordError::Malformed("truncated"))?;
    from.advance(1);
    Ok(byte)
}

#[inline(always)]
pub(crate) fn get_varint(from: &mut impl Buf) -> Result<u64, RecordError> {
    let (mut n, mut shift) = (0_u64, 0);
    loop {
        let byte = get_u8(from)?;
        if shift == 63 && byte > 1 {
            return Err(RecordError::Malformed("varint exceeds 64 bits"));
        }
        n |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(n);
        }
        shift += 7;
    }
}

#[inline(always)]
pub(super) fn get_bytes<'a>(from: &mut &'a [u8], max: usize) -> Result<&'a [u8], RecordError> {
    let bytes = usize::try_from(get_varint(from)?).unwrap_or(usize::MAX);
    if bytes > max {
        return Err(RecordError::TooLarge { bytes, max });
    }
    from.split_off(..bytes)
        .ok_or(RecordError::Malformed("truncated"))
}
