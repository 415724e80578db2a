//! Waiting for a new number of replicas, value of `min_copies` or quota to take effect.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use catena_proto::config::ConfigPosition;
use catena_proto::wire;

use super::{ChangeCanceled, Check, ClusterMonitor, ClusterView, Progress, pending};

impl ClusterMonitor {
    /// Waits, without a time limit, until the change of `min_copies` that the masters have accepted
    /// with `response` is in effect on the members and learners of `shard`, or of all chains.
    ///
    /// A node that is down could still return with the old value, so a raised one waits for it. A
    /// lowered one does not. Calls `on_progress` after each poll that does not end the wait.
    pub async fn wait_for_min_copies(
        &self,
        shard: Option<u64>,
        response: &wire::SetMinCopiesResponse,
        mut on_progress: impl FnMut(&Progress),
    ) {
        let skips_down = !response.risks.is_empty();
        let mut position = response.position;
        // A member that was removed meanwhile may lack the value, and can acknowledge writes until
        // the others have left its epoch. The second wait is for the config without it.
        for _ in 0..2 {
            let check = |view: &ClusterView| match view.leader() {
                Some(leader) => check(leader, shard, position, skips_down),
                None => ControlFlow::Continue(Progress::no_leader()),
            };
            position = self.poll_until(&mut on_progress, check).await;
        }
    }

    /// Waits, without a time limit, until every chain has exactly `replicas` members in sync, and
    /// the running ones have the floor that follows. The masters have accepted that number with
    /// `response`. Calls `on_progress` after each poll that does not end the wait.
    ///
    /// # Errors
    /// [`ChangeCanceled`] if another number is set meanwhile.
    pub async fn wait_for_replicas(
        &self,
        replicas: u32,
        response: &wire::SetReplicasResponse,
        mut on_progress: impl FnMut(&Progress),
    ) -> Result<(), ChangeCanceled> {
        let is_whole = |view: &ClusterView| match view.leader() {
            Some(leader) => check_lengths(leader, replicas, response.position),
            None => ControlFlow::Continue(Progress::no_leader()),
        };
        let position = self.poll_until(&mut on_progress, is_whole).await?;
        let has_floor = |view: &ClusterView| match view.leader() {
            Some(leader) => check(leader, None, position, true),
            None => ControlFlow::Continue(Progress::no_leader()),
        };
        self.poll_until(&mut on_progress, has_floor).await;
        Ok(())
    }

    /// Waits, without a time limit, until the change of a quota that the masters have accepted with
    /// `response` is in effect on the running members of all chains.
    pub async fn wait_for_quota(&self, response: &wire::ChangeQuotaResponse) {
        self.wait_for_config(response.position).await;
    }

    /// Like [`Self::wait_for_quota`], for the config at any position.
    #[doc(hidden)]
    pub async fn wait_for_config(&self, position: Option<wire::ConfigPosition>) {
        let check = |view: &ClusterView| match view.leader() {
            Some(leader) => check(leader, None, position, true),
            None => ControlFlow::Continue(Progress::no_leader()),
        };
        self.poll_until(&mut |_: &Progress| {}, check).await;
    }
}

/// Ends with the leader's position, once every chain has `replicas` members, all in sync.
fn check_lengths(
    leader: &wire::MasterStatusResponse,
    replicas: u32,
    accepted_at: Option<wire::ConfigPosition>,
) -> Check<Result<Option<wire::ConfigPosition>, ChangeCanceled>> {
    let position = |wire: Option<wire::ConfigPosition>| wire.map(ConfigPosition::from);
    let config = leader.config.as_ref();
    let Some(config) = config.filter(|it| position(it.position) >= position(accepted_at)) else {
        return ControlFlow::Continue(Progress::no_leader());
    };
    if config.floors.as_ref().and_then(|floors| floors.replicas) != Some(replicas) {
        return ControlFlow::Break(Err(ChangeCanceled));
    }
    let in_sync = leader.chains.iter();
    let in_sync = in_sync.filter(|it| it.in_sync_node_ids.len() == replicas as usize);
    let in_sync = BTreeSet::from_iter(in_sync.map(|it| it.shard_id));
    let unfinished = config.chains.iter().filter(|chain| {
        chain.members.len() != replicas as usize || !in_sync.contains(&chain.shard_id)
    });
    let unfinished = Vec::from_iter(unfinished.map(|chain| chain.shard_id));
    let Some(shard) = unfinished.first() else {
        return ControlFlow::Break(Ok(config.position));
    };
    let (all, done) = (config.chains.len(), config.chains.len() - unfinished.len());
    ControlFlow::Continue(Progress {
        message: format!("{done} of {all} chains are done; see `catena why chain/{shard}`"),
        fraction: Some(done as f64 / all as f64),
    })
}

/// Ends with the leader's position, once `awaited_position` is in effect on the nodes concerned.
fn check(
    leader: &wire::MasterStatusResponse,
    shard: Option<u64>,
    awaited_position: Option<wire::ConfigPosition>,
    skips_down: bool,
) -> Check<Option<wire::ConfigPosition>> {
    let Some(config) = &leader.config else {
        return ControlFlow::Continue(Progress::no_leader());
    };
    let is_concerned = |id: u64| shard.is_none_or(|shard| shard == id);
    let chains = config.chains.iter().filter(|c| is_concerned(c.shard_id));
    let members = chains.flat_map(|chain| &chain.members).map(|m| m.node_id);
    let learners = config.learners.iter().filter(|l| is_concerned(l.shard_id));
    let mut awaited: BTreeSet<u64> = members.chain(learners.map(|l| l.node_id)).collect();
    let position = |wire: Option<wire::ConfigPosition>| wire.map(ConfigPosition::from);
    for node in &leader.nodes {
        let is_down = ["down", "suspect"].contains(&node.state.as_str());
        if position(node.effective) >= position(awaited_position) || (skips_down && is_down) {
            awaited.remove(&node.node_id);
        }
    }
    match awaited.first() {
        None => ControlFlow::Break(config.position),
        Some(node) => pending(format!(
            "{} nodes have yet to apply it, such as node {node}",
            awaited.len()
        )),
    }
}
