//! The encoding of a cached row.
//!
//! ```text
//! capacity (2) | flags and key length (2) | value length (2) | version (6) | key | value
//! ```
//!
//! A row with a TTL or a very large version has a full version and a deadline, 16 bytes together.
//! A large value is not in its entry, whose value length is then [`LARGE_VALUE_BYTES_MIN`].

use bytes::{Buf, BufMut, Bytes};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits::KEY_BYTES_MAX;

use super::super::StoredRow;
use super::ring::UNIT_BYTES;

/// The size from which a value is kept outside its entry.
const LARGE_VALUE_BYTES_MIN: usize = u16::MAX as usize;

const LENGTHS_BYTES: usize = 2 + 2 + 2;
const SHORT_VERSION_BYTES: usize = 6;
const LONG_VERSION_BYTES: usize = 8 + 8;

/// The flag of a key without a row.
const ABSENT: u16 = 1 << 15;
/// The flag of an entry with a full version and room for a deadline.
const LONG: u16 = 1 << 14;
/// The flag of a row with a deadline.
const EXPIRES: u16 = 1 << 13;
const KEY_LENGTH_MASK: u16 = EXPIRES - 1;
const _: () = assert!(KEY_BYTES_MAX <= KEY_LENGTH_MASK as usize);

fn is_long(row: &StoredRow) -> bool {
    row.expires.is_some() || row.version.get() >> (8 * SHORT_VERSION_BYTES) != 0
}

pub(super) const fn is_large(row: &StoredRow) -> bool {
    row.value.len() >= LARGE_VALUE_BYTES_MIN
}

/// Returns the bytes of a row's value that its entry holds.
fn inline_value(row: Option<&StoredRow>) -> &[u8] {
    row.filter(|row| !is_large(row))
        .map_or(&[], |row| &row.value)
}

/// Returns the size of an entry in units of the ring, or `None` if the key is too long to cache.
pub(super) fn units(key: &[u8], row: Option<&StoredRow>) -> Option<u16> {
    let version = if row.is_some_and(is_long) {
        LONG_VERSION_BYTES
    } else {
        SHORT_VERSION_BYTES
    };
    let bytes = LENGTHS_BYTES + version + key.len() + inline_value(row).len();
    (key.len() <= KEY_BYTES_MAX).then_some(bytes.div_ceil(UNIT_BYTES) as u16)
}

/// Returns the units that were allocated for an entry. A row that fits them can replace it.
pub(super) fn capacity(mut entry: &[u8]) -> u16 {
    entry.get_u16_le()
}

/// Returns the key of an entry.
pub(super) fn key(mut entry: &[u8]) -> &[u8] {
    let (_capacity, flags) = (entry.get_u16_le(), entry.get_u16_le());
    let version = match flags & LONG {
        0 => SHORT_VERSION_BYTES,
        _ => LONG_VERSION_BYTES,
    };
    &entry[size_of::<u16>() + version..][..(flags & KEY_LENGTH_MASK).into()]
}

/// Writes an entry whose [`units`] are at most `capacity`.
pub(super) fn encode(mut into: &mut [u8], capacity: u16, key: &[u8], row: Option<&StoredRow>) {
    let (value_bytes, version) = row.map_or((0, 0), |row| (row.value.len(), row.version.get()));
    let expires = row.and_then(|row| row.expires);
    let flags = match row {
        None => ABSENT,
        Some(_) if expires.is_some() => LONG | EXPIRES,
        Some(row) if is_long(row) => LONG,
        Some(_) => 0,
    };
    into.put_u16_le(capacity);
    into.put_u16_le(flags | key.len() as u16);
    into.put_u16_le(value_bytes.min(LARGE_VALUE_BYTES_MIN) as u16);
    if flags & LONG == 0 {
        into.put_uint_le(version, SHORT_VERSION_BYTES);
    } else {
        into.put_u64_le(version);
        into.put_u64_le(expires.map_or(0, LogTime::get));
    }
    into.put_slice(key);
    into.put_slice(inline_value(row));
}

/// Decodes the entry, and has `copy` copy its value or `large` find it. Returns `None` if the entry
/// belongs to another key, or its large value is gone.
pub(super) fn decode(
    mut from: &[u8],
    key: &[u8],
    copy: impl FnOnce(&[u8]) -> Bytes,
    large: impl FnOnce() -> Option<Bytes>,
) -> Option<Option<StoredRow>> {
    let (_capacity, flags, value_bytes) = (from.get_u16_le(), from.get_u16_le(), from.get_u16_le());
    let (version, expires) = match flags & LONG {
        0 => (from.get_uint_le(SHORT_VERSION_BYTES), 0),
        _ => (from.get_u64_le(), from.get_u64_le()),
    };
    let (held, value) = from.split_at((flags & KEY_LENGTH_MASK).into());
    if held != key || flags & ABSENT != 0 {
        return (held == key).then_some(None);
    }
    Some(Some(StoredRow {
        value: match value_bytes.into() {
            LARGE_VALUE_BYTES_MIN => large()?,
            bytes => copy(&value[..bytes]),
        },
        version: Seq::new(version),
        expires: (flags & EXPIRES != 0).then_some(LogTime::new(expires)),
    }))
}
