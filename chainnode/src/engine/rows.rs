//! Encoding of a row: `crc32 | flags | version | [expires] | value`, all numbers little-endian.
//!
//! The checksum also covers the key, which detects a row that a corrupt index returns for another
//! key. The value comes last, and is returned as a slice of the engine's buffer without a copy.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::repair::RowDigest;
use catena_table::Value;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::{EngineError, StoredRow};

/// The flag of a row with a deadline.
const EXPIRES: u8 = 1;
/// Size of checksum, flags and version.
const HEAD_BYTES: usize = 4 + 1 + 8;
/// The same with a deadline.
pub(super) const HEAD_BYTES_MAX: usize = HEAD_BYTES + 8;
/// The largest row that is decompressed and checked whole when only its head is needed.
const CHECKED_BYTES_MAX: usize = 4 << 10;
/// Longest part of a key that an error shows.
const KEY_SHOWN_BYTES_MAX: usize = 64;

/// Returns the checksum of a key and of its entry's bytes after the checksum field.
pub(super) fn checksum(key: &[u8], rest: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(key);
    crc.update(rest);
    crc.finalize()
}

/// Returns the error for a corrupt row under `key`.
pub(super) fn corrupt(key: &[u8]) -> EngineError {
    let shown = &key[..key.len().min(KEY_SHOWN_BYTES_MAX)];
    let ellipsis = if shown.len() < key.len() { "…" } else { "" };
    EngineError::Damaged {
        key: format!("key \"{}\"{ellipsis}", shown.escape_ascii()),
        row: Some(Bytes::copy_from_slice(key)),
    }
}

/// Returns the number of bytes that [`put_row`] appends.
pub(super) fn row_len(row: &StoredRow) -> usize {
    HEAD_BYTES + row.expires.map_or(0, |_| 8) + row.value.len()
}

/// Returns the size of the key and the value of an encoded row, without checking it.
pub(super) fn data_bytes(key: &[u8], raw: &[u8]) -> u64 {
    let head_bytes = parse_head(raw).map_or(raw.len(), |head| row_len(&head));
    (key.len() + raw.len() - head_bytes) as u64
}

/// Appends the encoded row.
pub(super) fn put_row(buf: &mut BytesMut, key: &[u8], row: &StoredRow) {
    let start = buf.len();
    buf.put_u32_le(0);
    buf.put_u8(if row.expires.is_some() { EXPIRES } else { 0 });
    buf.put_u64_le(row.version.get());
    if let Some(expires) = row.expires {
        buf.put_u64_le(expires.get());
    }
    buf.put_slice(&row.value);
    let crc = checksum(key, &buf[start + 4..]);
    buf[start..start + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the digest of an encoded row that is corrupt.
pub(super) fn corrupt_digest(raw: &Bytes) -> RowDigest {
    RowDigest {
        version: Seq::ZERO,
        sum: xxh3_64(raw),
        damaged: true,
    }
}

/// Returns the digest of a row, for comparing replicas. It depends on no engine or format.
pub fn row_digest(row: &StoredRow) -> RowDigest {
    let mut sum = Xxh3::new();
    sum.update(&row.version.get().to_le_bytes());
    // Zero can stand for no TTL, since no key expires at log time zero.
    sum.update(&row.expires.unwrap_or(LogTime::ZERO).get().to_le_bytes());
    sum.update(&row.value);
    RowDigest {
        version: row.version,
        sum: sum.digest(),
        damaged: false,
    }
}

/// Combines the digests of a range of rows into one checksum.
pub fn digest(rows: &[(Bytes, RowDigest)]) -> u64 {
    let mut sum = Xxh3::new();
    for (key, print) in rows {
        sum.update(&(key.len() as u64).to_le_bytes());
        sum.update(key);
        sum.update(&print.sum.to_le_bytes());
        sum.update(&[u8::from(print.damaged)]);
    }
    sum.digest()
}

/// Decodes the row stored under `key`. Its value shares `raw`'s memory.
///
/// # Errors
/// [`EngineError::Damaged`].
pub(super) fn read_row(key: &[u8], raw: Bytes) -> Result<StoredRow, EngineError> {
    parse(key, raw).ok_or_else(|| corrupt(key))
}

/// Like [`read_row`], for a row that may be compressed.
pub(super) fn read_stored(key: &[u8], stored: Value<'_>) -> Result<StoredRow, EngineError> {
    read_row(key, stored.decode().map_err(|_| corrupt(key))?.into())
}

/// Checks a row, which it may decompress into `buffer`, and returns it without its value.
pub(super) fn check(
    key: &[u8],
    stored: Value<'_>,
    buffer: &mut Vec<u8>,
) -> Result<StoredRow, EngineError> {
    let raw = if let Some(plain) = stored.plain() {
        plain
    } else {
        buffer.resize(stored.plain_bytes(), 0);
        stored.decode_into(buffer).map_err(|_| corrupt(key))?;
        buffer
    };
    parse_head(raw)
        .filter(|_| is_intact(key, raw))
        .ok_or_else(|| corrupt(key))
}

/// Returns a row without its value. Of a large one, it decompresses only the head, and relies on the
/// checksum of its block.
pub(super) fn read_head(
    key: &[u8],
    stored: Value<'_>,
    buffer: &mut Vec<u8>,
) -> Result<StoredRow, EngineError> {
    if stored.plain_bytes() <= CHECKED_BYTES_MAX || stored.is_suspect() {
        return check(key, stored, buffer);
    }
    let mut head = [0; HEAD_BYTES_MAX];
    stored.decode_head(&mut head).map_err(|_| corrupt(key))?;
    parse_head(&head).ok_or_else(|| corrupt(key))
}

fn parse(key: &[u8], mut raw: Bytes) -> Option<StoredRow> {
    let mut row = parse_head(&raw).filter(|_| is_intact(key, &raw))?;
    // A slice would allocate a reference count.
    raw.advance(row_len(&row));
    row.value = raw;
    Some(row)
}

fn is_intact(key: &[u8], raw: &[u8]) -> bool {
    let parts = raw.split_first_chunk::<4>();
    parts.is_some_and(|(crc, rest)| u32::from_le_bytes(*crc) == checksum(key, rest))
}

#[inline]
fn parse_head(raw: &[u8]) -> Option<StoredRow> {
    let (flags, rest) = raw.get(4..)?.split_first()?;
    let (version, rest) = rest.split_first_chunk::<8>()?;
    let expires = match *flags {
        0 => None,
        EXPIRES => {
            let (expires, _) = rest.split_first_chunk::<8>()?;
            Some(LogTime::new(u64::from_le_bytes(*expires)))
        }
        _ => return None,
    };
    let version = Seq::new(u64::from_le_bytes(*version));
    Some(StoredRow {
        value: Bytes::new(),
        version,
        expires,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encoded(key: &[u8], row: &StoredRow) -> Bytes {
        let mut buf = BytesMut::new();
        put_row(&mut buf, key, row);
        assert_eq!(buf.len(), row_len(row));
        buf.freeze()
    }

    fn any_row() -> impl Strategy<Value = StoredRow> {
        let value = proptest::collection::vec(any::<u8>(), 0..40);
        (value, any::<u64>(), proptest::option::of(any::<u64>())).prop_map(
            |(value, version, expires)| StoredRow {
                value: value.into(),
                version: Seq::new(version),
                expires: expires.map(LogTime::new),
            },
        )
    }

    proptest! {
        #[test]
        fn rows_round_trip(key in proptest::collection::vec(any::<u8>(), 1..20), row in any_row()) {
            let raw = encoded(&key, &row);
            prop_assert_eq!(read_row(&key, raw).expect("the row is intact"), row);
        }

        #[test]
        fn every_flipped_bit_and_truncation_is_detected(row in any_row()) {
            let raw = encoded(b"key", &row);
            for bit in 0..raw.len() * 8 {
                let mut bad = BytesMut::from(&raw[..]);
                bad[bit / 8] ^= 1 << (bit % 8);
                prop_assert!(read_row(b"key", bad.freeze()).is_err(), "bit {}", bit);
            }
            for len in 0..raw.len() {
                prop_assert!(read_row(b"key", raw.slice(..len)).is_err(), "truncated at {}", len);
            }
        }

        #[test]
        fn decoding_never_panics(raw in proptest::collection::vec(any::<u8>(), 0..60)) {
            drop(read_row(b"key", raw.into()));
        }
    }

    #[test]
    fn a_row_under_another_key_is_corrupt_and_the_error_names_the_key() {
        let row = StoredRow {
            value: Bytes::from_static(b"v"),
            version: Seq::new(1),
            expires: None,
        };
        let error = read_row(b"b\xff", encoded(b"a", &row)).expect_err("the key differs");
        assert!(error.to_string().contains("key \"b\\xff\""), "{error}");
    }

    #[test]
    fn the_value_is_not_copied() {
        let row = StoredRow {
            value: Bytes::from(vec![7; 100]),
            version: Seq::new(1),
            expires: None,
        };
        let raw = encoded(b"k", &row);
        let value = read_row(b"k", raw.clone())
            .expect("the row is intact")
            .value;
        assert_eq!(value.as_ptr(), raw[HEAD_BYTES..].as_ptr());
    }
}
