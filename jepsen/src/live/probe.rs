//! Polls the status of every process, as a client could, to measure availability.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: polls at an interval, with timeouts"
)]

use std::collections::BTreeMap;
use std::time::Duration;

use catena_client::{Connector, ProcessStatus};
use catena_proto::wire::{MasterStatusResponse, NodeStatusResponse};
use tokio::task::JoinSet;

use super::testbed::{Member, Testbed};
use super::timeline::{Availability, MemberState, Timeline};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of a status request. A slower process is of no use to a client either.
const STATUS_TIMEOUT: Duration = Duration::from_millis(800);

/// The status of all members at about the same time. Members that did not respond are absent.
#[derive(Debug, Default)]
pub(super) struct ClusterStatus {
    pub(super) nodes: BTreeMap<Member, Box<NodeStatusResponse>>,
    pub(super) masters: BTreeMap<Member, Box<MasterStatusResponse>>,
}

/// Polls and records the results in `timeline`, until the future is dropped.
pub(super) async fn watch(
    testbed: &Testbed,
    members: &[(Member, String)],
    timeline: &Timeline,
) -> ! {
    let all: Vec<Member> = members.iter().map(|(member, _)| *member).collect();
    loop {
        let cluster = poll(members, &testbed.connector()).await;
        timeline.record_probe(cluster.member_states(&all), cluster.roles());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Requests every member's status once.
pub(super) async fn poll(members: &[(Member, String)], connector: &Connector) -> ClusterStatus {
    let mut requests = JoinSet::new();
    for (member, addr) in members.iter().cloned() {
        let connector = connector.clone();
        requests.spawn(async move { (member, connector.status_at(&addr, STATUS_TIMEOUT).await) });
    }
    let mut cluster = ClusterStatus::default();
    while let Some(response) = requests.join_next().await {
        match response {
            Ok((member, Ok(ProcessStatus::Node(status)))) => {
                drop(cluster.nodes.insert(member, status))
            }
            Ok((member, Ok(ProcessStatus::Master(status)))) => {
                drop(cluster.masters.insert(member, status))
            }
            Ok((_, Err(_))) | Err(_) => {}
        }
    }
    cluster
}

/// Returns the status of the master that leads in the highest term, if any does.
pub(super) async fn leader(testbed: &Testbed) -> Option<Box<MasterStatusResponse>> {
    let masters = testbed.members().filter(|m| matches!(m, Member::Master(_)));
    let masters: Vec<_> = masters
        .map(|m| (m, testbed.address(m).grpc.to_string()))
        .collect();
    let statuses = poll(&masters, &testbed.connector()).await.masters;
    let leaders = statuses
        .into_values()
        .filter(|status| status.role == "leader");
    leaders.max_by_key(|status| status.term)
}

impl ClusterStatus {
    fn member_states(&self, members: &[Member]) -> Vec<(Member, MemberState)> {
        let state = |member: &Member| {
            let serves = if let Some(node) = self.nodes.get(member) {
                if node.replicas.is_empty() {
                    return (*member, MemberState::Spare);
                }
                node.replicas.iter().all(|replica| replica.serving_reads)
            } else if let Some(master) = self.masters.get(member) {
                master.leader_id != 0
            } else {
                return (*member, MemberState::Silent);
            };
            let state = if serves {
                MemberState::Serves
            } else {
                MemberState::Waits
            };
            (*member, state)
        };
        members.iter().map(state).collect()
    }

    /// Returns the availability of each role, such as head or tail: how many holders it should
    /// have, and how many are serving. Each shard needs one head and one tail.
    fn roles(&self) -> [(&'static str, Availability); 4] {
        let mut shards: BTreeMap<u64, [bool; 3]> = BTreeMap::new();
        for replica in self.nodes.values().flat_map(|node| &node.replicas) {
            let Some(chain) = &replica.chain else {
                continue;
            };
            let filled = shards.entry(chain.shard_id).or_default();
            filled[0] |= replica.serving_reads && ["head", "solo"].contains(&&*replica.role);
            filled[1] |= replica.serving_reads && ["tail", "solo"].contains(&&*replica.role);
            filled[2] |= replica.serving_reads;
        }
        let share = |at: usize| Availability {
            looked: shards.len().max(1) as u64,
            served: shards.values().filter(|filled| filled[at]).count() as u64,
        };
        let leads = |master: &MasterStatusResponse| master.role == "leader";
        let leader = Availability {
            looked: 1,
            served: u64::from(self.masters.values().any(|master| leads(master))),
        };
        [
            ("a head that serves", share(0)),
            ("a tail that serves", share(1)),
            ("any member that serves reads", share(2)),
            ("a leader of the masters", leader),
        ]
    }

    /// Returns the first problem found, or `None` if every chain has all its members in sync and
    /// serving.
    pub(super) fn first_problem(
        &self,
        members: &[(Member, String)],
        replicas: usize,
    ) -> Option<String> {
        for (member, _) in members {
            if !self.nodes.contains_key(member) && !self.masters.contains_key(member) {
                return Some(format!("{member} does not respond"));
            }
        }
        let has_masters = !self.masters.is_empty();
        if has_masters && !self.masters.values().any(|master| master.role == "leader") {
            return Some("the masters have no leader".into());
        }
        let position = |node: &NodeStatusResponse| {
            let config = node.config.as_ref()?;
            config.position.map(|p| (p.generation, p.version))
        };
        let newest = self.nodes.values().max_by_key(|node| position(node))?;
        if let Some(plan) = newest
            .config
            .iter()
            .flat_map(|config| &config.merges)
            .next()
        {
            let shard = plan.right_shard_id;
            return Some(format!("the merge of shard {shard} is still pending"));
        }
        for chain in newest.config.iter().flat_map(|config| &config.chains) {
            let shard = chain.shard_id;
            if chain.members.len() < replicas {
                let members = chain.members.len();
                return Some(format!("shard {shard} has {members} of {replicas} members"));
            }
            for member in &chain.members {
                let id = member.node_id;
                let node = self.nodes.get(&Member::Node(id));
                let mut replicas = node.iter().flat_map(|node| &node.replicas);
                let replica = replicas.find(|replica| {
                    let config = replica.chain.as_ref();
                    config.is_some_and(|config| {
                        config.shard_id == shard && config.epoch == chain.epoch
                    })
                });
                match replica {
                    Some(replica) if replica.serving_reads => {}
                    Some(replica) => {
                        let why = &replica.why;
                        return Some(format!("node {id} does not serve shard {shard}: {why}"));
                    }
                    None => {
                        return Some(format!(
                            "node {id} is not in the newest epoch of shard {shard}"
                        ));
                    }
                }
            }
        }
        None
    }
}
