//! Waiting until both halves of a split serve.

use std::ops::ControlFlow;

use super::{Progress, pending};
use crate::admin::{ChainSummary, ClusterMonitor, ClusterView};

impl ClusterMonitor {
    /// Waits, without a time limit, until every member of both halves of a split is in sync and
    /// serves reads, and returns the parent and the child. This needs no master. If there is a
    /// leader, it also waits until the leader allows further changes to both halves.
    ///
    /// Calls `on_progress` after each poll that does not end the wait.
    pub async fn wait_for_split(
        &self,
        parent: u64,
        child: u64,
        on_progress: impl FnMut(&Progress),
    ) -> (ChainSummary, ChainSummary) {
        self.poll_until(on_progress, |view| match check(view, parent, child) {
            Ok(halves) => ControlFlow::Break(halves),
            Err(step) => pending(step),
        })
        .await
    }
}

/// Returns both halves, or the step that is pending.
fn check(
    view: &ClusterView,
    parent: u64,
    child: u64,
) -> Result<(ChainSummary, ChainSummary), String> {
    let chains = view.status().chains;
    let halves = (serving(&chains, parent)?, serving(&chains, child)?);
    let is_recorded = view.leader().is_none_or(|leader| {
        let mut chains = leader.chains.iter();
        chains.any(|chain| chain.shard_id == child && chain.splitting_from_shard_id == 0)
    });
    if is_recorded {
        Ok(halves)
    } else {
        Err(format!(
            "waiting for the masters to confirm that shard {child} is in sync"
        ))
    }
}

/// Returns the chain of `shard` if all its members serve, or else the step that is pending.
pub(super) fn serving(chains: &[ChainSummary], shard: u64) -> Result<ChainSummary, String> {
    let chain = chains.iter().find(|chain| chain.shard == shard);
    let chain = chain.ok_or_else(|| format!("no process knows shard {shard} yet"))?;
    let waiting = chain.members.iter().find(|member| {
        let serves = member
            .replica
            .as_ref()
            .is_some_and(|replica| replica.serving_reads);
        !(serves && member.is_in_sync() && member.epoch() >= Some(chain.epoch))
    });
    match waiting {
        Some(member) => Err(format!(
            "node {} does not serve shard {shard} yet",
            member.node
        )),
        None => Ok(chain.clone()),
    }
}
