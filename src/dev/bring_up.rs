//! Waits until a local cluster is ready to serve.
//!
//! A new shard starts in a `creating` epoch (rule C4), and the next config marks it `serving` once
//! every member reports that it is in sync. Normally the masters do that. In a cluster without
//! masters, this module writes that config to the snapshot store, which the nodes poll. An existing
//! cluster serves even without its masters.

use std::time::Duration;

use catena_client::{Connector, ProcessStatus};
use catena_master::state::bootstrap;
use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig};
use catena_proto::wire;
use catena_security::Security;

use super::layout::{ClusterFile, Layout};
use super::store;
use crate::cli::exit::Failure;
use crate::cli::output::note;

/// Pause between two polls of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of one status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The time that the masters of an existing cluster get to elect a leader. After it, the cluster is
/// reported as ready without one.
const LEADER_GRACE: Duration = Duration::from_secs(3);
/// Interval between "still waiting" messages.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until every member of every chain serves, in a cluster without masters.
pub(crate) async fn until_serving(
    layout: &Layout,
    config: ClusterConfig,
    connector: &Connector,
    signer: &Security,
) -> Result<(), Failure> {
    let mut config = config;
    if config
        .chains
        .values()
        .any(|chain| chain.phase == ChainPhase::Creating)
    {
        until(&config, connector, unsynced).await;
        if let Some(next) = bootstrap::serving_config(&config) {
            store::write(layout, &next, signer).await?;
            config = next;
        }
    }
    until(&config, connector, not_serving).await;
    Ok(())
}

/// Waits until every chain of a cluster with masters serves and, in a new cluster, until all
/// processes respond.
///
/// An existing cluster serves without its masters. They get [`LEADER_GRACE`] to elect a leader, so
/// that an admin command that follows finds one.
pub(crate) async fn under_masters(cluster: &ClusterFile, connector: &Connector) {
    let new = cluster.to_bootstrap.is_some();
    wait(async || {
        if new && let Some(obstacle) = masters_obstacle(cluster, connector).await {
            return Some(obstacle);
        }
        let responses = node_statuses(connector, addresses(cluster)).await;
        if new && responses.len() < cluster.nodes.len() {
            return Some(format!(
                "{} of {} nodes respond",
                responses.len(),
                cluster.nodes.len()
            ));
        }
        obstacle_in_newest(&responses)
    })
    .await;
    let leader = wait(async || masters_obstacle(cluster, connector).await);
    // The cluster also serves without a leader.
    let _ = tokio::time::timeout(LEADER_GRACE, leader).await;
}

/// Signs the nodes' config with the current certificate, as a leader would, in a secured cluster
/// without masters. Only an emptied node needs the snapshot, so a failure is ignored.
pub(super) async fn sign_again(
    layout: &Layout,
    cluster: &ClusterFile,
    connector: &Connector,
    signer: &Security,
) {
    if let Some(config) = newest_config(&node_statuses(connector, addresses(cluster)).await) {
        let _ = tokio::time::timeout(store::TIMEOUT, store::write(layout, &config, signer)).await;
    }
}

fn addresses(cluster: &ClusterFile) -> impl Iterator<Item = String> {
    cluster.nodes.iter().map(|node| node.addr.to_string())
}

/// Returns the reason why the masters are not ready, if there is one.
async fn masters_obstacle(cluster: &ClusterFile, connector: &Connector) -> Option<String> {
    let mut requests = tokio::task::JoinSet::new();
    for master in &cluster.masters {
        let (connector, addr) = (connector.clone(), master.addr.to_string());
        requests.spawn(async move { connector.status_at(&addr, STATUS_TIMEOUT).await });
    }
    let (mut responding, mut has_leader) = (0, false);
    while let Some(response) = requests.join_next().await {
        if let Ok(Ok(ProcessStatus::Master(status))) = response {
            responding += 1;
            has_leader |= status.role == "leader";
        }
    }
    if responding < cluster.masters.len() {
        let all = cluster.masters.len();
        return Some(format!("{responding} of {all} masters respond"));
    }
    (!has_leader).then(|| "the masters have no leader".into())
}

fn newest_config(responses: &[wire::NodeStatusResponse]) -> Option<ClusterConfig> {
    let position =
        |c: &wire::ClusterConfig| c.position.map_or((0, 0), |p| (p.generation, p.version));
    let configs = responses
        .iter()
        .filter_map(|response| response.config.as_ref());
    let newest = configs.max_by_key(|c| position(c)).cloned();
    newest.and_then(|config| ClusterConfig::try_from(config).ok())
}

/// Returns the reason why a chain does not serve, according to the newest config of any node.
fn obstacle_in_newest(responses: &[wire::NodeStatusResponse]) -> Option<String> {
    let config = newest_config(responses);
    let Some(config) = config.filter(|config| !config.chains.is_empty()) else {
        return Some("no node has a chain yet".into());
    };
    let creating = |chain: &&ChainConfig| chain.phase == ChainPhase::Creating;
    if let Some(chain) = config.chains.values().find(creating) {
        return Some(format!("shard {} is being created", chain.shard));
    }
    first_obstacle(&config, responses, not_serving)
}

/// A check of one member: returns the reason why it is not ready, or `None`.
type Obstacle = fn(&ChainConfig, &wire::ReplicaStatus) -> Option<String>;

/// Polls until every member of every chain passes the check.
async fn until(config: &ClusterConfig, connector: &Connector, obstacle: Obstacle) {
    wait(async || {
        let nodes = config.nodes.values().map(|node| node.addr.clone());
        let responses = node_statuses(connector, nodes).await;
        first_obstacle(config, &responses, obstacle)
    })
    .await;
}

/// Polls until `check` returns `None`, and periodically prints the reason that it returns.
pub(super) async fn wait(check: impl AsyncFn() -> Option<String>) {
    let mut reported_at = tokio::time::Instant::now();
    loop {
        let Some(found) = check().await else {
            return;
        };
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = tokio::time::Instant::now();
            note(&format!("still waiting: {found}\n"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn node_statuses(
    connector: &Connector,
    nodes: impl Iterator<Item = String>,
) -> Vec<wire::NodeStatusResponse> {
    let mut requests = tokio::task::JoinSet::new();
    for addr in nodes {
        let connector = connector.clone();
        requests.spawn(async move { connector.node_status_at(&addr, STATUS_TIMEOUT).await });
    }
    let mut responses = Vec::new();
    while let Some(requests) = requests.join_next().await {
        responses.extend(requests.ok().and_then(Result::ok));
    }
    responses
}

fn first_obstacle(
    config: &ClusterConfig,
    responses: &[wire::NodeStatusResponse],
    obstacle: Obstacle,
) -> Option<String> {
    for chain in config.chains.values() {
        for member in &chain.members {
            let response = responses
                .iter()
                .find(|response| response.node_id == member.node.get());
            let Some(response) = response else {
                return Some(format!("node {} does not respond", member.node));
            };
            let replica = response.replicas.iter().find(|replica| {
                replica
                    .chain
                    .as_ref()
                    .is_some_and(|c| c.shard_id == chain.shard.get())
            });
            let found = match replica {
                None => Some("no replica yet".into()),
                Some(replica) => obstacle(chain, replica),
            };
            if let Some(found) = found {
                return Some(format!(
                    "node {}, shard {}: {found}",
                    member.node, chain.shard
                ));
            }
        }
    }
    None
}

fn unsynced(chain: &ChainConfig, replica: &wire::ReplicaStatus) -> Option<String> {
    let epoch = replica.chain.as_ref().map_or(0, |c| c.epoch);
    if epoch < chain.epoch.get() {
        return Some(format!(
            "replica is in epoch {epoch}, the chain in {}",
            chain.epoch
        ));
    }
    (!replica.in_sync).then(|| format!("not in sync: {}", replica.why))
}

fn not_serving(chain: &ChainConfig, replica: &wire::ReplicaStatus) -> Option<String> {
    unsynced(chain, replica)
        .or_else(|| (!replica.serving_reads).then(|| format!("not serving reads: {}", replica.why)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use catena_proto::config::{NodeInfo, Settings};
    use catena_proto::ids::{ClusterId, DiskId, NodeId};

    use super::*;

    fn config() -> ClusterConfig {
        let node = |id: u64| NodeInfo {
            node: NodeId::new(id),
            disk: DiskId::new(u128::from(id)),
            addr: format!("127.0.0.1:{id}"),
            http: String::new(),
            zone: String::new(),
        };
        bootstrap::initial_config(bootstrap::Plan {
            cluster: ClusterId::new(1),
            nodes: vec![node(1), node(2)],
            split_keys: vec![Bytes::from("m")],
            replicas: 2,
            settings: Settings::default(),
        })
        .expect("a valid plan")
    }

    /// Returns the statuses of both nodes, in sync in `epoch` on both shards.
    fn responses(epoch: u64) -> Vec<wire::NodeStatusResponse> {
        let replica = |shard_id| wire::ReplicaStatus {
            chain: Some(wire::ChainConfig {
                shard_id,
                epoch,
                ..Default::default()
            }),
            in_sync: true,
            ..Default::default()
        };
        let node = |node_id| wire::NodeStatusResponse {
            node_id,
            replicas: vec![replica(1), replica(2)],
            ..Default::default()
        };
        vec![node(1), node(2)]
    }

    #[test]
    fn every_member_must_be_in_sync_in_the_current_epoch() {
        let config = config();
        let obstacle =
            |responses: &[wire::NodeStatusResponse]| first_obstacle(&config, responses, unsynced);
        assert_eq!(obstacle(&responses(1)), None);
        assert!(obstacle(&responses(0)).is_some_and(|why| why.contains("epoch 0")));

        let mut one_missing = responses(1);
        one_missing.pop();
        assert_eq!(
            obstacle(&one_missing),
            Some("node 2 does not respond".into())
        );

        let mut one_behind = responses(1);
        one_behind[1].replicas[1].in_sync = false;
        assert!(obstacle(&one_behind).is_some_and(|why| why.starts_with("node 2, shard 2")));

        let mut one_without = responses(1);
        one_without[0].replicas.pop();
        assert!(obstacle(&one_without).is_some_and(|why| why.contains("no replica")));
    }

    #[test]
    fn in_sync_replica_is_not_ready_until_it_serves_reads() {
        let config = config();
        let mut responses = responses(1);
        assert!(first_obstacle(&config, &responses, not_serving).is_some());
        for replica in responses.iter_mut().flat_map(|a| &mut a.replicas) {
            replica.serving_reads = true;
        }
        assert_eq!(first_obstacle(&config, &responses, not_serving), None);
    }
}
