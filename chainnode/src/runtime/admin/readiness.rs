//! Readiness of a node: the result behind `/readyz` and gRPC health.
//!
//! A rolling restart stops the next node as soon as this one is ready. A chain member is therefore
//! ready only once it serves, and a former member that its chains are about to take back is not
//! mistaken for a spare node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_security::{AuthMode, Security};

use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::topology::Topology;
use crate::runtime::storage::disk_watch::DiskWatch;

/// Time after its start that a former member waits to be taken back before it counts as a spare.
/// The masters add a returning node to a short chain within a few seconds.
const REJOIN_GRACE: Duration = Duration::from_secs(10);

/// The state that decides readiness.
pub(crate) struct ReadinessContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) security: Security,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) disk: Arc<DiskWatch>,
}

/// Checks whether the node is ready. The error describes what it is waiting for.
pub(crate) fn check(ctx: &ReadinessContext) -> Result<(), String> {
    if ctx.lifecycle.leaving.load(Ordering::SeqCst) || ctx.lifecycle.is_stopping() {
        return Err("the node is stopping".to_owned());
    }
    if ctx.disk.is_hung() {
        return Err("the disk does not respond".to_owned());
    }
    if ctx.security.auth() == AuthMode::Enforce && ctx.security.table().is_none() {
        let why = "the node refuses all users until a master or a peer sends the access table";
        return Err(why.to_owned());
    }
    let (now, me, config) = (clock::now(), ctx.identity, ctx.topology.config());
    let shards: Vec<_> = ctx.topology.shards.read().values().cloned().collect();
    let (mut waiting, mut left) = (None, None);
    for shard in shards {
        let replica = shard.replica.read();
        let Some(chain) = replica.chain().filter(|_| !replica.is_deleted()) else {
            continue;
        };
        let status = replica.status(now);
        if status.serving_reads {
            return Ok(());
        }
        match chain.position(me.node) {
            Some(_) => waiting = Some(format!("shard {}: {}", shard.id, status.why)),
            None => left = Some(shard.id),
        }
    }
    if let Some(why) = waiting {
        return Err(why);
    }
    if *ctx.lifecycle.is_cut_off.borrow() {
        return Err("the node reaches no member of any chain".to_owned());
    }
    let listed = config.nodes.get(&me.node);
    if listed.is_none_or(|listed| listed.disk != me.disk) {
        return Err("the node is not registered with this data directory".to_owned());
    }
    let mut chains = config.chains.values();
    let member = chains.find(|chain| chain.position(me.node).is_some());
    let learner = config.learners.iter().find(|entry| entry.node == me.node);
    if let Some(shard) = member
        .map(|chain| chain.shard)
        .or(learner.map(|entry| entry.shard))
    {
        return Err(format!("shard {shard}: the node is joining the chain"));
    }
    match left {
        Some(shard) if now.since(ctx.lifecycle.started) < REJOIN_GRACE => Err(format!(
            "shard {shard}: the node waits to be added to the chain again"
        )),
        _ => Ok(()),
    }
}
