//! Notices that the node can serve no request: none of its replicas serves, and it reaches no other
//! member of any chain. Clients that have only its address must then move on.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::NodeInfo;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::NodeId;
use catena_proto::wire::{self, kv_client::KvClient};
use catena_security::Security;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tonic::transport::Channel;

use crate::runtime::base::grpc::mark_forwarded;
use crate::runtime::base::{clock, grpc};
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::topology::Topology;

const PROBE_EVERY: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time without contact after which the node is cut off. It outlasts a failover.
const CUT_OFF_AFTER: Duration = Duration::from_secs(8);
/// The members that are tried at once after the last one that responded has failed.
const PEERS_PER_ROUND: usize = 8;

/// Keeps [`Lifecycle::is_cut_off`] up to date until the node stops.
pub(crate) async fn run(
    me: NodeId,
    topology: Arc<Topology>,
    security: Security,
    lifecycle: Arc<Lifecycle>,
) {
    let (mut contact, mut reached_at) = (None, clock::now());
    // Nodes start at different members, which spreads the probes.
    let mut turn = usize::try_from(me.get()).unwrap_or(0);
    while !lifecycle.is_stopping() {
        let is_connected = if serves(&topology) {
            contact = None;
            true
        } else {
            let probing = async {
                if let Some(channel) = contact.take() {
                    contact = probe(channel).await;
                }
                let mut others = Vec::new();
                if contact.is_none() {
                    others = other_members(me, &topology);
                    contact = probe_some(&others, turn, &security).await;
                    turn = turn.wrapping_add(PEERS_PER_ROUND);
                }
                contact.is_some() || others.is_empty()
            };
            tokio::select! {
                is_connected = probing => is_connected,
                () = lifecycle.closed() => return,
            }
        };
        if is_connected {
            reached_at = clock::now();
        }
        let is_cut_off = clock::now().since(reached_at) >= CUT_OFF_AFTER;
        if is_cut_off != *lifecycle.is_cut_off.borrow() {
            lifecycle.is_cut_off.send_replace(is_cut_off);
            if is_cut_off {
                tracing::warn!("cut off: no replica serves, and no other member responds");
            } else {
                tracing::info!("no longer cut off");
            }
        }
        lifecycle.sleep(clock::until_next(PROBE_EVERY)).await;
    }
}

fn serves(topology: &Topology) -> bool {
    let shards: Vec<_> = topology.shards.read().values().cloned().collect();
    let now = clock::now();
    shards
        .iter()
        .any(|shard| shard.replica.read().read_view().admit(now).is_ok())
}

fn other_members(me: NodeId, topology: &Topology) -> Vec<NodeInfo> {
    let config = topology.config();
    let members = config.chains.values().flat_map(|chain| &chain.members);
    let mut nodes: Vec<NodeId> = members.map(|member| member.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let others = nodes.iter().filter(|node| **node != me);
    others
        .filter_map(|node| config.nodes.get(node).cloned())
        .collect()
}

/// Returns a channel to one of the `members` from number `turn` on, if one responds.
async fn probe_some(members: &[NodeInfo], turn: usize, security: &Security) -> Option<Channel> {
    let first = turn.checked_rem(members.len())?;
    let chosen = members
        .iter()
        .cycle()
        .skip(first)
        .take(members.len().min(PEERS_PER_ROUND));
    let mut probes = FuturesUnordered::new();
    for member in chosen {
        if let Ok(endpoint) = grpc::endpoint(&member.addr) {
            probes.push(probe(grpc::lazy_channel(&endpoint, security, member.node)));
        }
    }
    while let Some(responded) = probes.next().await {
        if responded.is_some() {
            return responded;
        }
    }
    None
}

/// Returns the channel if its node responds. One that is overloaded is still there.
async fn probe(channel: Channel) -> Option<Channel> {
    let mut request = tonic::Request::new(wire::RoutesRequest {
        chains_max: 1,
        ..Default::default()
    });
    // The request metrics count only the calls of clients.
    mark_forwarded(request.metadata_mut());
    let mut client = KvClient::new(channel.clone());
    match tokio::time::timeout(PROBE_TIMEOUT, client.routes(request))
        .await
        .ok()?
    {
        Err(status) if Refusal::from_status(&status).reason != Reason::Overloaded => None,
        _ => Some(channel),
    }
}
