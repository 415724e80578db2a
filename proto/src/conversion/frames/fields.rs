//! Protobuf's fields on plain slices (<https://protobuf.dev/programming-guides/encoding/>).

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, encoded_len_varint};

use super::{ParseError, unreadable};
use crate::record::get_varint;

/// The key of a field below 16 that holds a number.
pub(super) const fn number_key(field: u8) -> u8 {
    field << 3
}

/// The key of a field below 16 that holds bytes or a message.
pub(super) const fn part_key(field: u8) -> u8 {
    field << 3 | 2
}

/// The key of a field below 16 that holds four bytes.
pub(super) const fn fixed_key(field: u8) -> u8 {
    field << 3 | 5
}

/// What [`put_number`] writes.
#[inline]
pub(super) const fn number_bytes(number: u64) -> usize {
    1 + encoded_len_varint(number)
}

/// What a field takes that holds so many bytes.
#[inline]
pub(super) const fn part_bytes(bytes: usize) -> usize {
    number_bytes(bytes as u64) + bytes
}

#[inline]
pub(super) fn put_number(out: &mut Vec<u8>, key: u8, mut number: u64) {
    out.push(key);
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Begins a field whose bytes follow.
#[inline]
pub(super) fn open_part(out: &mut Vec<u8>, key: u8, bytes: usize) {
    put_number(out, key, bytes as u64);
}

/// What is left of a message. `None` from any of these: it is not of the usual kind.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    /// Passes the next key if it is this one.
    #[inline]
    pub(super) fn has(&mut self, key: u8) -> bool {
        let rest = self.0.strip_prefix(&[key]);
        rest.map(|rest| self.0 = rest).is_some()
    }

    /// A number that is next, or left out for being 0.
    #[inline]
    pub(super) fn number(&mut self, key: u8) -> Option<u64> {
        match self.has(key) {
            true => get_varint(&mut self.0).ok(),
            false => Some(0),
        }
    }

    /// The bytes behind a key that was passed.
    #[inline]
    pub(super) fn part(&mut self) -> Option<&'a [u8]> {
        let bytes = usize::try_from(get_varint(&mut self.0).ok()?).ok()?;
        self.0.split_off(..bytes)
    }

    /// Nothing follows.
    #[inline]
    pub(super) fn end(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }

    /// The next element of a frame's list. Other fields on the way go into `others`, as prost reads them.
    #[inline]
    pub(super) fn element(
        &mut self,
        list: u8,
        others: &mut impl Message,
    ) -> Result<Option<&'a [u8]>, ParseError> {
        while !self.0.is_empty() {
            if self.has(list) || self.has_or_merges(list, others)? {
                let element = self.part().ok_or_else(|| unreadable("it is cut short"));
                return element.map(Some);
            }
        }
        Ok(None)
    }

    /// A key may be written in more bytes than it needs.
    fn has_or_merges(&mut self, list: u8, others: &mut impl Message) -> Result<bool, ParseError> {
        let (field, kind) = decode_key(&mut self.0).map_err(unreadable)?;
        if field == u32::from(list >> 3) && kind == WireType::LengthDelimited {
            return Ok(true);
        }
        let merged = others.merge_field(field, kind, &mut self.0, DecodeContext::default());
        merged.map(|()| false).map_err(unreadable)
    }
}
