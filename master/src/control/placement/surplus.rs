//! Shortens the chains after the number of replicas was lowered.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use catena_proto::config::ChainConfig;
use catena_proto::ids::NodeId;

use super::remove;
use crate::control::balance::member_nodes;
use crate::control::limits::sync_updates_max;
use crate::control::round::Round;
use crate::state::ReplicasState;

/// Removes one member from each chain that is too long, and has no other change pending.
pub(super) fn remove_surplus(round: &mut Round<'_>) {
    if round.desired.replicas_state() != ReplicasState::Lowering {
        return;
    }
    let wanted = round.desired.replicas_wanted();
    let mut chain_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for member in round.config.chains.values().flat_map(|it| &it.members) {
        *chain_counts.entry(member.node).or_default() += 1;
    }
    // A failover must not wait behind the removals of thousands of chains.
    let actions_max = round.action_count() + sync_updates_max(round.config.chains.len());
    for (chain, record) in round.desired.chains_with_records() {
        if round.action_count() >= actions_max {
            return;
        }
        let is_due = round.desired.staying_count(chain, record) > wanted
            && record.order().is_empty()
            && record.moves().is_empty()
            && record.pending_split().is_none();
        if is_due && let Some(node) = least_needed(round, chain, &chain_counts) {
            chain_counts.entry(node).and_modify(|count| *count -= 1);
            let cause = format!("the number of replicas is {wanted}");
            remove(round, chain, node, cause);
        }
    }
}

/// Selects the member to remove: one that has a fault, then one that shares its zone, then the one
/// in the most chains. Among equals it is the nearest to the tail, so that the head stays.
fn least_needed(
    round: &Round<'_>,
    chain: &ChainConfig,
    chain_counts: &BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let members = member_nodes(chain);
    let zone = |node: &NodeId| {
        let zone = round.config.nodes.get(node)?.zone.as_str();
        (!zone.is_empty()).then_some(zone)
    };
    let needs = members.iter().enumerate().map(|(position, node)| {
        let others = Vec::from_iter(members.iter().copied().filter(|other| other != node));
        let links = &round.observed.history().links;
        let need = (
            round.reachability.needs(chain, *node),
            round.may_stay(*node) && round.may_join(*node),
            zone(node).is_some() && others.iter().all(|other| zone(other) != zone(node)),
            !links.allows_change(&members, &others),
            !round.is_short_of_space(*node),
            Reverse((chain_counts.get(node), position)),
        );
        (need, *node)
    });
    needs.min().map(|(_, node)| node)
}
