//! The sample of one request, from which the masters choose split keys.

use bytes::Bytes;
use catena_proto::batch::Batch;
use catena_proto::config::KeyRange;
use catena_proto::load::{RequestSpan, SAMPLE_KEY_BYTES_MAX};
use catena_proto::op::Command;
use catena_proto::transaction::Transaction;

/// The keys of a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request<'a> {
    /// One key, or none if it is empty.
    Key(&'a [u8]),
    /// A batch and the ranges of its conditions.
    Batch(&'a Batch, &'a [KeyRange]),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Sample {
    /// One of the request's keys. Always taking the first would hide the load on the others.
    pub(super) key: Bytes,
    /// The span of all its keys, if a split could separate them.
    pub(super) span: Option<RequestSpan>,
}

impl<'a> Request<'a> {
    pub(super) fn of(command: &'a Command) -> Self {
        match command {
            Command::Write { key, .. } => Self::Key(key),
            Command::Turn(turn) => Self::Key(turn.first_key()),
            Command::Batch(batch) => Self::Batch(batch, &[]),
            Command::Transaction(transaction) => Self::of_transaction(transaction),
            _ => Self::Key(&[]),
        }
    }

    pub(super) fn of_transaction(transaction: &'a Transaction) -> Self {
        Self::Batch(&transaction.batch, &transaction.ranges)
    }

    /// Samples the keys that are in `shard`, if there are any. Those of other shards come from a
    /// transaction that spans shards already, or from a client with old routes.
    pub(super) fn sample(self, shard: &KeyRange, random: u64) -> Option<Sample> {
        let (batch, ranges) = match self {
            Self::Key(key) => {
                let is_own = !key.is_empty() && shard.contains(key);
                return is_own.then(|| Sample {
                    key: copy(key),
                    span: None,
                });
            }
            Self::Batch(batch, ranges) => (batch, ranges),
        };
        let ranges = Vec::from_iter(ranges.iter().filter_map(|range| range.overlap(shard)));
        let keys = batch.keys().filter(|key| shard.contains(key));
        let keys = Vec::from_iter(keys.chain(ranges.iter().map(|range| &range.start)));
        let key = keys.get(random.checked_rem(keys.len() as u64)? as usize)?;
        let unbounded = Bytes::from_static(&[u8::MAX]);
        let ends = ranges
            .iter()
            .map(|range| range.end.as_ref().unwrap_or(&unbounded));
        let first = copy(keys.iter().min()?);
        let last = copy(ends.chain(keys.iter().copied()).max()?);
        Some(Sample {
            key: copy(key),
            span: (first < last).then_some(RequestSpan { first, last }),
        })
    }
}

/// Copies the start of a key, so that a sample does not keep its request in memory.
fn copy(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(SAMPLE_KEY_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn sample(keys: &[&'static str], ranges: &[KeyRange], random: u64) -> Option<Sample> {
        let batch = Batch {
            reads: keys.iter().copied().map(Bytes::from).collect(),
            ..Batch::default()
        };
        let shard = KeyRange {
            start: "b".into(),
            end: Some("x".into()),
        };
        Request::Batch(&batch, ranges).sample(&shard, random)
    }

    fn span(keys: &[&'static str], ranges: &[KeyRange]) -> Option<(Bytes, Bytes)> {
        let span = sample(keys, ranges, 0)?.span?;
        Some((span.first, span.last))
    }

    #[test]
    fn a_span_covers_the_keys_and_ranges_that_are_in_the_shard() {
        let pair = |first: &'static str, last: &'static str| Some((first.into(), last.into()));
        assert_eq!(span(&["t", "a", "o", "z"], &[]), pair("o", "t"));
        assert_eq!(
            span(&["o"], &[KeyRange::prefix("p".into())]),
            pair("o", "q")
        );
        assert_eq!(span(&[], &[KeyRange::all()]), pair("b", "x"));
        assert_eq!(span(&["o", "o", "z"], &[]), None);
        assert_eq!(sample(&["a", "z"], &[], 0), None);
    }

    #[test]
    fn each_key_of_a_batch_is_sampled() {
        let samples = (0..9).filter_map(|random| sample(&["t", "a", "o", "c"], &[], random));
        let keys = BTreeSet::from_iter(samples.map(|sample| sample.key));
        assert_eq!(Vec::from_iter(keys), ["c", "o", "t"]);
    }
}
