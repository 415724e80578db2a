//! The summary of a standby, or of a primary that has been stopped for one.

use catena_input::json::rfc3339;
use catena_proto::standby::{ClusterMode, StandbyConfig};
use serde::Serialize;

use crate::admin::ClusterView;

/// The part of a cluster in a pair of primary and standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StandbySummary {
    /// The requests that the cluster serves. An open one is a promoted standby.
    pub mode: ClusterMode,
    /// The cluster that it follows or has followed.
    pub primary_id: Option<String>,
    /// [`Self::cut_ms`] in RFC 3339.
    pub cut: Option<String>,
    /// The Unix time of the primary's state that a standby has, or with which it was promoted. `None`
    /// while it loads a full copy, and if no node reports it.
    pub cut_ms: Option<u64>,
    /// The time since then, or since the load began. `None` unless a standby's nodes report it.
    pub lag_ms: Option<u64>,
    /// True if the lag exceeds the follower's `--max-lag`.
    pub is_late: bool,
    /// True if a node refuses writes because a standby has been promoted.
    #[serde(rename = "fenced")]
    pub is_fenced: bool,
    /// The reason why a standby does not advance. Empty if none is known.
    #[serde(rename = "why")]
    pub reason: String,
}

/// Returns `None` for a cluster that is open and was never a standby.
pub(super) fn summarize(view: &ClusterView) -> Option<StandbySummary> {
    let config = StandbyConfig::try_from(view.config.standby.clone().unwrap_or_default()).ok()?;
    let nodes = || view.nodes.values().flat_map(|node| &node.status);
    let fence_ms = nodes().map(|node| node.fence_ms).max().unwrap_or(0);
    let mode = config.mode_with_fence(fence_ms);
    if mode == ClusterMode::Open && config.primary.is_none() {
        return None;
    }
    let reports = nodes().filter_map(|node| node.standby.as_ref());
    let newest = reports.min_by_key(|report| report.lag_ms);
    let newest = newest.filter(|_| mode == ClusterMode::Standby);
    let cut_ms = Some(newest.map_or(config.cut_ms, |report| report.cut_ms)).filter(|ms| *ms > 0);
    Some(StandbySummary {
        mode,
        primary_id: config.primary.map(|id| id.to_string()),
        cut: cut_ms.and_then(rfc3339),
        cut_ms,
        lag_ms: newest.map(|report| report.lag_ms),
        is_late: newest.is_some_and(|report| report.is_late),
        is_fenced: fence_ms > config.lifted_fence_ms,
        reason: newest.map(|report| report.why.clone()).unwrap_or_default(),
    })
}
