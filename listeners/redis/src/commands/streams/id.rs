//! The IDs of a stream's entries, as arguments, replies and names of elements.

use std::ops::RangeInclusive;

use bytes::{Buf, Bytes};

use crate::collection::{Span, successor};
use crate::commands::numbers::parse_integer;
use crate::commands::quotable;
use crate::reply::Reply;

/// The longest text that Redis reads as an ID.
const TEXT_BYTES_MAX: usize = 127;

/// A time in milliseconds in the upper half, and a sequence number in the lower one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(pub(super) u128);

pub(super) type Ids = RangeInclusive<Id>;

impl Id {
    pub(super) const MIN: Self = Self(0);
    pub(super) const MAX: Self = Self(u128::MAX);
    pub(super) const ALL: Ids = Self::MIN..=Self::MAX;

    pub(super) const fn new(ms: u64, sequence: u64) -> Self {
        Self(((ms as u128) << 64) | sequence as u128)
    }

    pub(super) const fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub(super) fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    /// Returns all greater IDs.
    pub(super) fn later(self) -> Ids {
        self.next()
            .map_or(Self::MAX..=Self::MIN, |next| next..=Self::MAX)
    }

    /// Parses an ID whose sequence number defaults to zero.
    pub(super) fn parse(text: &[u8]) -> Result<Self, Reply> {
        Self::parse_with(text, 0)
    }

    pub(super) fn parse_all(texts: &[Bytes]) -> Result<Vec<Self>, Reply> {
        texts.iter().map(|text| Self::parse(text)).collect()
    }

    /// Parses an ID, `-` or `+`.
    pub(super) fn parse_bound(text: &[u8], default_sequence: u64) -> Result<Self, Reply> {
        match text {
            b"-" => Ok(Self::MIN),
            b"+" => Ok(Self::MAX),
            _ => Self::parse_with(text, default_sequence),
        }
    }

    /// Parses the start of an interval, which a `(` excludes.
    pub(super) fn parse_start(text: &[u8]) -> Result<Self, Reply> {
        let Some(excluded) = text.strip_prefix(b"(") else {
            return Self::parse_bound(text, 0);
        };
        let start = Self::parse(excluded)?.next();
        start.ok_or_else(|| Reply::error("ERR invalid start ID for the interval"))
    }

    pub(super) fn parse_interval(start: &[u8], end: &[u8]) -> Result<Ids, Reply> {
        let start = Self::parse_start(start)?;
        let Some(excluded) = end.strip_prefix(b"(") else {
            return Ok(start..=Self::parse_bound(end, u64::MAX)?);
        };
        let end = Self::parse_with(excluded, u64::MAX)?.0.checked_sub(1);
        let end = end.ok_or_else(|| Reply::error("ERR invalid end ID for the interval"))?;
        Ok(start..=Self(end))
    }

    fn parse_with(text: &[u8], default_sequence: u64) -> Result<Self, Reply> {
        let mut parts = quotable(text, TEXT_BYTES_MAX).splitn(2, |byte| *byte == b'-');
        let ms = parts.next().and_then(parse_part);
        match ms.zip(parts.next().map_or(Some(default_sequence), parse_part)) {
            Some((ms, sequence)) if text.len() <= TEXT_BYTES_MAX => Ok(Self::new(ms, sequence)),
            _ => Err(Reply::error(
                "ERR Invalid stream ID specified as stream command argument",
            )),
        }
    }

    pub(super) fn text(self) -> Bytes {
        format!("{}-{}", self.ms(), self.0 as u64).into()
    }

    pub(super) fn reply(self) -> Reply {
        Reply::Bulk(self.text())
    }

    pub(super) fn name(self, prefix: &[u8]) -> Bytes {
        [prefix, &self.0.to_be_bytes()].concat().into()
    }

    /// Returns the ID at the end of a name.
    pub(super) fn of_name(name: &[u8]) -> Self {
        Self(name.last_chunk().copied().map_or(0, u128::from_be_bytes))
    }
}

/// Returns the names of `ids` behind `prefix`.
pub(super) fn span(prefix: &[u8], ids: &Ids) -> Span {
    Span {
        start: ids.start().name(prefix),
        end: Some(successor(&ids.end().name(prefix))),
    }
}

/// Takes an ID from the start of a stored value. A value that has ended yields zeros.
pub(super) fn take_id(value: &mut Bytes) -> Id {
    Id::new(take_number(value), take_number(value))
}

pub(super) fn take_number(value: &mut Bytes) -> u64 {
    value.try_get_u64().unwrap_or(0)
}

/// Parses half of an ID. Redis refuses a negative integer, and leaves other forms to `strtoull`.
fn parse_part(text: &[u8]) -> Option<u64> {
    if let Some(number) = parse_integer(text) {
        return number.try_into().ok();
    }
    let text = str::from_utf8(text.trim_ascii_start()).ok()?;
    match text.strip_prefix('-') {
        Some(digits) if !digits.starts_with('+') => digits.parse().ok().map(u64::wrapping_neg),
        _ => text.parse().ok(),
    }
}
