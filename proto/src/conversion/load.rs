//! Conversion of the sizes, request rates and key samples of shards.

use std::time::Duration;

use bytes::Bytes;

use super::{ParseError, bounded, counted, each, elements, invalid, key};
use crate::ids::ShardId;
use crate::limits::SHARDS_MAX;
use crate::load::{
    NodeLoad, PROFILE_SAMPLES_MAX, REQUEST_SAMPLES_MAX, RequestSpan, SAMPLE_KEY_BYTES_MAX,
    SAMPLED_SHARDS_MAX, SIZE_SAMPLES_MAX, ShardLoad, SizeProfile, SizeSample,
};
use crate::wire;

impl From<ShardLoad> for wire::ShardLoad {
    fn from(load: ShardLoad) -> Self {
        let span = |RequestSpan { first, last }| wire::RequestSpan { first, last };
        Self {
            shard_id: load.shard.get(),
            bytes: load.bytes,
            writes_per_s: load.writes_per_s,
            reads_per_s: load.reads_per_s,
            size_samples: load.size_samples,
            request_samples: load.request_samples,
            request_spans: load.request_spans.into_iter().map(span).collect(),
            single_shard_batch_age_ms: load
                .single_shard_batch_age
                .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            blocking_shard_id: load.blocking_shard.map(ShardId::get),
        }
    }
}

impl TryFrom<wire::ShardLoad> for ShardLoad {
    type Error = ParseError;

    fn try_from(from: wire::ShardLoad) -> Result<Self, ParseError> {
        if !from.size_samples.is_sorted() {
            return Err(invalid("size_samples", "the keys are not sorted"));
        }
        let requests = from.request_samples;
        let spans = elements("request_spans", from.request_spans, requests.len(), span)?;
        Ok(Self {
            shard: ShardId::new(from.shard_id),
            bytes: from.bytes,
            writes_per_s: from.writes_per_s,
            reads_per_s: from.reads_per_s,
            size_samples: samples("size_samples", from.size_samples, SIZE_SAMPLES_MAX)?,
            request_samples: samples("request_samples", requests, REQUEST_SAMPLES_MAX)?,
            request_spans: spans,
            single_shard_batch_age: from.single_shard_batch_age_ms.map(Duration::from_millis),
            blocking_shard: from.blocking_shard_id.map(ShardId::new),
        })
    }
}

/// Copies a key, because a slice would keep the frame of a report in the leader's memory.
fn sample(field: &'static str, key: &[u8]) -> Result<Bytes, ParseError> {
    bounded(field, key, SAMPLE_KEY_BYTES_MAX).map(Bytes::copy_from_slice)
}

fn samples(field: &'static str, keys: Vec<Bytes>, max: usize) -> Result<Vec<Bytes>, ParseError> {
    elements(field, keys, max, |key| sample(field, &key))
}

fn span(from: wire::RequestSpan) -> Result<RequestSpan, ParseError> {
    if from.first > from.last {
        return Err(invalid("request_spans", "a span ends before it begins"));
    }
    Ok(RequestSpan {
        first: sample("request_spans", &from.first)?,
        last: sample("request_spans", &from.last)?,
    })
}

impl From<&ShardLoad> for wire::ShardUsage {
    fn from(load: &ShardLoad) -> Self {
        Self {
            bytes: load.bytes,
            writes_per_s: load.writes_per_s,
            reads_per_s: load.reads_per_s,
        }
    }
}

impl From<NodeLoad> for wire::NodeLoad {
    fn from(load: NodeLoad) -> Self {
        Self {
            disk_free_bytes: load.disk_free_bytes,
            disk_total_bytes: load.disk_total_bytes,
            shards: load.shards.into_iter().map(Into::into).collect(),
            utilization_percent: load.utilization_percent,
        }
    }
}

impl TryFrom<wire::NodeLoad> for NodeLoad {
    type Error = ParseError;

    fn try_from(from: wire::NodeLoad) -> Result<Self, ParseError> {
        let shards: Vec<ShardLoad> = each(counted("shards", from.shards, SHARDS_MAX)?)?;
        let sampled = shards.iter().filter(|load| load.has_samples()).count();
        if sampled > SAMPLED_SHARDS_MAX {
            let why = format!("{sampled} have samples; at most {SAMPLED_SHARDS_MAX} may");
            return Err(invalid("shards", why));
        }
        Ok(Self {
            disk_free_bytes: from.disk_free_bytes,
            disk_total_bytes: from.disk_total_bytes,
            shards,
            utilization_percent: from.utilization_percent,
        })
    }
}

impl From<SizeProfile> for wire::SampleShardResponse {
    /// Leaves `chain` for the caller to set.
    fn from(profile: SizeProfile) -> Self {
        let sample = |SizeSample { key, bytes_before }| wire::SizeSample { key, bytes_before };
        Self {
            chain: None,
            bytes: profile.bytes,
            exact: profile.exact,
            samples: profile.samples.into_iter().map(sample).collect(),
        }
    }
}

impl TryFrom<wire::SampleShardResponse> for SizeProfile {
    type Error = ParseError;

    fn try_from(from: wire::SampleShardResponse) -> Result<Self, ParseError> {
        let samples = elements("samples", from.samples, PROFILE_SAMPLES_MAX, |sample| {
            Ok(SizeSample {
                key: key(sample.key)?,
                bytes_before: sample.bytes_before.min(from.bytes),
            })
        })?;
        if !samples.is_sorted_by(|a, b| a.key < b.key && a.bytes_before <= b.bytes_before) {
            return Err(invalid("samples", "they are not in ascending order"));
        }
        Ok(Self {
            bytes: from.bytes,
            exact: from.exact,
            samples,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_too_many_or_too_long_samples_is_refused() {
        let parses = |shards, keys, key_bytes| {
            let shard = wire::ShardLoad {
                request_samples: vec![vec![7; key_bytes].into(); keys],
                ..wire::ShardLoad::default()
            };
            let load = wire::NodeLoad {
                shards: vec![shard; shards],
                ..wire::NodeLoad::default()
            };
            NodeLoad::try_from(load).is_ok()
        };
        let (shards, keys, bytes) = (
            SAMPLED_SHARDS_MAX,
            REQUEST_SAMPLES_MAX,
            SAMPLE_KEY_BYTES_MAX,
        );
        assert!(parses(shards, keys, bytes) && parses(shards + 1, 0, 0));
        assert!(!parses(shards + 1, keys, bytes));
        assert!(!parses(shards, keys + 1, bytes));
        assert!(!parses(shards, keys, bytes + 1));
    }
}
