//! The bytes of headers and element rows.
//!
//! Every byte string is a legal key or value, so both carry a hash of the cluster's ID and their
//! key. The hash prevents accidents. It is no secret, and must not decide about access.

use bytes::Bytes;
use catena_proto::range::KeyRange;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use crate::ranges::{DATABASE_ROWS, REGISTRY_PREFIX};

/// The start of every header. It is not text, and its last byte is the version of the format.
const MAGIC: &[u8] = b"\xffcoll\xc0\0\x01";
const HASH_BYTES: usize = size_of::<u128>();
/// The bytes between a key and a generation. With a zero first, hardly any other key lies between a
/// header and its elements.
pub(crate) const SEPARATOR: &[u8] = b"\0\xffel";
/// The bits that are set in every tag, so that no separator can begin inside one.
const TAG_BITS: u64 = 0x8080_8080_8080_8080;

/// The bytes that a header has beside its body.
pub const HEADER_OVERHEAD_BYTES: usize = MAGIC.len() + HASH_BYTES + size_of::<Generation>();
/// The bytes between the key and the name in an element row.
pub const ELEMENT_OVERHEAD_BYTES: usize =
    SEPARATOR.len() + size_of::<Generation>() + size_of::<u64>();

/// The random number that distinguishes a key's element rows from its earlier and later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Generation(pub u64);

impl Generation {
    /// The generation of a key's short-lived event rows. No header names it.
    pub const EVENTS: Self = Self(0);
}

/// The size of a generation, with which the body of its header starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    /// The exact number of element rows.
    pub rows: u64,
    /// The approximate size of their names and values, in bytes.
    pub bytes: u64,
}

impl Extent {
    /// The length of the encoding.
    pub const BYTES: usize = size_of::<u128>();

    /// Returns the encoding.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        ((u128::from(self.rows) << u64::BITS) | u128::from(self.bytes)).to_be_bytes()
    }
}

/// The content of a collection's own row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The generation of the element rows, or `None` if the body has all elements.
    pub generation: Option<Generation>,
    /// The data type's own bytes, which depend on neither cluster, key nor generation.
    pub body: Bytes,
}

impl Header {
    /// Returns the size of the generation, or `None` if there is none or the body is too short.
    #[must_use]
    pub fn extent(&self) -> Option<Extent> {
        let (rows, rest) = self.generation.and(self.body.split_first_chunk())?;
        Some(Extent {
            rows: u64::from_be_bytes(*rows),
            bytes: u64::from_be_bytes(*rest.first_chunk()?),
        })
    }
}

/// The parts of an element row's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElementRow<'a> {
    /// The key of the header.
    pub key: &'a [u8],
    /// The generation that the row belongs to.
    pub generation: Generation,
    /// The start that all rows of the generation share.
    pub prefix: &'a [u8],
    /// The element's name. It is empty in the fence of a generation that is being built.
    pub name: &'a [u8],
}

impl ElementRow<'_> {
    /// Returns the first key after all rows of the generation.
    #[must_use]
    pub fn generation_end(&self) -> Bytes {
        let rows = KeyRange::prefix(Bytes::copy_from_slice(self.prefix));
        rows.end.expect("the separator has a byte below 0xff")
    }
}

/// Returns false if `value` is not a header of any key in any cluster.
#[inline]
#[must_use]
pub fn may_be_header(value: &[u8]) -> bool {
    value.starts_with(MAGIC)
}

/// The writer and reader of one cluster's headers and element rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seal(u64);

impl Seal {
    /// Returns the seal of the cluster with this ID.
    #[must_use]
    pub fn new(cluster: [u8; 16]) -> Self {
        Self(xxh3_64(&cluster))
    }

    /// Returns the value of the header at the row `key`.
    #[must_use]
    pub fn header(self, key: &[u8], generation: Option<Generation>, body: &[u8]) -> Bytes {
        let number = generation.unwrap_or(Generation::EVENTS).0.to_be_bytes();
        let mut value = [MAGIC, &[0; HASH_BYTES], &number, body].concat();
        let (hash, content) = value[MAGIC.len()..].split_at_mut(HASH_BYTES);
        hash.copy_from_slice(&self.hash(key, content));
        value.into()
    }

    /// Returns the header in the row `key`, or `None` if its value is an ordinary one.
    #[must_use]
    pub fn open(self, key: &[u8], value: &Bytes) -> Option<Header> {
        let (hash, content) = value.strip_prefix(MAGIC)?.split_first_chunk()?;
        let generation = Generation(u64::from_be_bytes(*content.first_chunk()?));
        (self.hash(key, content) == *hash).then(|| Header {
            generation: (generation != Generation::EVENTS).then_some(generation),
            body: value.slice(HEADER_OVERHEAD_BYTES..),
        })
    }

    /// Returns the start of every element row of a generation.
    #[must_use]
    pub fn element_prefix(self, key: &[u8], generation: Generation) -> Bytes {
        let number = generation.0.to_be_bytes();
        let tag = self.tag(key, number);
        [key, SEPARATOR, &number, &tag].concat().into()
    }

    /// Returns the parts of the key `row`, or `None` if it is an ordinary key.
    #[must_use]
    pub fn element(self, row: &[u8]) -> Option<ElementRow<'_>> {
        let key_bytes_max = row.len().checked_sub(ELEMENT_OVERHEAD_BYTES)?;
        if !row.contains(&SEPARATOR[0]) {
            return None;
        }
        // A key may contain the separator, so only the tag shows where it ends.
        (0..=key_bytes_max).find_map(|length| {
            let (key, rest) = row.split_at(length);
            let (number, rest) = rest.strip_prefix(SEPARATOR)?.split_first_chunk()?;
            Some(ElementRow {
                name: rest.strip_prefix(&self.tag(key, *number))?,
                key,
                generation: Generation(u64::from_be_bytes(*number)),
                prefix: &row[..length + ELEMENT_OVERHEAD_BYTES],
            })
        })
    }

    /// Returns true for an element row of a Redis key, or its entry in the registry. A range delete
    /// leaves such a row to the sweeper: its header may have been written behind the scan.
    #[must_use]
    pub fn is_swept(self, row: &[u8]) -> bool {
        let row = row.strip_prefix(REGISTRY_PREFIX.as_bytes()).unwrap_or(row);
        DATABASE_ROWS.contains(row) && self.element(row).is_some()
    }

    fn hash(self, key: &[u8], content: &[u8]) -> [u8; HASH_BYTES] {
        xxh3_128_with_seed(content, xxh3_64_with_seed(key, self.0)).to_be_bytes()
    }

    fn tag(self, key: &[u8], number: [u8; 8]) -> [u8; 8] {
        (xxh3_64_with_seed(&number, xxh3_64_with_seed(key, self.0)) | TAG_BITS).to_be_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"resp/0/k";
    const GENERATION: Generation = Generation(0x0102_0304_0506_0708);

    fn seal() -> Seal {
        Seal::new([7; 16])
    }

    fn hex(bytes: &Bytes) -> String {
        format!("{bytes:x}")
    }

    #[test]
    fn the_stored_bytes_never_change() {
        let extent = Extent { rows: 2, bytes: 9 };
        let large = seal().header(KEY, Some(GENERATION), &extent.to_bytes());
        assert_eq!(
            hex(&large),
            "ff636f6c6cc00001e2c207bfbe45c5c10885a4e7bd518030\
             010203040506070800000000000000020000000000000009"
        );
        let small = seal().header(KEY, None, b"body");
        assert_eq!(
            hex(&small),
            "ff636f6c6cc00001c8cf1e6c682ef09845ec42ed83ff3abb0000000000000000626f6479"
        );
        assert_eq!(
            hex(&seal().element_prefix(KEY, GENERATION)),
            "726573702f302f6b00ff656c0102030405060708a2e2b3abeefec2a0"
        );
        let [large, small] = [large, small].map(|value| seal().open(KEY, &value).expect("sealed"));
        assert_eq!(large.generation, Some(GENERATION));
        assert_eq!(large.extent(), Some(extent));
        assert_eq!((small.generation, small.extent()), (None, None));
        assert_eq!(small.body, "body");
    }

    #[test]
    fn a_changed_or_moved_header_is_an_ordinary_value() {
        let value = seal().header(KEY, Some(GENERATION), b"body");
        assert_eq!(seal().open(b"resp/1/k", &value), None);
        assert_eq!(Seal::new([8; 16]).open(KEY, &value), None);
        for at in 0..value.len() {
            let mut changed = value.to_vec();
            changed[at] ^= 1;
            assert_eq!(seal().open(KEY, &changed.into()), None);
            assert_eq!(seal().open(KEY, &value.slice(..at)), None);
        }
    }

    #[test]
    fn an_element_row_is_recognized_whatever_its_key_and_name_contain() {
        let foreign = Seal::new([8; 16]).element_prefix(KEY, GENERATION);
        assert_eq!(seal().element(&foreign), None);
        for key in [KEY, SEPARATOR, &foreign] {
            let prefix = &seal().element_prefix(key, GENERATION)[..];
            for name in [&b""[..], b"\xff\xff", prefix] {
                let row = [prefix, name].concat();
                let found = seal().element(&row).expect("an element row");
                assert_eq!((found.key, found.prefix, found.name), (key, prefix, name));
                assert_eq!(found.generation, GENERATION);
                assert!(found.generation_end() > row);
            }
            for at in 0..prefix.len() {
                let mut changed = prefix.to_vec();
                changed[at] ^= 1;
                assert_eq!(seal().element(&changed), None);
                assert_eq!(seal().element(&prefix[..at]), None);
            }
        }
    }
}
