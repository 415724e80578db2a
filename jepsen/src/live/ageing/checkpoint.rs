//! Checkpoints of an ageing run: once the cluster is idle, its disk use must fall within bounds and
//! every replica must match the model.

use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_proto::limits::UNARY_BYTES_MAX;
use catena_proto::report::ReplicaRole;
use catena_proto::wire::{self, kv_client::KvClient};
use tonic::Status;
use tonic::transport::Endpoint;

use super::model::{Rows, first_difference};
use super::store::{ATTEMPT_TIMEOUT, RETRY_PAUSE, Store, retry, retry_for, row};
use super::verdict::{
    Checkpoint, LOG_BYTES_MAX, LOG_SETTLE_TIME_MAX, SETTLE_TIME_MAX, Usage, millis, state_bytes_max,
};
use super::{Abort, Cluster, usage};
use crate::live::testbed::Member;
use crate::live::{penalties, probe};

/// The timeout for all chains to reach full length and serve. Before catena 0.5, a node that was
/// excluded repeatedly rejoins after a backoff of up to 160 s, which nothing clears.
const COMPLETE_WITHIN: Duration = Duration::from_secs(300);

/// A key range and the nodes that serve it.
pub(super) struct Chain {
    pub(super) start: Bytes,
    end: Option<Bytes>,
    pub(super) members: Vec<Member>,
}

/// Waits until each chain has at least `replicas` members, all of them serve, and the masters are
/// adding no learner.
pub(super) async fn complete_chains(
    cluster: &Cluster<'_>,
    replicas: usize,
) -> Result<Vec<Chain>, Abort> {
    let attempt = async || chains_now(cluster, replicas).await;
    tokio::select! {
        chains = retry_for(COMPLETE_WITHIN, "waiting for complete chains", attempt) => chains,
        never = penalties::keep_clearing(cluster.testbed) => never,
    }
}

async fn chains_now(cluster: &Cluster<'_>, replicas: usize) -> Result<Vec<Chain>, String> {
    let members = cluster.members();
    let status = probe::poll(&members, &cluster.testbed.connector()).await;
    if let Some(problem) = status.first_problem(&members, replicas) {
        return Err(problem);
    }
    let mut all = status.nodes.values().flat_map(|node| &node.replicas);
    if !status.masters.is_empty()
        && all.any(|replica| replica.role == ReplicaRole::Learner.as_str())
    {
        return Err("a learner is catching up".into());
    }
    let configs = status
        .nodes
        .values()
        .filter_map(|node| node.config.as_ref());
    if configs.clone().any(|config| config.chains.is_empty()) {
        return Err("a node has no config yet".into());
    }
    let newest = configs.max_by_key(|c| c.position.map(|p| (p.generation, p.version)));
    let chain = |chain: &wire::ChainConfig| Chain {
        start: chain.start_key.clone(),
        end: chain.end_key.clone(),
        members: Vec::from_iter(chain.members.iter().map(|m| Member::Node(m.node_id))),
    };
    let newest = newest.ok_or("no node knows a chain")?;
    Ok(newest.chains.iter().map(chain).collect())
}

/// Takes a checkpoint right after the last write: waits for disk use to settle, and compares every
/// replica with the model. Mismatched rows are recorded in the store's observations.
pub(super) async fn take(
    cluster: &Cluster<'_>,
    store: &Store<'_>,
    replicas: usize,
    after: &str,
) -> Result<Checkpoint, Abort> {
    // A cluster that is still moving a replica is not idle.
    complete_chains(cluster, replicas).await?;
    let idle = Instant::now();
    let live_bytes = store.model.borrow().live_bytes();
    let is_state_small = |usage: &Usage| usage.state_bytes <= state_bytes_max(live_bytes);
    let state = settle(cluster, idle + SETTLE_TIME_MAX, is_state_small).await?;
    let is_log_small = |usage: &Usage| usage.log_bytes <= LOG_BYTES_MAX;
    let log = settle(cluster, idle + LOG_SETTLE_TIME_MAX, is_log_small).await?;
    let mut checkpoint = Checkpoint {
        after: after.to_owned(),
        live_bytes,
        state_bytes: state.state_bytes,
        log_bytes: log.log_bytes,
        settled_ms: millis(idle.elapsed()),
        ..Checkpoint::default()
    };

    complete_chains(cluster, replicas).await?;
    // Members can change meanwhile, so each attempt looks them up again.
    let read_all = async || {
        let mut contents = Vec::new();
        for chain in chains_now(cluster, replicas).await? {
            let scans = chain
                .members
                .iter()
                .map(|node| scan(cluster, *node, &chain));
            let rows = futures::future::try_join_all(scans).await;
            contents.push((rows.map_err(|status| status.to_string())?, chain));
        }
        Ok::<_, String>(contents)
    };
    for (replicas, chain) in retry("reading every replica", read_all).await? {
        for (node, rows) in chain.members.iter().zip(&replicas) {
            let location = format!("{node} after {after}");
            store.check(&location, &chain.start, chain.end.as_deref(), rows);
            let difference = Vec::from_iter(first_difference(rows, &replicas[0]));
            let location = format!("{node} and the head after {after}");
            let mut observations = store.observations.borrow_mut();
            observations.on_mismatches(&location, &difference);
            checkpoint.replicas_compared += 1;
            checkpoint.rows_compared += rows.len() as u64;
        }
    }
    Ok(checkpoint)
}

/// Polls the nodes' resource usage until `is_small` accepts it. Returns that measurement, or else
/// the first one taken after `deadline`.
async fn settle(
    cluster: &Cluster<'_>,
    deadline: Instant,
    is_small: impl Fn(&Usage) -> bool,
) -> Result<Usage, Abort> {
    loop {
        let is_late = Instant::now() > deadline;
        let usage = usage::largest(cluster).await?;
        if is_late || is_small(&usage) {
            return Ok(usage);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Scans the chain's key range at `node`, reading only that node's own replica.
async fn scan(cluster: &Cluster<'_>, node: Member, chain: &Chain) -> Result<Rows, Status> {
    let late = |_| Status::deadline_exceeded(format!("{node} does not respond"));
    let url = format!("http://{}", cluster.testbed.address(node).grpc);
    let request = wire::ScanRequest {
        // A request that has been forwarded once is not forwarded to another member.
        header: Some(wire::RequestHeader {
            hops: 1,
            ..wire::RequestHeader::default()
        }),
        start_key: chain.start.clone(),
        end_key: chain.end.clone(),
        ..wire::ScanRequest::default()
    };
    let open = async {
        let endpoint = Endpoint::from_shared(url).map_err(|why| Status::from_error(why.into()))?;
        let client = KvClient::new(endpoint.connect_lazy());
        let mut client = client.max_decoding_message_size(UNARY_BYTES_MAX);
        client.scan(request).await
    };
    let opened = tokio::time::timeout(ATTEMPT_TIMEOUT, open).await;
    let (mut pages, mut rows) = (opened.map_err(late)??.into_inner(), Rows::new());
    loop {
        let page = tokio::time::timeout(ATTEMPT_TIMEOUT, pages.message()).await;
        let Some(page) = page.map_err(late)?? else {
            return Ok(rows);
        };
        let page = page.rows.iter();
        rows.extend(page.map(|r| row(&r.key, &r.value, r.ttl_ms.is_some(), r.version)));
    }
}
