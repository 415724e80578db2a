//! Both ends of `Shares.ReportLightClient`.
//!
//! A node's log also holds the writes that other heads have admitted, and those cannot see the
//! clients that they delay here. So a node with a busy log reports its lightest steady clients to the
//! heads of its chains. A light client's writes also pass members that it never contacts, so a head
//! reports to those too. A report is only advice, and a lost one is not repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::CLIENT_HEADER;
use catena_proto::ids::ClusterId;
use catena_proto::wire::shares_client::SharesClient;
use catena_proto::wire::shares_server::Shares;
use catena_proto::wire::{
    LightClientReport, LightClientResponse, SharedRequestsReport, SharedRequestsResponse,
};
use catena_security::{Caller, client_number};
use catena_shares::{LightClient, Traffic};
use tonic::{Request, Response, Status};

use super::{PeerContext, shared_requests};
use crate::runtime::base::metrics::Metrics;
use crate::runtime::state::channels::PeerChannels;
use crate::runtime::state::misrouted::check_cluster_id;
use crate::runtime::state::topology::Topology;

/// Time between reports: half of the time for which one counts.
const INTERVAL: Duration = Duration::from_millis(500);
/// The bytes logged in one interval from which the log may delay a client.
const BUSY_BYTES_MIN: u64 = 256 << 10;

/// The `Shares` service.
pub(crate) struct SharesService {
    pub(crate) cluster: ClusterId,
    pub(crate) traffic: Traffic,
    pub(crate) topology: Arc<Topology>,
}

#[tonic::async_trait]
impl Shares for SharesService {
    async fn report_light_client(
        &self,
        request: Request<LightClientReport>,
    ) -> Result<Response<LightClientResponse>, Status> {
        let client = client_number(&Caller::of(&request));
        let report = request.into_inner();
        check_cluster_id(self.cluster, &report.cluster_id).map_err(|why| why.to_status())?;
        let cost = usize::try_from(report.cost).unwrap_or(usize::MAX);
        self.traffic.record_remote(LightClient { cost, client });
        Ok(Response::new(LightClientResponse {}))
    }

    async fn report_shared_requests(
        &self,
        request: Request<SharedRequestsReport>,
    ) -> Result<Response<SharedRequestsResponse>, Status> {
        let report = request.into_inner();
        check_cluster_id(self.cluster, &report.cluster_id).map_err(|why| why.to_status())?;
        shared_requests::count(&self.topology, &report.requests);
        Ok(Response::new(SharedRequestsResponse {}))
    }
}

/// Sends reports until the node stops.
pub(crate) async fn run(ctx: Arc<PeerContext>, traffic: Traffic, metrics: Arc<Metrics>) {
    let channels = PeerChannels::new(Arc::clone(&ctx.topology), ctx.security.clone());
    let (me, mut logged_before) = (ctx.identity.node, 0);
    while !ctx.lifecycle.is_stopping() {
        ctx.lifecycle.sleep(INTERVAL).await;
        let logged = metrics.logged_bytes.load(Ordering::Relaxed);
        let new_bytes = logged - std::mem::replace(&mut logged_before, logged);
        let config = ctx.topology.config();
        let light_clients = traffic.light_clients();
        if new_bytes == 0 || light_clients.is_empty() {
            continue;
        }
        let mut peers = BTreeSet::new();
        for chain in config
            .chains
            .values()
            .filter(|chain| chain.position(me).is_some())
        {
            match chain.head().map(|head| head.node) {
                Some(head) if head == me => {
                    peers.extend(chain.members.iter().map(|member| member.node))
                }
                head if new_bytes >= BUSY_BYTES_MIN => peers.extend(head),
                _ => {}
            }
        }
        peers.remove(&me);
        for channel in peers.into_iter().filter_map(|peer| channels.get(peer)) {
            for light in &light_clients {
                let (mut peer, report) = (
                    SharesClient::new(channel.clone()),
                    report_of(config.cluster, *light),
                );
                let call = async move { peer.report_light_client(report).await };
                tokio::spawn(tokio::time::timeout(2 * INTERVAL, call));
            }
        }
    }
}

fn report_of(cluster: ClusterId, light: LightClient) -> Request<LightClientReport> {
    let mut request = Request::new(LightClientReport {
        cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
        cost: light.cost as u64,
    });
    if let Some(client) = light.client {
        request.metadata_mut().insert(CLIENT_HEADER, client.into());
    }
    request
}

#[cfg(test)]
mod tests {
    use catena_proto::access::Rule;
    use catena_security::{Presented, Security};
    use catena_shares::{Party, Source};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_holds_back_the_floods_of_other_clients_in_the_same_cluster() {
        let [cluster, foreign] =
            [1, 2].map(|byte| ClusterId::from_slice(&[byte; 16]).expect("16 bytes"));
        let config = catena_proto::config::ClusterConfig::empty(cluster);
        let service = SharesService {
            cluster,
            traffic: Traffic::default(),
            topology: Arc::new(Topology::new(config, "none")),
        };
        let flood = Source {
            party: Party::anonymous(1),
            client: Some(7),
        };
        for (from, client, is_heavy) in
            [(foreign, 8, false), (cluster, 7, false), (cluster, 8, true)]
        {
            let mut request = report_of(
                from,
                LightClient {
                    cost: 100,
                    client: Some(client),
                },
            );
            let headers = request.metadata().clone().into_headers();
            let caller = Security::default().admit(&Presented::Plaintext, Rule::Open, &headers);
            request
                .extensions_mut()
                .insert(caller.expect("the route is open"));
            let response = service.report_light_client(request).await;
            assert_eq!(response.is_ok(), from == cluster);
            assert_eq!(service.traffic.record(flood, 1 << 20), is_heavy);
        }
    }
}
