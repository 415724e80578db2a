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

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, NodeInfo};
use catena_proto::ids::{DiskId, Generation, NodeId, SettingsVersion, ShardId};
use catena_proto::limits::TESTIMONY;
use catena_proto::time::Mono;

use super::round::Turn;
use super::discrepancy::Discrepancy;
use super::limits::{GRACE, NOTED_AFTER};
use super::observe::observed::Observed;
use crate::state::{Change, Frozen, Mutant};

/// A node that was asked what it holds is asked again after this.
const ASK_AGAIN: Duration = Duration::from_secs(2);
/// Chains that one command adopts: it stays far below the largest that Raft takes.
const ADOPTED_AT_ONCE: usize = 1_000;
/// What the hold of a frozen state is about.
const SUBJECT: &str = "restore";

/// What nodes hold, by their own words since this leader asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Told {
    /// Who has told, with the disk that it has.
    by: BTreeMap<NodeId, DiskId>,
    asked: BTreeMap<NodeId, Mono>,
    /// The newest config of each chain.
    chains: BTreeMap<ShardId, ChainConfig>,
    /// Everybody that any of them knows, as the newest config has it.
    nodes: BTreeMap<NodeId, NodeInfo>,
    newest: ConfigPosition,
    settings: SettingsVersion,
    /// Nodes were promised that these masters go on beyond this generation.
    beyond: Option<Generation>,
}

impl Told {
    pub(super) fn take(&mut self, node: NodeId, disk: DiskId, config: &ClusterConfig) {
        self.by.insert(node, disk);
        for chain in config.chains.values() {
            let held = self.chains.get(&chain.shard);
            // Equal epochs are equal configs (C2); if two are not, their replicas have stopped by themselves.
            if held.is_none_or(|held| held.epoch < chain.epoch) {
                self.chains.insert(chain.shard, chain.clone());
            }
        }
        let newer = config.position >= self.newest;
        for info in config.nodes.values() {
            if newer || !self.nodes.contains_key(&info.node) {
                self.nodes.insert(info.node, info.clone());
            }
        }
        self.newest = self.newest.max(config.position);
        let candidate = config.candidate.as_ref().map(|it| it.settings.version);
        let newest = candidate.unwrap_or_default().max(config.settings.version);
        self.settings = self.settings.max(newest);
    }

    /// Returns the generation that the nodes were promised these masters would exceed.
    pub(crate) const fn beyond(&self) -> Option<Generation> {
        self.beyond
    }

    pub(super) fn asked(&mut self, now: Mono, node: NodeId, beyond: Generation) -> Generation {
        self.asked.insert(node, now);
        *self.beyond.get_or_insert(beyond)
    }

    /// The node subscribes anew: its word may have run out meanwhile.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.by.remove(&node);
        self.asked.remove(&node);
    }
}

/// Nodes that are to be asked what they hold: those that have not told, and those that report an epoch which nobody
/// has told of.
#[must_use]
pub fn to_ask(observed: &Observed, now: Mono) -> Vec<NodeId> {
    let told = observed.told();
    let lately = |node: &NodeId| {
        let asked = told.asked.get(node);
        asked.is_some_and(|at| now.since(*at) < ASK_AGAIN)
    };
    observed
        .nodes()
        .filter(|(node, seen)| seen.is_connected() && !lately(node))
        .filter(|(node, seen)| {
            let replicas = seen.last.iter().flat_map(|last| &last.report.replicas);
            let mut news = replicas.filter(|replica| {
                let chain = told.chains.get(&replica.shard);
                chain.is_none_or(|chain| chain.epoch < replica.epoch)
            });
            told.by.get(node) != Some(&seen.disk) || news.next().is_some()
        })
        .map(|(node, _)| node)
        .collect()
}

/// *Compare*, for a frozen state: members of each chain's newest config that have not told, with the disk it names.
pub(super) fn compare(config: &ClusterConfig, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let told = observed.told();
    let mut chains = config.chains.clone();
    for (shard, chain) in &told.chains {
        let held = chains.get(shard);
        if held.is_none_or(|held| held.epoch < chain.epoch) {
            chains.insert(*shard, chain.clone());
        }
    }
    let members = chains
        .values()
        .flat_map(|chain| chain.members.iter().map(|member| (chain.shard, member)));
    let is_bound = |node| now.since(observed.last_sign(node)) < TESTIMONY / 2;
    members
        .filter(|(_, m)| told.by.get(&m.node) != Some(&m.disk) || !is_bound(m.node))
        .map(|(shard, member)| Discrepancy::Untold {
            shard,
            node: member.node,
        })
        .collect()
}

/// *Act*, for a frozen state: takes in what was told, then goes on; or says who is waited for.
pub(super) fn act(turn: &mut Turn<'_>, frozen: Frozen) {
    let told = turn.observed.told();
    let held = &turn.config.chains;
    let newer = |chain: &&ChainConfig| {
        let held = held.get(&chain.shard);
        held.is_none_or(|held| held.epoch < chain.epoch)
    };
    let chains = told.chains.values().filter(newer).take(ADOPTED_AT_ONCE);
    let chains: Vec<ChainConfig> = chains.cloned().collect();
    let unknown = |info: &&NodeInfo| !turn.config.nodes.contains_key(&info.node);
    let nodes = told.nodes.values().filter(unknown).take(ADOPTED_AT_ONCE);
    let nodes: Vec<NodeInfo> = nodes.cloned().collect();
    if !(chains.is_empty() && nodes.is_empty()) {
        let cause = "nodes hold what the backup has never seen".to_owned();
        turn.propose(cause, Change::Adopt { chains, nodes });
        return;
    }
    let missing: BTreeSet<NodeId> = turn.found.iter().filter_map(Discrepancy::node).collect();
    let hasty = turn.desired.planted(Mutant::RestoredAtOnce);
    let is_young = turn.now.since(turn.observed.leader_since()) < GRACE;
    let mut known = turn.config.nodes.keys();
    let others_may_tell = is_young && known.any(|node| !told.by.contains_key(node));
    let all_have_told = missing.is_empty() && !others_may_tell && !turn.config.chains.is_empty();
    if all_have_told || frozen == Frozen::UntilNow || hasty {
        let cause = match missing.is_empty() {
            true => "every member of every chain has told what it holds".to_owned(),
            false => format!("an operator goes on without node {}", named(&missing)),
        };
        let seen = ConfigPosition {
            generation: told.newest.generation.max(told.beyond.unwrap_or_default()),
            ..told.newest
        };
        let settings_seen = told.settings;
        turn.propose(
            cause,
            Change::Thaw {
                seen,
                settings_seen,
            },
        );
        return;
    }
    let lasting = turn.found.iter().map(|d| turn.lasting(d)).max();
    if lasting.is_some_and(|lasting| lasting >= NOTED_AFTER) {
        let cause = format!(
            "nothing is changed or pushed after the restore before node {} has told what it holds: start what is missing, or `catena master thaw`",
            named(&missing)
        );
        turn.notes.hold(SUBJECT.to_owned(), cause);
    }
}

fn named(nodes: &BTreeSet<NodeId>) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(", ")
}
