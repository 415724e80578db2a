//! Asks every process about itself, again and again, as a client could: who serves, and which role is filled.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: asks at a pace, each with a time-out"
)]

use std::collections::BTreeMap;
use std::time::Duration;

use catena_client::{ProcessStatus, status_at};
use catena_proto::wire::{MasterStatusResponse, NodeStatusResponse};
use tokio::task::JoinSet;

use super::testbed::Member;
use super::timeline::{Availability, MemberState, Timeline};

/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long an answer is waited for: whoever takes longer is of no use to a client either.
const ASK_TIMEOUT: Duration = Duration::from_millis(800);

/// What every member said, at about the same time; who is missing said nothing.
#[derive(Debug, Default)]
pub(super) struct Look {
    pub(super) nodes: BTreeMap<Member, Box<NodeStatusResponse>>,
    pub(super) masters: BTreeMap<Member, Box<MasterStatusResponse>>,
}

/// Looks until it is dropped.
pub(super) async fn watch(members: &[(Member, String)], timeline: &Timeline) -> ! {
    let all: Vec<Member> = members.iter().map(|(member, _)| *member).collect();
    loop {
        let look = look(members).await;
        timeline.record_probe(look.sights(&all), look.roles());
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Asks everybody once.
pub(super) async fn look(members: &[(Member, String)]) -> Look {
    let mut asked = JoinSet::new();
    for (member, addr) in members.iter().cloned() {
        asked.spawn(async move { (member, status_at(&addr, ASK_TIMEOUT).await) });
    }
    let mut look = Look::default();
    while let Some(answer) = asked.join_next().await {
        match answer {
            Ok((member, Ok(ProcessStatus::Node(status)))) => {
                drop(look.nodes.insert(member, status))
            }
            Ok((member, Ok(ProcessStatus::Master(status)))) => {
                drop(look.masters.insert(member, status))
            }
            Ok((_, Err(_))) | Err(_) => {}
        }
    }
    look
}

impl Look {
    fn sights(&self, members: &[Member]) -> Vec<(Member, MemberState)> {
        let sight = |member: &Member| {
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
            let sight = if serves {
                MemberState::Serves
            } else {
                MemberState::Waits
            };
            (*member, sight)
        };
        members.iter().map(sight).collect()
    }

    /// For each role, how many there should be and how many there are: of heads and tails one for each shard.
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

    /// What keeps the cluster from being whole; `None` when every chain has all its members in sync and serving.
    pub(super) fn obstacle(&self, members: &[(Member, String)], replicas: usize) -> Option<String> {
        for (member, _) in members {
            if !self.nodes.contains_key(member) && !self.masters.contains_key(member) {
                return Some(format!("{member} does not answer"));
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
                    let held = replica.chain.as_ref();
                    held.is_some_and(|held| held.shard_id == shard && held.epoch == chain.epoch)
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
