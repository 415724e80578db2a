//! Both ends of `Usage.Exchange`, which carries a node's report to the collector.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::wire::usage_client::UsageClient;
use catena_proto::wire::usage_server::{Usage, UsageServer};
use catena_proto::wire::{UsageReport, UsageSummary};
use catena_security::Security;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use super::conversion::{report_in, report_out, summary_in, summary_out};
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::state::channels::PeerChannels;
use crate::runtime::state::misrouted::check_cluster_id;
use crate::runtime::state::topology::Topology;
use crate::space::quota::messages::{Report, Summary};
use crate::space::quota::{Collector, Selector};

/// Time after which a node reports to the next one in the order.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a report that is passed on. Its sender must not take this node for silent.
const RELAY_TIMEOUT: Duration = Duration::from_millis(700);

pub(crate) struct UsageExchange {
    identity: NodeIdentity,
    topology: Arc<Topology>,
    channels: PeerChannels,
    selector: Mutex<Selector>,
    collector: Mutex<Collector>,
}

impl UsageExchange {
    pub(crate) fn new(identity: NodeIdentity, topology: Arc<Topology>, security: Security) -> Self {
        Self {
            identity,
            channels: PeerChannels::new(Arc::clone(&topology), security),
            topology,
            selector: Mutex::new(Selector::new(identity.node)),
            collector: Mutex::default(),
        }
    }

    pub(crate) fn server(self: Arc<Self>) -> UsageServer<Self> {
        UsageServer::from_arc(self)
    }

    pub(super) fn set_nodes(&self, nodes: impl Iterator<Item = NodeId>) {
        self.selector.lock().set_nodes(nodes);
    }

    /// Returns the collector's response to this node's report.
    pub(super) async fn send_own(&self, report: Report) -> Summary {
        self.deliver(self.identity.node, report, CALL_TIMEOUT).await
    }

    /// Tries one of the nodes again that would be a better collector.
    pub(super) async fn probe_failed(&self) {
        let next = self.selector.lock().next_probe();
        if let Some(node) = next {
            let probe = self.call(node, self.identity.node, Report::default(), CALL_TIMEOUT);
            if probe.await.is_some() {
                self.selector.lock().on_response(node);
            }
        }
    }

    async fn deliver(&self, from: NodeId, report: Report, timeout: Duration) -> Summary {
        if report.prefixes.is_empty() && report.rates.is_empty() {
            return Summary::default();
        }
        let target = self.selector.lock().target();
        let Some(node) = target else {
            let nodes = self.topology.config().nodes.len();
            return self
                .collector
                .lock()
                .on_report(clock::now(), nodes, from, report);
        };
        let summary = self.call(node, from, report, timeout).await;
        if summary.is_none() {
            tracing::debug!(%node, "cannot report the use of quotas; trying the next node");
            self.selector.lock().on_failure(node);
        }
        summary.unwrap_or_default()
    }

    async fn call(
        &self,
        to: NodeId,
        from: NodeId,
        report: Report,
        timeout: Duration,
    ) -> Option<Summary> {
        let mut client = UsageClient::new(self.channels.get(to)?);
        let call = client.exchange(report_out(self.identity.cluster, from, report));
        let response = tokio::time::timeout(timeout, call).await.ok()?.ok()?;
        Some(summary_in(response.into_inner()))
    }
}

#[tonic::async_trait]
impl Usage for UsageExchange {
    async fn exchange(
        &self,
        request: Request<UsageReport>,
    ) -> Result<Response<UsageSummary>, Status> {
        let report = request.into_inner();
        check_cluster_id(self.identity.cluster, &report.cluster_id)
            .map_err(|why| why.to_status())?;
        let from = NodeId::new(report.node_id);
        if !self.selector.lock().serves(from) {
            return Err(Status::unavailable(
                "this node has no path to the collector: report to another",
            ));
        }
        let summary = self.deliver(from, report_in(report), RELAY_TIMEOUT).await;
        Ok(Response::new(summary_out(summary)))
    }
}
