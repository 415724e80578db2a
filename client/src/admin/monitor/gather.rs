//! The requests of one poll: which addresses are queried, and how long the poll waits for them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::REQUESTS_IN_FLIGHT_MAX;
use super::silence::{Needs, are_given_up};
use super::view::{MASTERS_LISTED_MAX, Responses};
use crate::admin::ProcessStatus;

/// Minimum wait, after the last response, for processes that the cluster has given up on. One that
/// has just returned, or that only the masters cannot reach, responds within this time.
const PATIENCE_MIN: Duration = Duration::from_millis(150);
/// Pause before a poll that still waits asks the masters again whether they have given up.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Calls `query` for `endpoints`, and for every address that a response names.
pub(super) async fn gather<F>(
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
pub(super) fn addresses_in(status: &ProcessStatus) -> Vec<String> {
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
