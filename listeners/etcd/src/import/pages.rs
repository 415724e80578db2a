//! The keys of the source, in pages that are cheap for it.
//!
//! etcd has no limit on the bytes of a response, and counts all keys of a range whatever its limit
//! is. Pages that all reach to the last key would thus take quadratic time. So each request names
//! only the keys that share a prefix with its start, and the length of that prefix adapts.
//!
//! A page is thus short, unless the sizes of its values are known from a measurement or from the copy.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::range::{KeyRange, key_after};

use super::source::Source;
use super::{ImportError, Result};
use crate::index::Index;
use crate::wire::{KeyValue, RangeRequest, RangeResponse, key_and_end};

/// The size of a page to aim for.
pub(super) const PAGE_BYTES: usize = 2 << 20;
/// Maximum keys in a page whose values are unknown, and in one whose values are mostly known.
const UNKNOWN_KEYS_MAX: usize = 64;
pub(super) const KNOWN_KEYS_MAX: usize = 1024;
/// The number of keys in a range above which the next request is narrower.
const COUNTED_KEYS_MAX: i64 = 4096;

/// The size of the keys that were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of keys.
    pub keys: u64,
    /// The bytes of the keys and values.
    pub bytes: u64,
    /// The number of leases, and the shortest TTL in seconds. Only a measurement has them.
    pub leases: (u64, Option<i64>),
    index_bytes: u64,
}

impl Size {
    pub(super) fn add(&mut self, kv: &KeyValue) {
        self.keys += 1;
        self.bytes += (kv.key.len() + kv.value.len()) as u64;
        self.index_bytes += Index::bytes_of_key(&kv.key, kv.lease != 0) as u64;
    }

    pub(super) const fn index_bytes(&self) -> u64 {
        self.index_bytes
    }
}

/// Checks that a listener with the limit `index_bytes_max` has room left for a history.
pub(super) const fn check_index(index_bytes: u64, index_bytes_max: u64) -> Result<()> {
    let bytes_max = index_bytes_max / 4 * 3;
    if index_bytes > bytes_max {
        return Err(ImportError::IndexTooLarge(bytes_max));
    }
    Ok(())
}

/// The keys of one pass, divided into stretches of half a page.
#[derive(Debug, Default)]
pub(super) struct Stretches {
    /// The number of keys in each stretch, by its last key.
    lengths: BTreeMap<Bytes, usize>,
    /// The keys and bytes after the last stretch.
    open: (usize, usize),
}

impl Stretches {
    /// Adds the next key.
    pub(super) fn add(&mut self, kv: &KeyValue) {
        let (keys, bytes) = (self.open.0 + 1, self.open.1 + kv.key.len() + kv.value.len());
        self.open = (keys, bytes);
        if keys == KNOWN_KEYS_MAX || bytes >= PAGE_BYTES / 2 {
            // A copy, because the key would keep its page in memory.
            self.lengths.insert(Bytes::copy_from_slice(&kv.key), keys);
            self.open = (0, 0);
        }
    }

    /// Returns a number of keys from `start` on that lie within two stretches, or else 0.
    fn known_keys(&self, start: &Bytes) -> usize {
        let mut lengths = self
            .lengths
            .range::<Bytes, _>(start..)
            .map(|(_, keys)| *keys);
        lengths.next().min(lengths.next()).unwrap_or(0)
    }
}

/// Some keys in ascending order. They are all that the source has before `end`, since the last page.
pub(super) struct Page {
    pub(super) kvs: Vec<KeyValue>,
    pub(super) end: Option<Bytes>,
}

/// The position of a pass over a range.
pub(super) struct Pages {
    /// The keys that have not been read; `None` after the last page.
    rest: Option<KeyRange>,
    /// 0 to read each page at the revision that is then current.
    revision: i64,
    /// The length of the prefix that the keys of the next request share.
    shared_bytes: usize,
    /// The bytes by which that prefix shrinks if it has no further keys.
    widening: usize,
    /// The number of keys that fills a page, if they are like those of the last.
    limit: usize,
    /// True if a member may respond alone, and so with an older revision.
    pub(super) is_serializable: bool,
    /// True once a page of known keys has failed. Each further one could burden the source as much.
    distrusts_sizes: bool,
}

impl Pages {
    pub(super) const fn new(keys: KeyRange, revision: i64) -> Self {
        Self {
            rest: Some(keys),
            revision,
            shared_bytes: 0,
            widening: 1,
            limit: 1,
            is_serializable: false,
            distrusts_sizes: false,
        }
    }

    /// Reads the next page. The next `known_keys` keys are expected to fit into one.
    pub(super) async fn next(
        &mut self,
        source: &Source,
        known_keys: usize,
    ) -> Result<Option<Page>> {
        let Some(range) = self.range() else {
            return Ok(None);
        };
        let measured = source.measured.get();
        let measured = measured.map_or(0, |measured| measured.known_keys(&range.start));
        let known_keys = if self.distrusts_sizes {
            0
        } else {
            known_keys.max(measured)
        };
        let (revision, serializable) = (self.revision, self.is_serializable);
        let read = |limit: usize| {
            let (key, range_end) = key_and_end(range.clone());
            source.range(RangeRequest {
                key,
                range_end,
                limit: limit as i64,
                revision,
                serializable,
                ..RangeRequest::default()
            })
        };
        let response = match read(self.limit.max(known_keys)).await {
            // The source may have gained large values among the known ones.
            Err(ImportError::SourceFailed(_) | ImportError::SourceUnavailable(_))
                if known_keys > self.limit =>
            {
                self.distrusts_sizes = true;
                read(1).await?
            }
            response => response?,
        };
        let keys = || response.kvs.iter().map(|kv| &kv.key);
        let is_in_order = keys().is_sorted_by(|first, second| first < second);
        let is_stuck = response.more && response.kvs.is_empty();
        if is_stuck || !is_in_order || !keys().all(|key| range.contains(key)) {
            let why = "a range has other keys than were requested";
            return Err(ImportError::SourceFailed(why.into()));
        }
        Ok(Some(self.advance(range, response)))
    }

    fn range(&self) -> Option<KeyRange> {
        let rest = self.rest.as_ref()?;
        let shared = rest.start.slice(..self.shared_bytes.min(rest.start.len()));
        rest.overlap(&KeyRange::prefix(shared))
    }

    fn advance(&mut self, range: KeyRange, response: RangeResponse) -> Page {
        let (kvs, mut end) = (response.kvs, range.end);
        if let (Some(first), Some(last)) = (kvs.first(), kvs.last()) {
            let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            self.limit = (kvs.len() * PAGE_BYTES / bytes.max(1)).clamp(1, UNKNOWN_KEYS_MAX);
            self.widening = 1;
            if response.more {
                end = Some(key_after(&last.key));
            }
            if response.more && response.count > COUNTED_KEYS_MAX {
                let pairs = first.key.iter().zip(&last.key);
                let common = pairs.take_while(|(first, last)| first == last).count();
                self.shared_bytes = self.shared_bytes.max(common);
            }
        }
        if !response.more {
            self.shared_bytes = self.shared_bytes.saturating_sub(self.widening);
            self.widening *= 2;
        }
        let rest = self.rest.take().zip(end.clone());
        let rest = rest.map(|(rest, start)| KeyRange { start, ..rest });
        self.rest = rest.filter(|rest| !rest.is_empty());
        Page { kvs, end }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Returns the keys that a pass reads, its requests, and the keys that the source counts for it.
    fn read_all(keys: &[Bytes], prefix: &[u8]) -> (Vec<Bytes>, usize, usize) {
        let mut pages = Pages::new(KeyRange::prefix(prefix.to_vec().into()), 0);
        let (mut read, mut requests, mut counted) = (Vec::new(), 0, 0);
        while let Some(range) = pages.range() {
            let rest = &keys[keys.partition_point(|key| *key < range.start)..];
            let found = &rest[..rest.partition_point(|key| range.contains(key))];
            let kv = |key: &Bytes| KeyValue {
                key: key.clone(),
                ..KeyValue::default()
            };
            let response = RangeResponse {
                header: None,
                kvs: found.iter().take(pages.limit).map(kv).collect(),
                more: found.len() > pages.limit,
                count: found.len() as i64,
            };
            let page = pages.advance(range, response);
            read.extend(page.kvs.into_iter().map(|kv| kv.key));
            (requests, counted) = (requests + 1, counted + found.len());
        }
        (read, requests, counted)
    }

    #[test]
    fn the_source_counts_each_key_a_bounded_number_of_times() {
        const KEYS: u64 = 300_000;
        let shapes: [fn(u64) -> String; 3] = [
            |no| format!("/registry/pods/default/{no:08}"),
            |no| format!("/registry/{}/ns-{}/web-{no}", no % 30, no % 997),
            |no| format!("{:016x}", no.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
        ];
        for shape in shapes {
            let keys = Vec::from_iter(BTreeSet::from_iter((0..KEYS).map(shape).map(Bytes::from)));
            let (read, requests, counted) = read_all(&keys, b"");
            assert!(read == keys);
            // Pages that reach to the last key would count each 2,300 times.
            assert!(counted < 100 * keys.len(), "{}", counted / keys.len());
            assert!(requests < 2 * keys.len() / UNKNOWN_KEYS_MAX, "{requests}");
        }
    }

    #[test]
    fn a_measured_page_is_long_among_small_values_and_stops_before_large_ones() {
        let (small, large) = (Bytes::from(vec![0; 100]), Bytes::from(vec![0; 300 << 10]));
        let kvs = Vec::from_iter((0..9000).map(|no| {
            KeyValue {
                key: format!("{no:04}").into(),
                value: if (5000..5100).contains(&no) {
                    &large
                } else {
                    &small
                }
                .clone(),
                ..KeyValue::default()
            }
        }));
        let mut stretches = Stretches::default();
        kvs.iter().for_each(|kv| stretches.add(kv));
        for (at, first) in kvs.iter().enumerate() {
            let page = &kvs[at..][..stretches.known_keys(&first.key)];
            let bytes: usize = page.iter().map(|kv| kv.value.len()).sum();
            assert!(bytes <= PAGE_BYTES + 2 * large.len(), "{at}");
            assert!(at >= 3000 || page.len() == KNOWN_KEYS_MAX, "{at}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(8) })]

        #[test]
        fn a_pass_reads_exactly_the_keys_of_its_prefix(
            keys in prop::collection::vec(
                prop::collection::vec(prop::sample::select(vec![0, 1, 254, 255]), 1..12),
                20_000,
            ),
            prefix in prop::sample::select(vec![&[][..], &[0], &[254], &[255], &[255, 255]]),
        ) {
            let keys = Vec::from_iter(BTreeSet::from_iter(keys.into_iter().map(Bytes::from)));
            let wanted = keys.iter().filter(|key| key.starts_with(prefix));
            prop_assert!(read_all(&keys, prefix).0.iter().eq(wanted));
        }
    }
}
