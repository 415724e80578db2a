//! Estimates the cost of a split key to the batches whose keys it would separate.
//!
//! A program writes `order/N` and adds to `total` in each batch. A split among the orders turns half
//! of those batches into transactions across shards, which wait for each other's lock on `total`. Two
//! chains then serve a tenth of what one did.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::control::observe::RequestSamples;

/// The additional work of a batch that spans shards, in requests within one shard. It logs five
/// records instead of one, and shares fewer of its messages.
const ADDED_WORK: f64 = 9.0;
/// The time for which such a batch locks its keys, in seconds: about two commits.
const LOCKED_FOR_S: f64 = 0.003;
/// The number of request samples below which no estimate is shown.
const SAMPLES_MIN: usize = 32;

/// Returns the work that a split at `cut` would add, as a share of the shard's work.
pub(super) fn cost(requests: &RequestSamples, cut: &Bytes) -> f64 {
    ADDED_WORK * requests.count_divided_by(cut) as f64 / requests.by_age().len().max(1) as f64
}

/// Returns the share of the time for which one key would be locked after a split at `cut`. Even a few
/// batches that span shards limit the throughput if they all need the same key.
pub(super) fn locked_share(requests: &RequestSamples, requests_per_s: f64, cut: &Bytes) -> f64 {
    let mut uses = BTreeMap::<&Bytes, usize>::new();
    let batches = requests.batches();
    for (key, span) in batches.filter(|(_, span)| span.first < *cut && *cut <= span.last) {
        for key in BTreeSet::from([&span.first, key, &span.last]) {
            *uses.entry(key).or_default() += 1;
        }
    }
    // Every sampled key has one use, however rare it is.
    let repeats = uses.into_values().max().unwrap_or(1) - 1;
    repeats as f64 / requests.by_age().len().max(1) as f64 * requests_per_s * LOCKED_FOR_S
}

/// Returns the percentage of the requests that would span shards after a split at `cut`, rounded up,
/// or `None` if there are too few samples.
pub(super) fn percent(requests: &RequestSamples, cut: &Bytes) -> Option<u32> {
    let count = requests.by_age().len();
    (count >= SAMPLES_MIN).then(|| (100 * requests.count_divided_by(cut)).div_ceil(count) as u32)
}
