//! Cluster discovery for status: queries the given endpoints, then every process that they name.
//!
//! No response depends on another process being up, and each request has a short timeout, so a
//! cluster can be inspected while most of it is down. This module never changes the cluster.

#![allow(clippy::disallowed_methods, reason = "runtime: concurrent requests")]

mod gather;
mod silence;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;
use std::time::Duration;

use self::gather::gather;
pub(super) use self::silence::Needs;
pub use self::view::{ClusterView, MasterResponse, NodeResponse};
use super::{ClusterStatus, ProcessStatus};
use crate::connector::without_scheme;
use crate::error::unlocated;
use crate::{Cause, Connector, Error};

/// Upper bound on the timeout of one status request. A process in the same data center responds
/// within a millisecond; a host that has just failed delays a poll by this much.
pub(super) const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// Maximum number of concurrent status requests. It bounds the sockets that a poll of a large
/// cluster uses.
pub(super) const REQUESTS_IN_FLIGHT_MAX: usize = 64;

/// Reads the status of a whole cluster, and waits for changes to take effect.
///
/// A monitor keeps no connection open and caches nothing: each poll starts from the endpoints.
///
/// ```no_run
/// use std::time::Duration;
/// use catena_client::admin::{ChainState, ClusterMonitor};
///
/// # async fn example() -> Result<(), catena_client::Error> {
/// let monitor = ClusterMonitor::new(["127.0.0.1:7401"], Duration::from_secs(5));
/// for chain in monitor.status().await?.chains {
///     if chain.state != ChainState::Healthy {
///         println!("shard {} is {}: {}", chain.shard, chain.state, chain.reason);
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct ClusterMonitor {
    connector: Connector,
    endpoints: BTreeSet<String>,
    pub(super) timeout: Duration,
}

impl ClusterMonitor {
    /// Creates a monitor from the `host:port` addresses of any nodes or masters.
    ///
    /// `timeout` applies to each request and name lookup. Status requests use at most one second of it, or four
    /// with TLS.
    #[must_use]
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>, timeout: Duration) -> Self {
        Self::new_with(Connector::default(), endpoints, timeout)
    }

    /// Like [`Self::new`], with the TLS settings and credentials of `connector`. Status needs the
    /// role `monitor`.
    #[must_use]
    pub fn new_with(
        connector: Connector,
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        timeout: Duration,
    ) -> Self {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        Self {
            connector: connector.for_endpoints(&endpoints),
            // Processes name each other without a scheme.
            endpoints: endpoints
                .iter()
                .map(|addr| without_scheme(addr).to_owned())
                .collect(),
            timeout,
        }
    }

    /// Polls the cluster and returns a summary of its health.
    ///
    /// # Errors
    /// The same as [`Self::poll`].
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        Ok(self.poll().await?.status())
    }

    /// Requests the status of every node and master that can be discovered from the endpoints.
    ///
    /// The wait is short for a process that the masters' leader does not reach either, and for an
    /// endpoint that is not in the cluster.
    ///
    /// # Errors
    /// The same as [`ClusterView::from_responses`]. A single response is enough to succeed.
    pub async fn poll(&self) -> Result<ClusterView, Error> {
        self.poll_for(Needs::LiveProcesses).await
    }

    /// Like [`Self::poll`], for a caller that may need fewer responses.
    pub(super) async fn poll_for(&self, needs: Needs) -> Result<ClusterView, Error> {
        let request = |addr: String| {
            let (connector, timeout) = (self.connector.clone(), self.timeout);
            async move { query(&connector, &addr, timeout).await }
        };
        let responses = gather(&self.endpoints, needs, request).await;
        let mut view = ClusterView::from_responses(responses)?;
        view.connector = self.connector.clone();
        Ok(view)
    }
}

/// Requests a status. The name's lookup may take all of `timeout`, and the request only a part.
async fn query(
    connector: &Connector,
    addr: &str,
    timeout: Duration,
) -> Result<ProcessStatus, String> {
    if let Some((host, _)) = addr.rsplit_once(':') {
        let resolved = catena_input::lookup::resolve(host, timeout).await;
        resolved.map_err(|why| why.to_string())?;
    }
    let timeout = timeout.min(connector.with_handshake(STATUS_TIMEOUT_MAX));
    let response = connector.status_at(addr, timeout).await;
    response.map_err(|error| failure_reason(addr, &error))
}

/// Returns the error's text without the address, which the view already has.
fn failure_reason(addr: &str, error: &Error) -> String {
    match error.cause() {
        Cause::Unreachable(text) => {
            let bare = text.strip_prefix(addr).and_then(|t| t.strip_prefix(": "));
            bare.unwrap_or(text).to_owned()
        }
        Cause::Refused(text) => unlocated(addr, text),
        _ => error.to_string(),
    }
}
