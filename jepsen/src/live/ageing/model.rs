//! A model of the contents that a replica may have after the recorded writes.
//!
//! Each key has one writer, so its last acknowledged write is known. A write with an unknown
//! outcome may take effect at any later time, even after later writes, so it stays a candidate for
//! the rest of the run. Each value is generated from a unique number, its *seed*, so the model
//! does not store values.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::rng::Rng;

/// The bytes that each row adds to the live data size besides its key and value, as in the bound on
/// disk use.
const ROW_OVERHEAD_BYTES: u64 = 32;
const SEED_BYTES: usize = size_of::<u64>();

/// An incompressible value: a unique 8-byte number (the seed), then pseudo-random bytes seeded by
/// that number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Value {
    /// The number that identifies the value and seeds its bytes. It is unique within a run.
    pub(super) seed: u64,
    /// The length of the value in bytes, including the 8 bytes of the seed.
    pub(super) len: usize,
}

impl Value {
    pub(super) fn to_bytes(self) -> Bytes {
        let mut rng = Rng::new(self.seed);
        let mut bytes = Vec::with_capacity(self.len + SEED_BYTES);
        bytes.extend_from_slice(&self.seed.to_le_bytes());
        while bytes.len() < self.len {
            bytes.extend_from_slice(&rng.next_u64().to_le_bytes());
        }
        bytes.truncate(self.len);
        bytes.into()
    }

    /// Recovers the seed and length from a value's bytes. Returns `None` if the bytes are corrupt.
    pub(super) fn identify(bytes: &[u8]) -> Option<Self> {
        let seed = u64::from_le_bytes(*bytes.first_chunk()?);
        let len = bytes.len();
        Some(Self { seed, len }).filter(|value| value.to_bytes() == bytes)
    }
}

/// The TTL of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ttl {
    None,
    /// A TTL that expires within the current phase.
    Short,
    /// A TTL that outlasts the run.
    Long,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Put {
    pub(super) value: Value,
    pub(super) ttl: Ttl,
}

/// A write to one key: a put, or a delete if `put` is `None`.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) key: Bytes,
    pub(super) put: Option<Put>,
}

impl Change {
    pub(super) fn delete(key: impl Into<Bytes>) -> Self {
        let key = key.into();
        Self { key, put: None }
    }
}

/// A row that a read returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// The row's value; `None` if its bytes are corrupt.
    pub(super) value: Option<Value>,
    pub(super) has_ttl: bool,
    pub(super) version: u64,
}

pub(super) type Rows = BTreeMap<Bytes, Row>;

/// The states that one key may be in: that of its last acknowledged write, or of any write with an
/// unknown outcome. `None` means that the key is absent.
#[derive(Debug, Default)]
struct Candidates {
    acknowledged: Option<Put>,
    unknown: Vec<Option<Put>>,
}

impl Candidates {
    fn iter(&self) -> impl Iterator<Item = Option<Put>> {
        std::iter::once(self.acknowledged).chain(self.unknown.iter().copied())
    }

    fn allow(&self, row: Option<&Row>) -> bool {
        self.iter().any(|candidate| match (candidate, row) {
            (None, row) => row.is_none(),
            (Some(put), None) => put.ttl == Ttl::Short,
            (Some(put), Some(row)) => {
                row.value == Some(put.value) && row.has_ttl == (put.ttl != Ttl::None)
            }
        })
    }

    fn is_absent(&self) -> bool {
        self.iter().all(|candidate| candidate.is_none()) && self.unknown.is_empty()
    }
}

/// The possible states of each key that may exist. All other keys must be absent.
#[derive(Debug, Default)]
pub(super) struct Model(BTreeMap<Bytes, Candidates>);

impl Model {
    pub(super) fn on_acknowledged(&mut self, change: &Change) {
        let candidates = self.0.entry(change.key.clone()).or_default();
        candidates.acknowledged = change.put;
        if candidates.is_absent() {
            self.0.remove(&change.key);
        }
    }

    pub(super) fn on_unknown(&mut self, change: &Change) {
        let candidates = self.0.entry(change.key.clone()).or_default();
        if !candidates.unknown.contains(&change.put) {
            candidates.unknown.push(change.put);
        }
    }

    /// Records that every acknowledged put with a short TTL has expired.
    pub(super) fn on_expired(&mut self) {
        self.0.retain(|_, candidates| {
            candidates.acknowledged.take_if(|put| put.ttl == Ttl::Short);
            !candidates.is_absent()
        });
    }

    /// Returns an upper bound on the size of the live data in bytes: keys, values and a fixed
    /// overhead per row.
    pub(super) fn live_bytes(&self) -> u64 {
        let row_bytes = |(key, candidates): (&Bytes, &Candidates)| {
            let len = candidates.iter().flatten().map(|put| put.value.len).max()?;
            Some((key.len() + len) as u64 + ROW_OVERHEAD_BYTES)
        };
        self.0.iter().filter_map(row_bytes).sum()
    }

    /// Compares `rows` with the model over `start..end`, and returns a message for each key that is
    /// missing, unexpected or wrong.
    pub(super) fn mismatches(&self, start: &[u8], end: Option<&[u8]>, rows: &Rows) -> Vec<String> {
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let expected = self.0.range::<[u8], _>((Bound::Included(start), end));
        let keys: BTreeSet<&Bytes> = expected.map(|(key, _)| key).chain(rows.keys()).collect();
        let absent = Candidates::default();
        let mismatch = |key: &Bytes| {
            let (candidates, row) = (self.0.get(key).unwrap_or(&absent), rows.get(key));
            if candidates.allow(row) {
                return None;
            }
            let problem = match (row, candidates.acknowledged) {
                (None, _) => "is missing".into(),
                (Some(Row { value: None, .. }), _) => "has a corrupt value".into(),
                (Some(_), None) => "exists, but was deleted, expired or refused".into(),
                (Some(row), Some(put)) => format!("is {row:?}, expected {put:?}"),
            };
            Some(format!("{} {problem}", key.escape_ascii()))
        };
        keys.into_iter().filter_map(mismatch).collect()
    }
}

/// Describes the first key on which two replicas differ, versions included.
pub(super) fn first_difference(one: &Rows, other: &Rows) -> Option<String> {
    let mut keys = one.keys().chain(other.keys());
    let key = keys.find(|key| one.get(*key) != other.get(*key))?;
    let (one, other) = (one.get(key), other.get(key));
    Some(format!("{} is {one:?} and {other:?}", key.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Bytes = Bytes::from_static(b"k");

    fn put(seed: u64, ttl: Ttl) -> Change {
        let value = Value { seed, len: 100 };
        let put = Some(Put { value, ttl });
        Change { key: KEY, put }
    }

    fn rows(seed: u64, has_ttl: bool) -> Rows {
        let row = Row {
            value: Some(Value { seed, len: 100 }),
            has_ttl,
            version: 1,
        };
        [(KEY, row)].into()
    }

    fn allows(model: &Model, rows: &Rows) -> bool {
        model.mismatches(b"", None, rows).is_empty()
    }

    #[test]
    fn a_value_is_identified_unless_a_byte_differs() {
        let value = Value { seed: 7, len: 101 };
        let mut bytes = value.to_bytes().to_vec();
        assert_eq!(Value::identify(&bytes), Some(value));
        bytes[100] ^= 1;
        assert_eq!(Value::identify(&bytes), None);
        assert_eq!(Value::identify(b"short"), None);
    }

    #[test]
    fn only_the_last_acknowledged_write_is_allowed() {
        let mut model = Model::default();
        model.on_acknowledged(&put(1, Ttl::None));
        model.on_acknowledged(&put(2, Ttl::None));
        assert!(allows(&model, &rows(2, false)));
        assert!(!allows(&model, &rows(1, false)), "an old value");
        assert!(!allows(&model, &rows(2, true)), "a TTL from nowhere");
        assert_eq!(model.mismatches(b"", None, &Rows::new()), ["k is missing"]);
        assert!(model.mismatches(b"", Some(b"k"), &Rows::new()).is_empty());
        assert_eq!(model.live_bytes(), 1 + 100 + 32);

        model.on_acknowledged(&Change::delete(KEY));
        assert!(allows(&model, &Rows::new()));
        assert!(!allows(&model, &rows(2, false)), "a deleted key is back");
        assert!(model.0.is_empty(), "deleted keys take no memory");
    }

    #[test]
    fn a_write_with_an_unknown_outcome_may_take_effect_at_any_later_time() {
        let mut model = Model::default();
        model.on_acknowledged(&put(1, Ttl::None));
        model.on_unknown(&put(2, Ttl::None));
        assert!(allows(&model, &rows(1, false)) && allows(&model, &rows(2, false)));
        assert!(!allows(&model, &Rows::new()));

        model.on_acknowledged(&Change::delete(KEY));
        assert!(allows(&model, &Rows::new()) && allows(&model, &rows(2, false)));
        assert!(!allows(&model, &rows(1, false)));

        model.on_unknown(&Change::delete(KEY));
        model.on_acknowledged(&put(3, Ttl::None));
        assert!(allows(&model, &Rows::new()));
    }

    #[test]
    fn a_short_ttl_must_end_and_a_long_one_must_not() {
        let mut model = Model::default();
        model.on_acknowledged(&put(1, Ttl::Short));
        assert!(allows(&model, &rows(1, true)) && allows(&model, &Rows::new()));
        model.on_expired();
        assert!(!allows(&model, &rows(1, true)));

        model.on_acknowledged(&put(2, Ttl::Long));
        model.on_expired();
        assert!(allows(&model, &rows(2, true)));
        assert!(!allows(&model, &Rows::new()) && !allows(&model, &rows(2, false)));
    }

    #[test]
    fn replicas_that_differ_are_found_whichever_has_more() {
        let (one, none) = (rows(1, false), Rows::new());
        assert_eq!(first_difference(&one, &one), None);
        assert!(first_difference(&one, &rows(2, false)).is_some());
        assert!(first_difference(&one, &none).is_some());
        assert!(first_difference(&none, &one).is_some());
    }
}
