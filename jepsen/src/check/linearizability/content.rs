//! Value interning: maps each *content* of a key (its value, or its absence) to a small id.
//!
//! A search must not copy a value of many kilobytes for every append, so a content is stored as a
//! parent content plus a suffix. Equal bytes always get the same id, however they were built: a
//! rolling hash finds candidates, and a byte comparison decides. Comparing ids is therefore exact.

use bytes::Bytes;

use crate::check::fixed_map::FixedMap;

/// The interned content of a key: absent, or a byte string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::check) struct ContentId(u32);

impl ContentId {
    /// The key does not exist.
    pub(in crate::check) const ABSENT: Self = Self(0);

    /// The key exists with a content that no response mentions.
    pub(in crate::check) const OTHER: Self = Self(1);

    /// Wraps a number returned by [`ContentId::get`].
    pub(in crate::check) const fn from_raw(raw: u32) -> Self {
        Self(raw)
    }

    /// Returns the id as a number, for use in cache keys.
    pub(in crate::check) const fn get(self) -> u32 {
        self.0
    }
}

#[derive(Debug)]
struct Node {
    /// The bytes after the parent's; the entire content if there is no parent.
    tail: Bytes,
    parent: Option<ContentId>,
    len: usize,
    hash: u64,
    /// A cache for [`Contents::is_prefix`]: the last content that this one was found to be a prefix
    /// of.
    prefix_of: Option<ContentId>,
}

/// The interned contents of one key's history.
#[derive(Debug)]
pub(in crate::check) struct Contents {
    nodes: Vec<Node>,
    by_hash: FixedMap<(u64, usize), Vec<ContentId>>,
    appended: FixedMap<(u32, u32), ContentId>,
    /// Maps (content, appended chunk) to the result. While this is set, every other append yields
    /// [`ContentId::OTHER`].
    edges: Option<FixedMap<(u32, u32), ContentId>>,
}

/// The multiplier of the rolling hash. Any odd number works, because collisions are resolved by
/// comparing bytes.
const BASE: u64 = 0x0100_0000_01b3;

/// The multiplicative inverse of `BASE` modulo 2^64.
const BASE_INVERSE: u64 = 0xce96_5057_aff6_957b;

const _: () = assert!(BASE.wrapping_mul(BASE_INVERSE) == 1);

fn roll(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| {
        hash.wrapping_mul(BASE).wrapping_add(u64::from(*byte) + 1)
    })
}

impl Contents {
    /// Creates a table with only [`ContentId::ABSENT`] and [`ContentId::OTHER`].
    pub(in crate::check) fn new() -> Self {
        let node = |len| Node {
            tail: Bytes::new(),
            parent: None,
            len,
            hash: 0,
            prefix_of: None,
        };
        Self {
            // `OTHER` is longer than any content, so it is a prefix of none.
            nodes: vec![node(0), node(usize::MAX)],
            by_hash: FixedMap::default(),
            appended: FixedMap::default(),
            edges: None,
        }
    }

    /// Makes every append outside `edges` yield [`ContentId::OTHER`]. `None` lifts the restriction.
    pub(in crate::check) fn restrict(&mut self, edges: Option<FixedMap<(u32, u32), ContentId>>) {
        self.edges = edges;
    }

    /// Returns the number of contents, from which the search estimates its memory use.
    pub(in crate::check) fn count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the id of `bytes`, adding it if necessary.
    pub(in crate::check) fn intern(&mut self, bytes: &Bytes) -> ContentId {
        match self.find(bytes) {
            Some(id) => id,
            None => self.add(bytes.clone(), None, bytes.len(), roll(0, bytes)),
        }
    }

    /// Returns the id of `bytes` if it is already interned.
    pub(in crate::check) fn find(&self, bytes: &[u8]) -> Option<ContentId> {
        let candidates = self.by_hash.get(&(roll(0, bytes), bytes.len()))?;
        candidates
            .iter()
            .copied()
            .find(|id| self.has_bytes(*id, bytes))
    }

    /// Returns `content` with `chunk` appended. An absent content counts as empty.
    pub(in crate::check) fn append(&mut self, content: ContentId, chunk: ContentId) -> ContentId {
        if let Some(edges) = &self.edges {
            let after = edges.get(&(content.0, chunk.0));
            return after.copied().unwrap_or(ContentId::OTHER);
        }
        if let Some(known) = self.appended.get(&(content.0, chunk.0)) {
            return *known;
        }
        let tail = self.bytes(chunk);
        let len = self.len(content) + tail.len();
        let hash = roll(self.node(content).hash, &tail);
        let candidates = self.by_hash.get(&(hash, len)).cloned().unwrap_or_default();
        let same = candidates.into_iter().find(|candidate| {
            let bytes = self.bytes(*candidate);
            bytes.ends_with(&tail) && self.has_bytes(content, &bytes[..len - tail.len()])
        });
        let id = match same {
            Some(id) => id,
            None if content == ContentId::ABSENT => self.add(tail, None, len, hash),
            None => self.add(tail, Some(content), len, hash),
        };
        self.appended.insert((content.0, chunk.0), id);
        id
    }

    /// Returns `content` without `suffix`. `content` must end with `suffix`.
    pub(in crate::check) fn without_suffix(
        &mut self,
        content: ContentId,
        suffix: ContentId,
    ) -> ContentId {
        let whole = self.bytes(content);
        let tail = self.bytes(suffix);
        let len = whole.len().saturating_sub(tail.len());
        // Roll the hash backward, so that hashing costs only the length of the suffix.
        let mut hash = self.node(content).hash;
        for byte in tail.iter().rev() {
            hash = hash
                .wrapping_sub(u64::from(*byte) + 1)
                .wrapping_mul(BASE_INVERSE);
        }
        let candidates = self
            .by_hash
            .get(&(hash, len))
            .map_or(&[][..], Vec::as_slice);
        match candidates
            .iter()
            .copied()
            .find(|id| self.has_bytes(*id, &whole[..len]))
        {
            Some(id) => id,
            None => self.add(whole.slice(..len), None, len, hash),
        }
    }

    /// Returns the content for the decimal form of `value`.
    pub(in crate::check) fn integer(&mut self, value: i64) -> ContentId {
        self.intern(&Bytes::from(value.to_string()))
    }

    /// Parses a content as a decimal integer. An absent content counts as 0.
    pub(in crate::check) fn integer_of(&mut self, content: ContentId) -> Option<i64> {
        if content == ContentId::ABSENT {
            return Some(0);
        }
        std::str::from_utf8(&self.bytes(content)).ok()?.parse().ok()
    }

    /// Returns the length in bytes; 0 for an absent content.
    pub(in crate::check) fn len(&self, content: ContentId) -> usize {
        self.node(content).len
    }

    /// Returns the bytes of a content; empty if it is absent.
    ///
    /// The flattened bytes are cached, so a second call is free.
    pub(in crate::check) fn bytes(&mut self, content: ContentId) -> Bytes {
        if self.node(content).parent.is_some() {
            let mut pieces = Vec::new();
            let mut at = Some(content);
            while let Some(id) = at {
                pieces.push(self.node(id).tail.clone());
                at = self.node(id).parent;
            }
            pieces.reverse();
            let whole = Bytes::from(pieces.concat());
            if let Some(node) = self.nodes.get_mut(content.0 as usize) {
                node.tail = whole;
                node.parent = None;
            }
        }
        self.node(content).tail.clone()
    }

    /// Returns true if `content` is a prefix of `whole`. Absent and empty are prefixes of
    /// everything.
    pub(in crate::check) fn is_prefix(&mut self, content: ContentId, whole: ContentId) -> bool {
        if content == whole || self.len(content) == 0 {
            return true;
        }
        if self.len(content) > self.len(whole) {
            return false;
        }
        let bytes = self.bytes(whole);
        let mut at = content;
        let mut end = self.len(content);
        loop {
            let node = self.node(at);
            if node.prefix_of == Some(whole) {
                break;
            }
            let start = end - node.tail.len();
            if bytes[start..end] != node.tail {
                return false;
            }
            match node.parent {
                Some(parent) => at = parent,
                None => break,
            }
            end = start;
        }
        if let Some(node) = self.nodes.get_mut(content.0 as usize) {
            node.prefix_of = Some(whole);
        }
        true
    }

    /// Returns true if `whole` contains `chunk` at the offset where `content` ends.
    pub(in crate::check) fn continues_with(
        &mut self,
        whole: ContentId,
        content: ContentId,
        chunk: ContentId,
    ) -> bool {
        let start = self.len(content);
        let chunk = self.bytes(chunk);
        self.bytes(whole)
            .get(start..)
            .is_some_and(|rest| rest.starts_with(&chunk))
    }

    fn node(&self, id: ContentId) -> &Node {
        // Only this table creates ids, and it never removes nodes.
        &self.nodes[id.0 as usize]
    }

    fn add(&mut self, tail: Bytes, parent: Option<ContentId>, len: usize, hash: u64) -> ContentId {
        // The search reaches its memory limit long before 2^32 contents.
        let id = ContentId(u32::try_from(self.nodes.len()).unwrap_or(u32::MAX));
        self.nodes.push(Node {
            tail,
            parent,
            len,
            hash,
            prefix_of: None,
        });
        self.by_hash.entry((hash, len)).or_default().push(id);
        id
    }

    /// Returns true if `content`, which must not be absent, consists of exactly these bytes.
    fn has_bytes(&self, content: ContentId, bytes: &[u8]) -> bool {
        let mut rest = bytes;
        let mut at = Some(content);
        while let Some(id) = at {
            let node = self.node(id);
            match rest.strip_suffix(&node.tail[..]) {
                Some(before) => rest = before,
                None => return false,
            }
            at = node.parent;
        }
        rest.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn equal_bytes_get_the_same_id_however_they_were_built() {
        let mut contents = Contents::new();
        let [a, b, ab, bc, c] =
            ["a", "b", "ab", "bc", "c"].map(|text| contents.intern(&bytes(text)));
        let by_pieces = contents.append(ab, c);
        assert_eq!(contents.append(a, bc), by_pieces);
        assert_eq!(contents.append(a, b), ab);
        assert_eq!(contents.intern(&bytes("abc")), by_pieces);
        assert_eq!(contents.append(ContentId::ABSENT, a), a);
        assert_eq!(contents.bytes(by_pieces), bytes("abc"));
        let empty = contents.intern(&bytes(""));
        assert_ne!(empty, ContentId::ABSENT);
        assert_eq!(contents.append(empty, a), a);
        assert_eq!(contents.without_suffix(by_pieces, bc), a);
        assert_eq!(contents.without_suffix(by_pieces, by_pieces), empty);
        let cut = contents.without_suffix(by_pieces, c);
        assert_eq!(cut, ab);
    }

    #[test]
    fn prefix_checks_compare_bytes_across_appends() {
        let mut contents = Contents::new();
        let [a, b, whole] = ["a", "b", "abab"].map(|text| contents.intern(&bytes(text)));
        let ab = contents.append(a, b);
        let aba = contents.append(ab, a);
        let abaa = contents.append(aba, a);
        assert!(contents.is_prefix(aba, whole));
        assert!(
            contents.is_prefix(aba, whole),
            "the cached result is the same"
        );
        assert!(!contents.is_prefix(abaa, whole));
        assert!(!contents.is_prefix(b, whole));
        assert!(contents.continues_with(whole, aba, b));
        assert!(!contents.continues_with(whole, aba, a));
        assert!(contents.is_prefix(ContentId::ABSENT, whole));
    }

    #[test]
    fn integers_are_decimal_and_absent_is_zero() {
        let mut contents = Contents::new();
        let seven = contents.integer(-7);
        assert_eq!(contents.integer_of(seven), Some(-7));
        assert_eq!(contents.integer_of(ContentId::ABSENT), Some(0));
        let word = contents.intern(&bytes("x"));
        assert_eq!(contents.integer_of(word), None);
    }
}
