//! Waiting until a merged shard serves.

use std::ops::ControlFlow;

use super::split::serving;
use super::{ChangeCanceled, Progress, pending};
use crate::admin::{ChainSummary, ClusterMonitor, ClusterView};

impl ClusterMonitor {
    /// Waits, without a time limit, until shard `right` has ended and every member of the shard
    /// with its keys serves reads, and returns that chain. This needs no master once the nodes have
    /// begun. If there is a leader, it also waits until the leader allows further changes to the
    /// chain.
    ///
    /// Calls `on_progress` after each poll that does not end the wait.
    ///
    /// # Errors
    /// [`ChangeCanceled`] if the leader no longer pursues the merge.
    pub async fn wait_for_merge(
        &self,
        left: u64,
        right: u64,
        on_progress: impl FnMut(&Progress),
    ) -> Result<ChainSummary, ChangeCanceled> {
        let mut dropped_before = false;
        self.poll_until(on_progress, |view| {
            let mut chains = view.leader().into_iter().flat_map(|leader| &leader.chains);
            let request = chains.find(|chain| chain.shard_id == right);
            // A leader may respond from a view that is older than the request.
            let dropped = request.is_some_and(|chain| chain.merging_with_shard_id != left);
            if std::mem::replace(&mut dropped_before, dropped) && dropped {
                return ControlFlow::Break(Err(ChangeCanceled));
            }
            let chains = view.status().chains;
            let Some(request) = request else {
                let merged = check(view, &chains, left, right);
                return merged.map_or_else(pending, |chain| ControlFlow::Break(Ok(chain)));
            };
            let sides = chains
                .iter()
                .filter(|chain| [left, right].contains(&chain.shard));
            let learner = sides.flat_map(|chain| &chain.learners).next();
            ControlFlow::Continue(Progress {
                message: request.merge_why.clone(),
                fraction: learner.and_then(|learner| learner.progress),
            })
        })
        .await
    }
}

/// Returns the merged chain, or the step that is pending. No leader lists the right shard.
fn check(
    view: &ClusterView,
    chains: &[ChainSummary],
    left: u64,
    right: u64,
) -> Result<ChainSummary, String> {
    if chains.iter().any(|chain| chain.shard == right) {
        return Err(Progress::no_leader().message);
    }
    // The left shard may itself have been merged since.
    let heir = view.heir_of(left).unwrap_or(left);
    let merged = serving(chains, heir)?;
    let mut chains = view.leader().into_iter().flat_map(|leader| &leader.chains);
    match chains.find(|chain| chain.shard_id == heir && chain.merging_with_shard_id == 0) {
        Some(chain) if !chain.merge_why.is_empty() => Err(chain.merge_why.clone()),
        _ => Ok(merged),
    }
}
