//! Clears the penalties of nodes. The masters keep a node that fails repeatedly out of its chains
//! for up to hours, and a run makes every node fail repeatedly.

#![allow(clippy::disallowed_methods, reason = "runtime: repeats at an interval")]

use std::time::Duration;

use catena_proto::ids::ClusterId;
use catena_proto::wire::{ChangeNodeRequest, NodeChange, NodeView};
use futures::future::join_all;

use super::probe;
use super::testbed::Testbed;

/// The pause between two attempts, and the timeout of each. It is shorter than the recovery time
/// between two faults, so that no penalty counts against the masters' budgets in the next one.
const INTERVAL: Duration = Duration::from_secs(3);

/// Undrains the nodes at an interval, until the future is dropped.
pub(super) async fn keep_clearing(testbed: &Testbed) -> ! {
    loop {
        tokio::time::sleep(INTERVAL).await;
        clear(testbed).await;
    }
}

async fn clear(testbed: &Testbed) -> Option<()> {
    let leader = probe::leader(testbed).await?;
    let masters = testbed.masters(ClusterId::from_slice(&leader.cluster_id).ok()?);
    // A workload that drains a node also undrains it.
    let is_undrained = |node: &&NodeView| !["draining", "drained"].contains(&&*node.state);
    let requests = leader.nodes.iter().filter(is_undrained).map(|node| {
        let request = ChangeNodeRequest {
            node_id: node.node_id,
            change: NodeChange::Undrain.into(),
            ..Default::default()
        };
        masters.change_node(request, INTERVAL)
    });
    // The masters refuse this for a node without a penalty. Other failures are retried next time.
    join_all(requests).await;
    Some(())
}
