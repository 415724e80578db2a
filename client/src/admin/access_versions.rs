//! The version of the access table on each node, with or without masters.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::access::AccessVersion;
use futures::StreamExt;

use super::ClusterView;
use super::monitor::{REQUESTS_IN_FLIGHT_MAX, STATUS_TIMEOUT_MAX};

/// The versions of the access table in a cluster, from [`ClusterView::access_versions`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessVersions {
    /// The newest version that the leader or any node reports.
    pub newest: AccessVersion,
    /// The version of each node that is known to have a table, by node ID.
    pub nodes: BTreeMap<u64, AccessVersion>,
}

impl AccessVersions {
    /// Returns true unless `node` is known to have the newest version.
    #[must_use]
    pub fn is_behind(&self, node: u64) -> bool {
        self.nodes.get(&node) < Some(&self.newest)
    }

    fn record(&mut self, node: u64, version: Option<impl Into<AccessVersion>>) {
        if let Some(version) = version.map(Into::into) {
            self.newest = self.newest.max(version);
            self.nodes.insert(node, version);
        }
    }
}

impl ClusterView {
    /// Returns the version of the access table on each node, or `None` if the cluster has never had
    /// a user, a role or a revocation.
    ///
    /// The leader reports the versions that it knows. Nodes that it does not know to be current,
    /// and all nodes if there is no leader, are asked directly.
    pub async fn access_versions(&self, timeout: Duration) -> Option<AccessVersions> {
        let mut versions = AccessVersions::default();
        if self.leader().is_some()
            && let Ok(known) = self.masters_client().access_versions(timeout).await
        {
            versions.newest = known.newest.unwrap_or_default().into();
            for node in known.nodes {
                versions.record(node.node_id, node.version);
            }
        }
        let nodes = self.nodes.iter();
        let doubtful = nodes.filter(|(id, node)| node.status.is_ok() && versions.is_behind(**id));
        let timeout = timeout.min(self.connector.with_handshake(STATUS_TIMEOUT_MAX));
        let requests: Vec<_> = doubtful
            .map(|(id, node)| async move {
                (
                    *id,
                    self.connector
                        .security_status_at(&node.info.addr, timeout)
                        .await,
                )
            })
            .collect();
        let mut responses =
            futures::stream::iter(requests).buffer_unordered(REQUESTS_IN_FLIGHT_MAX);
        while let Some((node, response)) = responses.next().await {
            versions.record(
                node,
                response.ok().and_then(|response| response.access_version),
            );
        }
        (versions.newest.number > 0).then_some(versions)
    }
}
