//! What nodes tell masters that were restored from a backup, and what follows from it (DESIGN §4.1).
//!
//! A chain's newest config is the newest that any node holds, once every member
//! that *it* names has told: whichever config came after one is held by a member
//! that both have, since it could commit nothing without it. So members are waited
//! for, chain by chain, until no newer config turns up. Then everything thaws at once.
//!
//! Whoever has told takes no newer config of the old masters after that, for as long as it hears from these: the word
//! of a node that was silent for half of that time counts no more, nor one given on an earlier subscription.
//!
//! Other nodes have a moment to tell as well. One that had heard of an earlier restore, in whose chains nobody acts yet,
//! spreads them along the links as soon as it likes (rule C3).

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, NodeInfo};
use catena_proto::ids::NodeId;
use catena_proto::limits::RESTORE_FENCE_DURATION;
use catena_proto::time::Mono;

use super::discrepancy::Discrepancy;
use super::limits::{ALARM_AFTER, NEW_LEADER_GRACE};
use super::observe::Observed;
use super::round::Round;
use crate::state::{Change, Frozen, Mutant};

/// A node that was asked what it holds is asked again after this.
const QUERY_RETRY_AFTER: Duration = Duration::from_secs(2);
/// Chains that one command adopts: it stays far below the largest that Raft takes.
const ADOPTED_PER_COMMAND_MAX: usize = 1_000;
/// What the hold of a frozen state is about.
const SUBJECT: &str = "restore";

/// Nodes that are to be asked what they hold: those that have not told, and those that report an epoch which nobody
/// has told of.
#[must_use]
pub fn nodes_to_query(observed: &Observed, now: Mono) -> Vec<NodeId> {
    let held_configs = observed.held_configs();
    let recent = |node: &NodeId| {
        let requested = held_configs.requested.get(node);
        requested.is_some_and(|at| now.since(*at) < QUERY_RETRY_AFTER)
    };
    observed
        .nodes()
        .filter(|(node, seen)| seen.is_connected() && !recent(node))
        .filter(|(node, seen)| {
            let replicas = seen.last.iter().flat_map(|last| &last.report.replicas);
            let mut news = replicas.filter(|replica| {
                let chain = held_configs.chains.get(&replica.shard);
                chain.is_none_or(|chain| chain.epoch < replica.epoch)
            });
            held_configs.by.get(node) != Some(&seen.disk) || news.next().is_some()
        })
        .map(|(node, _)| node)
        .collect()
}

/// *Compare*, for a frozen state: members of each chain's newest config that have not told, with the disk it names.
pub(super) fn compare(config: &ClusterConfig, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let held_configs = observed.held_configs();
    let mut chains = config.chains.clone();
    for (shard, chain) in &held_configs.chains {
        let held = chains.get(shard);
        if held.is_none_or(|held| held.epoch < chain.epoch) {
            chains.insert(*shard, chain.clone());
        }
    }
    let members = chains
        .values()
        .flat_map(|chain| chain.members.iter().map(|member| (chain.shard, member)));
    let is_fenced = |node| now.since(observed.last_sign(node)) < RESTORE_FENCE_DURATION / 2;
    members
        .filter(|(_, m)| held_configs.by.get(&m.node) != Some(&m.disk) || !is_fenced(m.node))
        .map(|(shard, member)| Discrepancy::Untold {
            shard,
            node: member.node,
        })
        .collect()
}

/// *Act*, for a frozen state: takes in what was told, then goes on; or says who is waited for.
pub(super) fn act(round: &mut Round<'_>, frozen: Frozen) {
    let held_configs = round.observed.held_configs();
    let held = &round.config.chains;
    let newer = |chain: &&ChainConfig| {
        let held = held.get(&chain.shard);
        held.is_none_or(|held| held.epoch < chain.epoch)
    };
    let chains = held_configs
        .chains
        .values()
        .filter(newer)
        .take(ADOPTED_PER_COMMAND_MAX);
    let chains: Vec<ChainConfig> = chains.cloned().collect();
    let unknown = |info: &&NodeInfo| !round.config.nodes.contains_key(&info.node);
    let nodes = held_configs
        .nodes
        .values()
        .filter(unknown)
        .take(ADOPTED_PER_COMMAND_MAX);
    let nodes: Vec<NodeInfo> = nodes.cloned().collect();
    if !(chains.is_empty() && nodes.is_empty()) {
        let cause = "nodes hold what the backup has never seen".to_owned();
        round.propose(cause, Change::Adopt { chains, nodes });
        return;
    }
    let missing: BTreeSet<NodeId> = round.found.iter().filter_map(Discrepancy::node).collect();
    let skips_wait = round.desired.has_mutant(Mutant::RestoredAtOnce);
    let is_young = round.now.since(round.observed.leader_since()) < NEW_LEADER_GRACE;
    let mut known = round.config.nodes.keys();
    let awaits_others = is_young && known.any(|node| !held_configs.by.contains_key(node));
    let all_responded = missing.is_empty() && !awaits_others && !round.config.chains.is_empty();
    if all_responded || frozen == Frozen::UntilNow || skips_wait {
        let cause = match missing.is_empty() {
            true => "every member of every chain has told what it holds".to_owned(),
            false => format!("an operator goes on without node {}", named(&missing)),
        };
        let seen = ConfigPosition {
            generation: held_configs
                .newest
                .generation
                .max(held_configs.beyond().unwrap_or_default()),
            ..held_configs.newest
        };
        let settings_seen = held_configs.settings;
        round.propose(
            cause,
            Change::Thaw {
                seen,
                settings_seen,
            },
        );
        return;
    }
    let age = round.found.iter().map(|d| round.age(d)).max();
    if age.is_some_and(|age| age >= ALARM_AFTER) {
        let cause = format!(
            "nothing is changed or pushed after the restore before node {} has told what it holds: start what is missing, or `catena master thaw`",
            named(&missing)
        );
        round.alarms.hold(SUBJECT.to_owned(), cause);
    }
}

fn named(nodes: &BTreeSet<NodeId>) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(", ")
}
