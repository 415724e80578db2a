//! The row of an element: its key is the generation's prefix, the section and the name.
//!
//! A *long* name does not fit a key. Its row has the name's *stem* and a hash, and the value starts
//! with the rest of the name. Long names with the same stem are thus adjacent, but not in order.

use bytes::Bytes;
use catena_proto::range::KeyRange;
use ring::digest::{SHA256, digest};

use super::header::{put_bytes, take_bytes};
use super::{Element, Section, Span};

/// The length of a stem, and of the longest name that a key has in full.
pub(crate) const STEM_BYTES: usize = 1 << 10;
const HASH_BYTES: usize = 16;
/// The most that a section and a name add to a generation's prefix.
pub(super) const SUFFIX_BYTES_MAX: usize = 1 + STEM_BYTES + HASH_BYTES;

/// Returns the stem of a name, if it is long.
pub(super) fn stem(name: &[u8]) -> Option<&[u8]> {
    (name.len() > STEM_BYTES).then(|| &name[..STEM_BYTES])
}

pub(super) fn row_key(prefix: &[u8], section: Section, name: &[u8]) -> Bytes {
    let Some(stem) = stem(name) else {
        return [prefix, &[section.0], name].concat().into();
    };
    let hash = digest(&SHA256, name);
    [prefix, &[section.0], stem, &hash.as_ref()[..HASH_BYTES]]
        .concat()
        .into()
}

pub(super) fn row_value(name: &[u8], value: &Bytes) -> Bytes {
    if stem(name).is_none() {
        return value.clone();
    }
    let mut row = Vec::new();
    put_bytes(&mut row, &name[STEM_BYTES..]);
    row.extend_from_slice(value);
    row.into()
}

/// Returns the element of a row. It is a copy, because a row may keep its whole page in memory. A
/// long name keeps its hash if the value was not read.
pub(super) fn element_of(prefix: &[u8], key: &[u8], mut value: &[u8]) -> Element {
    let name = key.get(prefix.len() + 1..).unwrap_or_default();
    let long = stem(name).and_then(|stem| Some((stem, take_bytes(&mut value)?)));
    let (start, rest) = long.unwrap_or((name, &[]));
    let mut name = Bytes::from([start, rest, value].concat());
    let value = name.split_off(start.len() + rest.len());
    Element { name, value }
}

/// Returns the rows of a span. If it starts or ends at a long name, they include all with that stem.
pub(super) fn row_range(prefix: &[u8], section: Section, span: &Span) -> KeyRange {
    let after_all = |start| KeyRange::prefix(row_key(prefix, section, start)).end;
    let end = match span.end.as_deref().map(|end| (end, stem(end))) {
        None => after_all(&[]),
        Some((_, Some(stem))) => after_all(stem),
        Some((end, None)) => Some(row_key(prefix, section, end)),
    };
    let start = row_key(prefix, section, stem(&span.start).unwrap_or(&span.start));
    KeyRange { start, end }
}
