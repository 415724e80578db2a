//! Readiness of a node: the result behind `/readyz` and gRPC health.
//!
//! A rolling restart stops the next node when this one is ready. So a member is ready once it
//! serves, and a node that its chains are about to take back does not pass for a spare.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::runtime::base::clock;
use crate::runtime::state::shared::Shared;

/// Time after its start that a former member waits to be taken back before it counts as a spare.
/// The masters add a returning node to a short chain within a few seconds.
const REJOIN_GRACE: Duration = Duration::from_secs(10);

/// Checks whether the node is ready. The error says what it waits for.
pub(crate) fn check(shared: &Shared) -> Result<(), String> {
    if shared.leaving.load(Ordering::SeqCst) || shared.stopping.load(Ordering::SeqCst) {
        return Err("the node is stopping".to_owned());
    }
    if shared.disk.is_hung() {
        return Err("the disk does not respond".to_owned());
    }
    let (now, me, config) = (clock::now(), shared.me, shared.config());
    let shards: Vec<_> = shared.shards.read().values().cloned().collect();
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
    let listed = config.nodes.get(&me.node);
    if listed.is_none_or(|listed| listed.disk != me.disk) {
        return Err("the node is not registered with this data directory".to_owned());
    }
    let mut chains = config.chains.values();
    let member = chains.find(|chain| chain.position(me.node).is_some());
    let learner = config.learners.iter().find(|it| it.node == me.node);
    if let Some(shard) = member.map(|it| it.shard).or(learner.map(|it| it.shard)) {
        return Err(format!("shard {shard}: the node is joining the chain"));
    }
    match left {
        Some(shard) if now.since(shared.started) < REJOIN_GRACE => Err(format!(
            "shard {shard}: the node waits to be added to the chain again"
        )),
        _ => Ok(()),
    }
}
