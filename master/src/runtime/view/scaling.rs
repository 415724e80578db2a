//! The leader's view of automatic splitting, for `catena status`, `catena scaling` and the metrics.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::time::Mono;
use catena_proto::wire;

use crate::control::{self, Finding, Observed, Obstacle};
use crate::runtime::clock;
use crate::state::{MasterState, SCALING, ScalingPolicy};

const HOUR: Duration = Duration::from_secs(60 * 60);
/// The maximum number of upcoming merges in a response.
const MERGES_MAX: usize = 16;

pub(super) fn view(state: &MasterState, observed: &Observed, now: Mono) -> wire::ScalingStatus {
    let findings = control::scaling_findings(state, observed, now);
    let candidates = observed.scaling().quiet.upcoming(state);
    let merges = candidates
        .take(MERGES_MAX)
        .map(|candidate| wire::UpcomingMerge {
            left_shard_id: candidate.left.get(),
            right_shard_id: candidate.right.get(),
            kind: candidate.reason.kind().to_owned(),
            detail: candidate.to_string(),
        });
    wire::ScalingStatus {
        policy: Some(policy(state.scaling())),
        paused: state.is_paused(SCALING),
        findings: findings.iter().map(|found| finding(state, found)).collect(),
        splits_last_hour: control::automatic_splits(state, HOUR, clock::wall()) as u64,
        merges_last_hour: control::automatic_merges(state, HOUR, clock::wall()) as u64,
        upcoming_merges: merges.collect(),
    }
}

pub(crate) const fn policy(policy: &ScalingPolicy) -> wire::ScalingPolicy {
    wire::ScalingPolicy {
        enabled: policy.enabled,
        shard_bytes_max: policy.shard_bytes_max,
        hot_requests_per_s: policy.hot_requests_per_s,
        hot_excess_percent: policy.hot_excess_percent,
        hot_by_capacity: policy.is_hot_by_capacity(),
        merges: policy.merges,
    }
}

fn finding(state: &MasterState, finding: &Finding) -> wire::ScalingFinding {
    let obstacle = finding.cut.as_ref().err();
    wire::ScalingFinding {
        shard_id: finding.shard.get(),
        kind: finding.reason.kind().to_owned(),
        obstacle: obstacle.map_or("", Obstacle::kind).to_owned(),
        key: match &finding.cut {
            Ok(key)
            | Err(
                Obstacle::SingleKey(key)
                | Obstacle::KeepTogether(key)
                | Obstacle::SpanningBatches(key),
            ) => key.clone(),
            Err(
                Obstacle::SequentialKeys
                | Obstacle::NoSamples
                | Obstacle::SingleShardBatches
                | Obstacle::Regression,
            ) => Bytes::new(),
        },
        spanning_percent: finding.spanning_percent,
        detail: finding.to_string(),
        to_do: finding.advice(state).unwrap_or_default(),
    }
}
