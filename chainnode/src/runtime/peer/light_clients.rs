//! Both ends of `Shares.ReportLightClient`.
//!
//! A node's log also holds the writes that other heads have admitted, and those cannot see the
//! clients that they delay here. So a node with a busy log reports its lightest steady client to the
//! heads of its chains. A report is only advice, and a lost one is not repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::ClusterId;
use catena_proto::level::Level;
use catena_proto::wire::shares_client::SharesClient;
use catena_proto::wire::shares_server::Shares;
use catena_proto::wire::{LightClientReport, LightClientResponse};
use catena_shares::internal::Traffic;
use tonic::{Request, Response, Status};

use super::PeerContext;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::state::channels::PeerChannels;
use crate::runtime::state::misrouted::check_cluster_id;

/// Time between reports: half of the time for which one counts.
const INTERVAL: Duration = Duration::from_millis(500);
/// The bytes logged in one interval from which the log may delay a client.
const BUSY_BYTES_MIN: u64 = 256 << 10;

/// The `Shares` service.
pub(crate) struct SharesService {
    pub(crate) cluster: ClusterId,
    pub(crate) traffic: Traffic,
}

#[tonic::async_trait]
impl Shares for SharesService {
    async fn report_light_client(
        &self,
        request: Request<LightClientReport>,
    ) -> Result<Response<LightClientResponse>, Status> {
        let report = request.into_inner();
        check_cluster_id(self.cluster, &report.cluster_id).map_err(|why| why.to_status())?;
        let cost = usize::try_from(report.cost).unwrap_or(usize::MAX);
        self.traffic.record_remote(cost);
        Ok(Response::new(LightClientResponse {}))
    }
}

/// Sends reports until the node stops.
pub(crate) async fn run(ctx: Arc<PeerContext>, traffic: Traffic, metrics: Arc<Metrics>) {
    let channels = PeerChannels::new(Arc::clone(&ctx.topology), ctx.security.clone());
    let (me, mut logged_before) = (ctx.identity.node, 0);
    while !ctx.lifecycle.is_stopping() {
        ctx.lifecycle.sleep(INTERVAL).await;
        let logged = metrics.logged_bytes.load(Ordering::Relaxed);
        let is_busy = logged >= std::mem::replace(&mut logged_before, logged) + BUSY_BYTES_MIN;
        let config = ctx.topology.config();
        let is_due = is_busy && config.level >= Level::RELEASE_0_6;
        let Some(cost) = traffic.light_cost().filter(|_| is_due) else {
            continue;
        };
        let chains = config.chains.values();
        let heads: BTreeSet<_> = chains
            .filter(|chain| chain.position(me).is_some())
            .filter_map(|chain| Some(chain.head()?.node))
            .filter(|head| *head != me)
            .collect();
        for channel in heads.into_iter().filter_map(|head| channels.get(head)) {
            let report = LightClientReport {
                cluster_id: Bytes::copy_from_slice(&config.cluster.to_bytes()),
                cost: cost as u64,
            };
            let call = async move { SharesClient::new(channel).report_light_client(report).await };
            tokio::spawn(tokio::time::timeout(2 * INTERVAL, call));
        }
    }
}
