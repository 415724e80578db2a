//! Cluster discovery for status: queries the given endpoints, then every process that they name.
//!
//! No response depends on another process being up, and each request has a short timeout, so a
//! cluster can be inspected while most of it is down. This module never changes the cluster.

#![allow(clippy::disallowed_methods, reason = "runtime: concurrent requests")]

mod silence;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

pub(super) use self::silence::Needs;
use self::silence::are_given_up;
pub use self::view::{ClusterView, MasterResponse, NodeResponse};
use self::view::{MASTERS_LISTED_MAX, Responses};
use super::{ClusterStatus, ProcessStatus};
use crate::connector::without_scheme;
use crate::{Cause, Connector, Error};

/// Upper bound on the timeout of one status request. A process in the same data center responds
/// within a millisecond; a host that has just failed delays a poll by this much.
pub(super) const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// Maximum number of concurrent status requests. It bounds the sockets that a poll of a large
/// cluster uses.
pub(super) const REQUESTS_IN_FLIGHT_MAX: usize = 64;
/// Minimum wait, after the last response, for processes that the cluster has given up on. One that
/// has just returned, or that only the masters cannot reach, responds within this time.
const PATIENCE_MIN: Duration = Duration::from_millis(150);
/// Pause before a poll that still waits asks the masters again whether they have given up.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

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
    /// The same as [`ClusterView::from_responses`], or [`Cause::Refused`] if every request failed,
    /// and one for the reason in [`Error::security`]. A single response is enough to succeed.
    pub async fn poll(&self) -> Result<ClusterView, Error> {
        self.poll_for(Needs::LiveProcesses).await
    }

    /// Like [`Self::poll`], for a caller that may need fewer responses.
    pub(super) async fn poll_for(&self, needs: Needs) -> Result<ClusterView, Error> {
        let refusals = Arc::new(Refusals::default());
        let request = |addr: String| {
            let refusals = Arc::clone(&refusals);
            let (connector, timeout) = (self.connector.clone(), self.timeout);
            async move { query(&connector, &addr, timeout, &refusals).await }
        };
        let responses = gather(&self.endpoints, needs, request).await;
        // A refusal explains more than the addresses that did not respond.
        if responses.values().all(Result::is_err)
            && let Some((_, refusal)) = refusals.lock().pop_first()
        {
            return Err(refusal);
        }
        let mut view = ClusterView::from_responses(responses)?;
        view.connector = self.connector.clone();
        Ok(view)
    }
}

/// The failures of TLS, authentication or authorization in one poll, by address.
type Refusals = Mutex<BTreeMap<String, Error>>;

/// Requests a status. The name's lookup may take all of `timeout`, and the request only a part.
async fn query(
    connector: &Connector,
    addr: &str,
    timeout: Duration,
    refusals: &Refusals,
) -> Result<ProcessStatus, String> {
    if let Some((host, _)) = addr.rsplit_once(':') {
        let resolved = catena_input::lookup::resolve(host, timeout).await;
        resolved.map_err(|why| why.to_string())?;
    }
    let timeout = timeout.min(connector.with_handshake(STATUS_TIMEOUT_MAX));
    let response = connector.status_at(addr, timeout).await;
    if let Err(error) = &response
        && error.security().is_some()
    {
        refusals.lock().insert(addr.to_owned(), error.clone());
    }
    response.map_err(|error| failure_reason(addr, &error))
}

/// Returns the error's text without the address, which the view already has.
pub(super) fn failure_reason(addr: &str, error: &Error) -> String {
    match error.cause() {
        Cause::Unreachable(text) | Cause::Refused(text) => {
            text.replacen(&format!("{addr}: "), "", 1)
        }
        _ => error.to_string(),
    }
}

/// Calls `query` for `endpoints`, and for every address that a response names.
async fn gather<F>(
    endpoints: &BTreeSet<String>,
    needs: Needs,
    query: impl Fn(String) -> F,
) -> Responses
where
    F: Future<Output = Result<ProcessStatus, String>> + Send + 'static,
{
    let started = Instant::now();
    let mut responses = Responses::new();
    // The addresses that are queued or in flight.
    let mut awaited = endpoints.clone();
    let mut queued = endpoints.clone();
    let mut in_flight = JoinSet::new();
    loop {
        while in_flight.len() < REQUESTS_IN_FLIGHT_MAX
            && let Some(addr) = queued.pop_first()
        {
            let response = query(addr.clone());
            in_flight.spawn(async move { (addr, response.await) });
        }
        // On a slow network or a busy machine, the other responses have taken longer too.
        let patience = PATIENCE_MIN + started.elapsed();
        let next = match timeout(patience, in_flight.join_next()).await {
            Ok(next) => next,
            Err(_) => tokio::select! {
                biased;
                next = in_flight.join_next() => next,
                () = wait_until_given_up(&awaited, &responses, needs, &query) => break,
            },
        };
        let Some(joined) = next else { break };
        // If a task panics, its address stays awaited and is reported as down.
        let Ok((addr, response)) = joined else {
            continue;
        };
        for named in response.iter().flat_map(addresses_in) {
            if !responses.contains_key(&named) && awaited.insert(named.clone()) {
                queued.insert(named);
            }
        }
        awaited.remove(&addr);
        responses.insert(addr, response);
    }
    let why = format!("no response within {}ms", started.elapsed().as_millis());
    responses.extend(awaited.into_iter().map(|addr| (addr, Err(why.clone()))));
    responses
}

/// Returns once the masters have given up on `awaited`. Their first responses may predate that: a
/// host has just failed, or a new leader has not yet found out who is silent.
async fn wait_until_given_up<F>(
    awaited: &BTreeSet<String>,
    responses: &Responses,
    needs: Needs,
    query: &impl Fn(String) -> F,
) where
    F: Future<Output = Result<ProcessStatus, String>>,
{
    let mut masters = Vec::new();
    for (addr, response) in responses {
        if matches!(response, Ok(ProcessStatus::Master(_))) {
            masters.push(addr.clone());
        }
    }
    let mut is_given_up = are_given_up(awaited, responses, needs);
    while !is_given_up {
        sleep(RECHECK_INTERVAL).await;
        let requests: Vec<F> = masters.iter().cloned().map(query).collect();
        let statuses = join_all(requests).await;
        let newer = masters.iter().cloned().zip(statuses).collect();
        is_given_up = are_given_up(awaited, &newer, needs);
    }
}

/// Returns the addresses of all nodes and masters that a response names.
fn addresses_in(status: &ProcessStatus) -> Vec<String> {
    let (config, masters): (_, Vec<String>) = match status {
        ProcessStatus::Node(node) => {
            let current = node.config.iter().flat_map(|c| &c.masters);
            let current = current.map(|info| info.addr.clone());
            (&node.config, current.chain(node.masters.clone()).collect())
        }
        ProcessStatus::Master(master) => {
            let masters = master.masters.iter().map(|info| info.addr.clone());
            (&master.config, masters.collect())
        }
    };
    let nodes = config.iter().flat_map(|c| &c.nodes).map(|n| n.addr.clone());
    nodes
        .chain(masters.into_iter().take(MASTERS_LISTED_MAX))
        .filter(|addr| !addr.is_empty())
        .collect()
}
