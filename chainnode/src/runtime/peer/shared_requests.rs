//! Both ends of `Shares.ReportSharedRequests`, and the clock of the node's [`Load`].
//!
//! A listener serves many commands with one get or commit. The heads of their shards add the others
//! to their rates, so that status, placement and scaling see the clients' requests. A lost report is
//! not repeated, and a head of release 0.6 refuses all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::NodeId;
use catena_proto::wire::shares_client::SharesClient;
use catena_proto::wire::{SharedRequests, SharedRequestsReport};
use catena_shares::load::Load;

use super::PeerContext;
use crate::runtime::base::clock;
use crate::runtime::state::channels::PeerChannels;
use crate::runtime::state::topology::Topology;

const INTERVAL: Duration = Duration::from_secs(1);
/// More requests than one listener serves in an interval. It bounds the work for a report.
const REQUESTS_MAX: u64 = 1 << 26;

/// Adds requests to the meters of the local replicas that have their keys.
pub(super) fn count(topology: &Topology, requests: &[SharedRequests]) {
    let mut left = REQUESTS_MAX;
    for shared in requests {
        let count = shared.count.min(left);
        left -= count;
        let chain = topology.chain_of(&shared.key);
        if let Some(shard) = chain.and_then(|chain| topology.shard(chain.shard)) {
            let meter = &shard.meter;
            meter.on_shared(&shared.key, shared.is_write, count as usize);
        }
    }
}

/// Ticks and sends reports until the node stops.
pub(crate) async fn run(ctx: Arc<PeerContext>, load: Arc<Load>) {
    let channels = PeerChannels::new(Arc::clone(&ctx.topology), ctx.security.clone());
    let cluster_id = Bytes::copy_from_slice(&ctx.identity.cluster.to_bytes());
    while !ctx.lifecycle.is_stopping() {
        // Halfway between the ticks of the local meters, which would otherwise race with this.
        let pause = clock::until_next(INTERVAL) + INTERVAL / 2;
        ctx.lifecycle.sleep(pause).await;
        let mut by_head = BTreeMap::<NodeId, Vec<SharedRequests>>::new();
        for shared in load.tick() {
            let chain = ctx.topology.chain_of(&shared.row);
            if let Some(head) = chain.and_then(|chain| Some(chain.head()?.node)) {
                by_head.entry(head).or_default().push(SharedRequests {
                    key: shared.row.into(),
                    is_write: shared.is_write,
                    count: shared.count,
                });
            }
        }
        for (head, requests) in by_head {
            if head == ctx.identity.node {
                count(&ctx.topology, &requests);
            } else if let Some(channel) = channels.get(head) {
                let (mut peer, cluster_id) = (SharesClient::new(channel), cluster_id.clone());
                let report = SharedRequestsReport {
                    cluster_id,
                    requests,
                };
                let call = async move { peer.report_shared_requests(report).await };
                tokio::spawn(tokio::time::timeout(INTERVAL, call));
            }
        }
    }
}
