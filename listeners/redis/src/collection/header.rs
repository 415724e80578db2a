//! The body of a header. Numbers are LEB128, and a byte string follows its length.
//!
//! ```text
//! string  0, the value
//! small   kind, meta; for each section: count, size, the string of its names and values
//! large   extent, kind, meta, tag, trees; for each section: count, size, is_estimate, four edges
//! trees   nothing, or a mark and the string of: section, the count and first edge of its own rows,
//!         the root's link and page, the backlog's link, and the string of the unlinked pages' links
//! ```
//!
//! A native client can seal any body, so decoding trusts nothing.

use bytes::Bytes;
use catena_composite::{Extent, Header, Seal};

use super::draft::{Part, Summary};
use super::page::{Link, Node, PAGES};
use super::tree::Tree;
use super::{Draft, Kind, Revision, Section, Upkeep};

const STRING: u8 = 0;
/// The start of the trees. It is no number, so release 0.6 refuses the header.
const TREES_MARK: &[u8] = &[0xff; 8];
/// The height of a root beyond which it is corrupt.
const HEIGHT_MAX: u8 = 64;
const SECTIONS_MAX: usize = 8;
/// The largest body. It exceeds that of any small collection, which each lookup may have to search.
const BODY_BYTES_MAX: usize = 40 << 10;
/// The largest count or size in a header. Sums of such numbers cannot overflow.
const AMOUNT_MAX: u64 = 1 << 52;

/// The meaning of a key's row.
#[derive(Debug)]
pub(crate) enum Stored {
    String(Bytes),
    Collection(Kind, Header),
}

impl Stored {
    pub(crate) fn of(seal: Seal, key: &[u8], value: &Bytes) -> Self {
        let Some(header) = seal.open(key, value) else {
            return Self::String(value.clone());
        };
        let kinds = [
            Kind::Hash,
            Kind::Set,
            Kind::List,
            Kind::SortedSet,
            Kind::Stream,
        ];
        let number = after_extent(&header).first().copied();
        match kinds.into_iter().find(|kind| Some(*kind as u8) == number) {
            Some(kind) => Self::Collection(kind, header),
            None if number == Some(STRING) => Self::String(header.body.slice(1..)),
            None => Self::String(value.clone()),
        }
    }
}

fn after_extent(header: &Header) -> &[u8] {
    let start = header.generation.map_or(0, |_| Extent::BYTES);
    header.body.get(start..).unwrap_or_default()
}

fn draft_of(seal: Seal, key: &Bytes, value: &Bytes) -> Option<Draft> {
    match Stored::of(seal, key, value) {
        Stored::Collection(kind, header) => Draft::decode(key, kind, &header),
        Stored::String(_) => None,
    }
}

/// Returns the type of the collection in a row, and the number of elements that users count.
pub(crate) fn length_of(seal: Seal, row: &[u8], value: &Bytes) -> Option<(Kind, u64)> {
    let draft = draft_of(seal, &Bytes::copy_from_slice(row), value)?;
    Some((draft.kind, draft.len(draft.kind.counted(Section(0)))))
}

/// Returns the next upkeep of the collection in a row, if it has any left.
pub(crate) fn upkeep_of(seal: Seal, row: &Bytes, value: &Bytes, has_pages: bool) -> Option<Upkeep> {
    let (upkeep, _) = draft_of(seal, row, value)?.upkeep(has_pages)?;
    Some(upkeep)
}

/// Returns the type of the collection in a row, or `None` for a string.
pub(crate) fn kind_of(seal: Seal, row: &[u8], value: &Bytes) -> Option<Kind> {
    match Stored::of(seal, row, value) {
        Stored::Collection(kind, _) => Some(kind),
        Stored::String(_) => None,
    }
}

/// Returns the row for a string that would pass as its key's header. Any other is stored as it is.
pub(crate) fn wrap_string(seal: Seal, key: &[u8], value: &Bytes) -> Option<Bytes> {
    seal.open(key, value)?;
    Some(seal.header(key, None, &[&[STRING], &value[..]].concat()))
}

impl Revision {
    /// Returns true if `value` is a header of this revision.
    pub(crate) fn is_in(&self, seal: Seal, value: &Bytes) -> bool {
        let draft = draft_of(seal, &self.key, value);
        draft.is_some_and(|draft| draft.base.as_ref() == Some(self))
    }
}

impl Draft {
    /// Returns `None` if the body is corrupt.
    pub(crate) fn decode(key: &Bytes, kind: Kind, header: &Header) -> Option<Self> {
        let (body, mut draft) = (&header.body, Self::new(kind));
        let input = &mut after_extent(header).get(1..)?;
        draft.meta = body.slice_ref(take_bytes(input)?);
        let mut trees: &[u8] = &[];
        if let Some(generation) = header.generation {
            let (tag, rest) = input.split_first_chunk()?;
            *input = rest;
            draft.base = Some(Revision {
                key: key.clone(),
                generation,
                tag: u64::from_le_bytes(*tag),
            });
            if let Some(rest) = input.strip_prefix(TREES_MARK) {
                *input = rest;
                trees = take_bytes(input)?;
            }
        }
        while !input.is_empty() && draft.parts.len() < SECTIONS_MAX {
            let (len, bytes) = (take_number(input)?, take_number(input)?);
            let mut part = Part::default();
            if draft.base.is_some() {
                part.stored = Summary {
                    len,
                    bytes,
                    is_estimate: take_number(input)? != 0,
                    first: body.slice_ref(take_bytes(input)?),
                    last: body.slice_ref(take_bytes(input)?),
                    front: body.slice_ref(take_bytes(input)?),
                    below_front: body.slice_ref(take_bytes(input)?),
                    is_loose: !kind.has_tight_bounds(),
                };
                part.current = part.stored.clone();
            } else {
                (part.current.len, part.current.bytes) = (len, bytes);
                part.packed = body.slice_ref(take_bytes(input)?);
            }
            draft.parts.push(part);
        }
        while !trees.is_empty() {
            draft.decode_tree(body, &mut trees)?;
        }
        (input.is_empty() && body.len() <= BODY_BYTES_MAX).then_some(draft)
    }

    fn decode_tree(&mut self, body: &Bytes, input: &mut &[u8]) -> Option<()> {
        let section = Section(*input.split_off_first()?);
        let (rows, first_row) = (take_number(input)?, take_bytes(input)?);
        let root = Node {
            link: Link::decode(input).filter(|link| link.height <= HEIGHT_MAX)?,
            page: body.slice_ref(take_bytes(input)?),
        };
        let backlog = Some(Link::decode(input)?).filter(|link| link.id != 0);
        let mut unlinked = take_bytes(input)?;
        if !self.kind.ordered_sections().contains(&section) || self.parts.len() <= PAGES.0.into() {
            return None;
        }
        let Part {
            current, stored, ..
        } = self.part(section);
        (stored.len, stored.bytes) = (rows, current.average_bytes().checked_mul(rows)?);
        stored.first = body.slice_ref(first_row.max(&current.first));
        let tree = Tree {
            root,
            unlinked: std::iter::from_fn(|| Link::decode(&mut unlinked)).collect(),
            backlog,
            // The bounds may have moved past elements whose removal is in the backlog.
            bounds: backlog.is_none().then(|| current.bounds()),
            ..Tree::default()
        };
        self.trees.insert(section, tree);
        Some(())
    }

    fn encode_trees(&self) -> Vec<u8> {
        let mut output = Vec::new();
        for (section, tree) in &self.trees {
            let rows = self.committed_rows(*section);
            let first_row = &self.parts[usize::from(section.0)].stored.first;
            output.push(section.0);
            put_number(&mut output, rows);
            put_bytes(&mut output, if rows > 0 { first_row } else { &[] });
            tree.root.link.encode(&mut output);
            put_bytes(&mut output, &tree.root.page);
            tree.backlog.unwrap_or_default().encode(&mut output);
            let mut unlinked = Vec::new();
            tree.unlinked
                .iter()
                .for_each(|link| link.encode(&mut unlinked));
            put_bytes(&mut output, &unlinked);
        }
        output
    }

    /// Returns the body of a large collection with this `tag`, or else that of a small one.
    pub(super) fn encode(&self, tag: Option<u64>) -> Vec<u8> {
        let mut body = tag.map_or(Vec::new(), |_| self.extent().to_bytes().into());
        body.push(self.kind as u8);
        put_bytes(&mut body, &self.meta);
        body.extend(tag.into_iter().flat_map(u64::to_le_bytes));
        if self.has_trees() {
            body.extend_from_slice(TREES_MARK);
            put_bytes(&mut body, &self.encode_trees());
        }
        for part in &self.parts {
            put_number(&mut body, part.current.len);
            put_number(&mut body, part.current.bytes);
            if tag.is_some() {
                put_number(&mut body, part.current.is_estimate.into());
                put_bytes(&mut body, &part.current.first);
                put_bytes(&mut body, &part.current.last);
                put_bytes(&mut body, &part.current.front);
                put_bytes(&mut body, &part.current.below_front);
                continue;
            }
            let mut packed = part.packed.to_vec();
            for (name, edit) in &part.edits {
                if let Some(value) = &edit.value {
                    put_bytes(&mut packed, name);
                    put_bytes(&mut packed, value);
                }
            }
            put_bytes(&mut body, &packed);
        }
        body
    }
}

/// Returns the names and values of a small collection's section.
pub(super) fn packed_elements(mut packed: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || Some((take_bytes(&mut packed)?, take_bytes(&mut packed)?)))
}

pub(super) fn put_number(output: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        output.push(number as u8 | 0x80);
        number >>= 7;
    }
    output.push(number as u8);
}

pub(super) fn take_number(input: &mut &[u8]) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    while shift < 56 {
        let byte = *input.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return (number <= AMOUNT_MAX).then_some(number);
        }
        shift += 7;
    }
    None
}

pub(super) fn put_bytes(output: &mut Vec<u8>, bytes: &[u8]) {
    put_number(output, bytes.len() as u64);
    output.extend_from_slice(bytes);
}

pub(super) fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_number(input)?).ok()?;
    input.split_off(..length)
}
