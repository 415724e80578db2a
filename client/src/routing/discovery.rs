//! Cluster discovery: the first contact with the endpoints, and loading the routes of a range.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: random seed and timeouts"
)]

use std::sync::Arc;

use catena_proto::call::{Header, RoutesPage};
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::admin::{ProcessStatus, status_at};
use crate::context::ClientContext;
use crate::limits::{CONNECT_TIMEOUT, PAUSE_MAX, REFRESH_INTERVAL, SOURCES_MAX, SWEEP_INTERVAL};
use crate::node::{Environment, Seeds, Task, endpoint};
use crate::routing::refresh::{Refresher, fetch_routes, first_page_request};
use crate::routing::topology::Topology;
use crate::{Cause, Error, Options};

/// The state behind a `Client`: the shared context and the background tasks that serve it.
#[derive(Debug)]
pub(crate) struct ClientInner {
    pub(crate) shared: Arc<ClientContext>,
    _tasks: [Task; 2],
}

/// Discovers the cluster from any of the endpoints and starts the background tasks.
pub(crate) async fn connect(
    endpoints: Vec<String>,
    options: Options,
) -> Result<ClientInner, Error> {
    let options = options.bounded();
    let mut sources: Vec<(String, Channel)> = Vec::new();
    for addr in endpoints {
        let channel = endpoint(&addr)?.connect_lazy();
        sources.push((addr, channel));
    }
    if sources.is_empty() {
        let why = "no endpoint was given; specify any node as `host:port`";
        return Err(Error::Failed(Cause::Invalid(why.into())));
    }
    let page = first_page(&mut sources, &options).await?;
    if let Some(ours) = options.cluster.filter(|ours| *ours != page.cluster) {
        return Err(Error::Failed(Cause::ForeignCluster(format!(
            "the endpoints belong to cluster {}, not {ours}",
            page.cluster
        ))));
    }
    let seed = getrandom::u64().map_err(|error| {
        Error::Failed(Cause::Internal(format!(
            "cannot obtain a random seed: {error}"
        )))
    })?;
    let env = Environment {
        options,
        cluster: page.cluster,
        runtime: Handle::current(),
        changed: Arc::new(watch::Sender::new(0)),
        seeds: Seeds::new(seed),
    };
    let runtime = env.runtime.clone();
    let shared = Arc::new(ClientContext::new(
        Topology::new(env),
        Refresher::new(sources),
    ));
    shared.topology.learn(&page.chains, &page.nodes);
    let refresh = Task::spawn(&runtime, Refresher::serve(Arc::clone(&shared)));
    let sweep = Task::spawn(&runtime, sweep(Arc::clone(&shared)));
    Ok(ClientInner {
        shared,
        _tasks: [refresh, sweep],
    })
}

/// Requests routes from all endpoints concurrently until one responds. Masters serve no routes, so
/// the nodes that they list are added as sources.
async fn first_page(
    sources: &mut Vec<(String, Channel)>,
    options: &Options,
) -> Result<RoutesPage, Error> {
    let header = Header {
        cluster: options.cluster,
        forwarded: false,
    };
    let mut last_errors = Vec::new();
    let mut foreign = None;
    let pending = async {
        loop {
            last_errors.resize(sources.len(), String::from("no response"));
            let mut others = Vec::new();
            let mut pending: FuturesUnordered<_> = (sources.iter().enumerate())
                .map(|(at, (_, channel))| async move {
                    (at, fetch_first_page(channel.clone(), header).await)
                })
                .collect();
            while let Some((at, response)) = pending.next().await {
                match response {
                    Ok(page) => return page,
                    Err(refusal) if refusal.reason == Reason::ForeignCluster => {
                        foreign = Some(refusal.message);
                    }
                    Err(refusal) => {
                        if refusal.reason == Reason::Internal {
                            others.push(sources[at].0.clone());
                        }
                        last_errors[at] = refusal.message;
                    }
                }
            }
            drop(pending);
            let known = sources.len();
            for addr in nodes_known_to_masters(&others).await {
                let is_new = sources.iter().all(|(known, _)| *known != addr);
                if let Ok(endpoint) = endpoint(&addr)
                    && is_new
                    && sources.len() < SOURCES_MAX
                {
                    sources.push((addr, endpoint.connect_lazy()));
                }
            }
            if sources.len() == known {
                tokio::time::sleep(PAUSE_MAX).await;
            }
        }
    };
    if let Ok(page) = tokio::time::timeout(options.connect_timeout, pending).await {
        return Ok(page);
    }
    if let Some(message) = foreign {
        return Err(Error::Failed(Cause::ForeignCluster(message)));
    }
    let message: Vec<String> = (sources.iter().zip(last_errors))
        .map(|((addr, _), message)| format!("{addr}: {message}"))
        .collect();
    Err(Error::Failed(Cause::Unreachable(message.join("; "))))
}

/// Returns the node addresses known to the masters among `others`. Other processes are ignored.
async fn nodes_known_to_masters(others: &[String]) -> Vec<String> {
    let pending = others.iter().map(|addr| status_at(addr, CONNECT_TIMEOUT));
    let responses = futures::future::join_all(pending).await;
    let masters = responses.into_iter().filter_map(|response| match response {
        Ok(ProcessStatus::Master(master)) => master.config,
        _ => None,
    });
    let nodes = masters.flat_map(|config| config.nodes);
    nodes.map(|node| node.addr).collect()
}

async fn fetch_first_page(channel: Channel, header: Header) -> Result<RoutesPage, Refusal> {
    match tokio::time::timeout(
        CONNECT_TIMEOUT,
        fetch_routes(channel, first_page_request(header)),
    )
    .await
    {
        Ok(response) => response,
        Err(_) => Err(Refusal::new(
            Reason::NotReady,
            format!("no response within {CONNECT_TIMEOUT:?}"),
        )),
    }
}

/// Periodically fails requests that are past their deadline. Runs until aborted.
async fn sweep(shared: Arc<ClientContext>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        shared.topology.expire(Instant::now());
    }
}

impl ClientContext {
    /// Loads the routes of all keys in a range.
    pub(crate) async fn learn_routes(
        &self,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut start = range.start.clone();
        while Instant::now() < deadline {
            match self.refresher.fetch(self, start.clone()).await {
                Some(page) => match page.next.filter(|next| *next > start) {
                    Some(next) if range.end.as_ref().is_none_or(|end| next < *end) => start = next,
                    _ => return Ok(()),
                },
                None => tokio::time::sleep(REFRESH_INTERVAL).await,
            }
        }
        let why = "no node returned its routes in time";
        Err(Error::Failed(Cause::Unreachable(why.into())))
    }
}
