//! Reconciliation after a restore: the leader collects the configs that nodes hold, adopts the
//! newest, and thaws.
//!
//! The newest config that any node holds for a chain is the latest one once every member that it
//! lists has responded. Any successor that could commit a write shares a member with it, and that
//! member would have returned the successor. The leader therefore waits for the members of each
//! chain until no newer config appears, and then thaws all chains at once.
//!
//! A node that has responded refuses newer configs from the old masters while it stays in contact
//! with the restored ones (the restore fence). A response no longer counts after the node has been
//! silent for half of the fence's duration, or has subscribed again.
//!
//! Nodes outside the chains get a short time to respond too. One of them may hold the chains of an
//! earlier restore that no member has acted on yet, and could spread them over its links at any
//! time (rule C3).

mod layout;

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, NodeInfo};
use catena_proto::ids::NodeId;
use catena_proto::limits::RESTORE_FENCE_DURATION;
use catena_proto::time::Mono;

use self::layout::Layout;
use super::alarms::Subject;
use super::discrepancy::Discrepancy;
use super::limits::{ALARM_AFTER, NEW_LEADER_GRACE};
use super::observe::Observed;
use super::round::Round;
use crate::state::{Change, Frozen, Mutant};

/// The time after which a request for a node's config is repeated.
const QUERY_RETRY_AFTER: Duration = Duration::from_secs(2);
/// The maximum number of chains, and of nodes, in one `Adopt` command. This keeps it far below
/// Raft's size limit.
const ADOPTED_PER_COMMAND_MAX: usize = 1_000;

/// Returns the nodes whose configs the leader should request: those that have not responded, and
/// those that report an epoch newer than any returned config.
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
                let is_retired = held_configs.retired.contains_key(&replica.shard);
                chain.map_or(!is_retired, |chain| chain.epoch < replica.epoch)
            });
            held_configs.by.get(node) != Some(&seen.disk) || news.next().is_some()
        })
        .map(|(node, _)| node)
        .collect()
}

/// Returns the discrepancies of a frozen state: the members of each chain's newest config that have
/// not returned their config from the listed disk.
pub(super) fn compare(config: &ClusterConfig, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let held_configs = observed.held_configs();
    let chains = Layout::of(config, held_configs).chains;
    let members = chains
        .values()
        .flat_map(|chain| chain.members.iter().map(|member| (chain.shard, member)));
    // The fence expires on the node's own clock. Half of its duration leaves time for the thaw to
    // commit while it still holds.
    let has_restore_fence = |node| now.since(observed.last_sign(node)) < RESTORE_FENCE_DURATION / 2;
    members
        .filter(|(_, m)| {
            held_configs.by.get(&m.node) != Some(&m.disk) || !has_restore_fence(m.node)
        })
        .map(|(shard, member)| Discrepancy::Untold {
            shard,
            node: member.node,
        })
        .collect()
}

/// Acts on a frozen state: adopts newer configs, then thaws, or raises a hold that names the
/// missing nodes.
pub(super) fn act(round: &mut Round<'_>, frozen: Frozen) {
    let held_configs = round.observed.held_configs();
    let missing: BTreeSet<NodeId> = round.found.iter().filter_map(Discrepancy::node).collect();
    let skips_wait = round.desired.has_mutant(Mutant::RestoredAtOnce);
    let is_young = round.now.since(round.observed.leader_since()) < NEW_LEADER_GRACE;
    let mut known = round.config.nodes.keys();
    // A spare may be the only node that knows the epochs of an earlier restore, which would then be
    // issued twice (C2).
    let awaits_others = is_young && known.any(|node| !held_configs.by.contains_key(node));
    let mut layout = Layout::of(round.config, held_configs);
    layout.remove_absent_heads(held_configs);
    let all_responded = missing.is_empty() && !awaits_others && !layout.chains.is_empty();
    let is_final = all_responded || frozen == Frozen::UntilNow || skips_wait;
    // A split or a merge is adopted only once no response can contradict it. The missing half of a
    // split is inferred only once every running node has had time to return that.
    let is_settled = if layout.is_inferred {
        is_final && !is_young
    } else {
        is_final || (layout.parents.is_empty() && layout.retired.is_empty())
    };
    // The thaw continues from the state's epochs, so it waits until the state has the newest ones.
    if adopt(round, is_settled.then_some(&layout)) {
        return;
    }
    if is_final && is_settled {
        let cause = if missing.is_empty() {
            "every member of every chain has returned its config".to_owned()
        } else {
            format!(
                "an operator chose to continue without node {}",
                named(&missing)
            )
        };
        // A fenced node accepts only a generation above the one that was announced to it.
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
            "after the restore, nothing is changed or pushed until node {} has returned its \
             config: start the missing nodes, or run `catena master thaw`",
            named(&missing)
        );
        round.alarms.hold(Subject::Restore, cause);
    }
}

/// Proposes to adopt the unknown nodes, an unknown forced thaw, and the merges and chains of
/// `layout` that are newer than the state's. Returns false if there are none.
fn adopt(round: &mut Round<'_>, layout: Option<&Layout>) -> bool {
    let (config, before) = (round.config, round.action_count());
    let cause = || "nodes hold configs that are newer than the backup".to_owned();
    // The retired shards go first, and make room for the chains that have their keys.
    if let Some(layout) = layout.filter(|layout| !layout.retired.is_empty()) {
        let retired = layout.retired.iter().take(ADOPTED_PER_COMMAND_MAX);
        let retired = retired
            .map(|(shard, entry)| (*shard, entry.clone()))
            .collect();
        round.propose(cause(), Change::AdoptMerges(retired));
        return true;
    }
    let unknown = |info: &&NodeInfo| !config.nodes.contains_key(&info.node);
    let nodes = round.observed.held_configs().nodes.values().filter(unknown);
    let nodes: Vec<NodeInfo> = nodes.take(ADOPTED_PER_COMMAND_MAX).cloned().collect();
    let parent_of = |chain: &ChainConfig| Some((chain.shard, *layout?.parents.get(&chain.shard)?));
    let newer = |chain: &&ChainConfig| {
        let held = config.chains.get(&chain.shard);
        held.is_none_or(|held| held.epoch < chain.epoch) || parent_of(chain).is_some()
    };
    // In the order of their IDs, a parent is narrowed before its children appear.
    let chains = layout.into_iter().flat_map(|layout| layout.chains.values());
    let chains = chains.filter(newer).take(ADOPTED_PER_COMMAND_MAX);
    let mut chains: Vec<ChainConfig> = chains.cloned().collect();
    let mut parents: Vec<_> = chains.iter().filter_map(parent_of).collect();
    // The parent of a retired shard may be any chain, so it waits for the last command.
    if chains.len() < ADOPTED_PER_COMMAND_MAX {
        let all = layout.into_iter().flat_map(|layout| layout.parents.clone());
        parents.extend(all.filter(|(child, _)| config.retired.contains_key(child)));
    }
    if !parents.is_empty() {
        let chains = std::mem::take(&mut chains);
        round.propose(cause(), Change::AdoptSplits { chains, parents });
    }
    if !(chains.is_empty() && nodes.is_empty()) {
        round.propose(cause(), Change::Adopt { chains, nodes });
    }
    let forced_thaw = round.observed.held_configs().forced_thaw;
    if forced_thaw > config.forced_thaw {
        round.propose(cause(), Change::AdoptForcedThaw(forced_thaw));
    }
    let floors = &round.observed.held_configs().floors;
    if floors.changed_at > config.floors.changed_at {
        round.propose(cause(), Change::AdoptFloors(floors.clone()));
    }
    let quotas = &round.observed.held_configs().quotas;
    if quotas.changed_at > config.quotas.changed_at {
        round.propose(cause(), Change::AdoptQuotas(quotas.clone()));
    }
    let standby = round.observed.held_configs().standby;
    if standby.changed_at > config.standby.changed_at {
        round.propose(cause(), Change::AdoptStandby(standby));
    }
    round.action_count() > before
}

fn named(nodes: &BTreeSet<NodeId>) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(", ")
}
