//! Where members are to be: nodes that are to be emptied, members that move, orders of chains.
//!
//! It is desired state, so that whoever leads next goes on with it. Nothing here
//! changes a chain: the loops do, step by step, each step by the rules M
//! (`control/placement`).

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase, DeltaItem};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::level::Level;
use serde::{Deserialize, Serialize};

use super::command::{Applied, Command, Controller, Refused};
use super::reconfigure;
use super::{MasterState, Mutant, ShardRecord};

/// What is wanted of a node's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeWish {
    /// It is to leave every chain, and joins none.
    Drain,
    /// The same for good: its process is to end, and the node to be forgotten.
    Decommission,
    /// It was to be emptied, and is to have its share of the chains again.
    Return,
}

impl NodeWish {
    /// Whether the node is to be in no chain.
    #[must_use]
    pub const fn empties(self) -> bool {
        matches!(self, Self::Drain | Self::Decommission)
    }
}

/// M1: a new order is made by members that leave and come back as tail, one after the other. This is the next one to
/// do so on the way from `members` to `order`; `None` when they stand in that order.
///
/// The longest beginning of `order` that the members have already, whoever stands between, stays where it is.
#[must_use]
pub fn next_to_turn(members: &[NodeId], order: &[NodeId]) -> Option<NodeId> {
    let mut rest = members;
    for node in order {
        let Some(at) = rest.iter().position(|member| member == node) else {
            return Some(*node);
        };
        rest = &rest[at + 1..];
    }
    None
}

impl MasterState {
    /// What is wanted of this node's place, if anything special is.
    #[must_use]
    pub fn wish(&self, node: NodeId) -> Option<NodeWish> {
        self.wishes.get(&node).copied()
    }

    /// Every node of whose place something special is wanted.
    pub fn wishes(&self) -> impl Iterator<Item = (NodeId, NodeWish)> {
        self.wishes.iter().map(|(node, wish)| (*node, *wish))
    }

    /// Whether the node is to be in no chain.
    #[must_use]
    pub fn is_emptied(&self, node: NodeId) -> bool {
        self.wish(node).is_some_and(NodeWish::empties)
    }

    fn stays_out(&self, node: NodeId) -> bool {
        self.is_emptied(node) && !self.planted(Mutant::DrainedJoins)
    }

    /// Whether the node is to be no member of this chain.
    #[must_use]
    pub fn is_to_leave(&self, shard: ShardId, node: NodeId) -> bool {
        let record = self.shards.get(&shard);
        self.stays_out(node) || record.is_some_and(|r| r.moves.contains_key(&node))
    }

    /// Whether a member counts for its chain's length: not one that is to be emptied, for which anybody may come, nor
    /// one whose successor is in the chain.
    #[must_use]
    pub fn counts(&self, chain: &ChainConfig, record: &ShardRecord, member: NodeId) -> bool {
        let to = record.moves.get(&member);
        let followed = to.is_some_and(|to| chain.position(*to).is_some());
        !followed && !self.is_emptied(member)
    }

    /// Members that stay.
    #[must_use]
    pub fn counted(&self, chain: &ChainConfig, record: &ShardRecord) -> usize {
        let members = chain.members.iter();
        members
            .filter(|m| self.counts(chain, record, m.node))
            .count()
    }

    /// Whether nobody is needed in a moving member's place: it is gone, and the chain has its length without it.
    #[must_use]
    pub fn is_moot(&self, chain: &ChainConfig, record: &ShardRecord, from: NodeId) -> bool {
        let whole = self.counted(chain, record) >= self.replicas_wanted();
        chain.position(from).is_none() && whole
    }

    pub(super) fn wish_node(
        &mut self,
        command: &Command,
        node: NodeId,
        wish: Option<NodeWish>,
    ) -> Result<Applied, Refused> {
        self.registered(node)?;
        let held = self.wish(node);
        if held == wish {
            return Ok(Applied::Kept);
        }
        let action = match wish {
            Some(NodeWish::Drain) => "drain",
            Some(NodeWish::Decommission) => "decommission",
            Some(NodeWish::Return) if !self.is_emptied(node) => {
                return Err(Refused::Invalid(format!(
                    "node {node} is neither drained nor decommissioned: there is nothing to take back"
                )));
            }
            Some(NodeWish::Return) => "undrain",
            None => "settle",
        };
        match wish {
            Some(wish) => self.wishes.insert(node, wish),
            None => self.wishes.remove(&node),
        };
        if self.is_emptied(node) {
            let names = |record: &ShardRecord| {
                record.wanted.contains(&node) || record.moves.values().any(|to| *to == node)
            };
            self.change_records(names, |record| {
                record.wanted.remove(&node);
                record.moves.retain(|_, to| *to != node);
            });
        }
        self.log(command, action, &format!("node {node}"));
        Ok(Applied::Kept)
    }

    /// Nothing new goes to a node that is being emptied.
    pub(super) fn check_not_emptied(&self, node: NodeId) -> Result<(), Refused> {
        if self.stays_out(node) {
            return Err(Refused::Invalid(format!(
                "node {node} is to be in no chain: `catena node undrain {node}` takes that back"
            )));
        }
        Ok(())
    }

    /// The placement loop takes a member out of a chain that can do without it, or for an order in which it comes back
    /// (DESIGN §4.4). An operator may have taken the order back while the removal was on its way.
    pub(super) fn check_turn(&self, command: &Command, chain: &ChainConfig) -> Result<(), Refused> {
        // Masters of the first release do not ask, and all have to come to the same state.
        let asks = self.seen().level >= Level::RELEASE_0_2;
        let is_spare = chain.members.len() > self.replicas_wanted();
        let in_order = !self.record(chain.shard)?.order.is_empty();
        let may_go = is_spare || in_order || self.planted(Mutant::DrainRemovesFirst);
        if command.by != Controller::Placement || !asks || may_go {
            return Ok(());
        }
        Err(Refused::Invalid(format!(
            "the new order of shard {} was taken back: every member stays",
            chain.shard
        )))
    }

    pub(super) fn move_member(
        &mut self,
        command: &Command,
        shard: ShardId,
        from: NodeId,
        to: Option<NodeId>,
    ) -> Result<Applied, Refused> {
        let chain = self.chain(shard)?.clone();
        let Some(to) = to else {
            if self.record_mut(shard)?.moves.remove(&from).is_some() {
                self.log_member(command, "keep-member", shard, from);
            }
            return Ok(Applied::Kept);
        };
        if self.record(shard)?.moves.get(&from) == Some(&to) {
            return Ok(Applied::Kept);
        }
        check_serves(&chain)?;
        let info = self.registered(to)?;
        if chain.position(to).is_some() {
            return Err(reconfigure::entry_exists(&chain, info));
        }
        if chain.position(from).is_none() {
            return Err(reconfigure::no_member(&chain, from));
        }
        if chain.members.len() >= catena_proto::limits::CHAIN_MEMBERS_MAX {
            return Err(reconfigure::full(&chain));
        }
        self.check_unwanted(command, shard, to)?;
        self.check_not_emptied(to)?;
        let record = self.record_mut(shard)?;
        if record.moves.values().any(|taken| *taken == to) {
            return Err(Refused::Invalid(format!(
                "node {to} takes another member's place in shard {shard} already"
            )));
        }
        record.unwanted.remove(&to);
        record.order.clear();
        record.moves.insert(from, to);
        let told = command.told(&format!("{} (node {to} takes its place)", command.cause));
        self.log_member(&told, "move-member", shard, from);
        Ok(Applied::Kept)
    }

    pub(super) fn order_chain(
        &mut self,
        command: &Command,
        shard: ShardId,
        order: &[NodeId],
    ) -> Result<Applied, Refused> {
        let chain = self.chain(shard)?;
        let members = nodes(chain);
        let record = self.record(shard)?;
        let subject = format!("shard {shard}");
        if record.order == order {
            return Ok(Applied::Kept);
        }
        if order.is_empty() || members == order {
            if !record.order.is_empty() {
                self.record_mut(shard)?.order.clear();
                self.log(command, "order-over", &subject);
            }
            return Ok(Applied::Kept);
        }
        check_serves(chain)?;
        let each_once = |nodes: &[NodeId]| nodes.iter().copied().collect::<BTreeSet<_>>();
        if order.len() != members.len() || each_once(order) != each_once(&members) {
            return Err(Refused::Invalid(format!(
                "shard {shard} has the members {}: name each of them once",
                listed(&members)
            )));
        }
        if !record.moves.is_empty() {
            return Err(Refused::Invalid(format!(
                "a member of shard {shard} is moving: wait until it has"
            )));
        }
        self.record_mut(shard)?.order = order.to_vec();
        let told = command.told(&format!("{} (order {})", command.cause, listed(order)));
        self.log(&told, "order", &subject);
        Ok(Applied::Kept)
    }

    /// What is reached is wanted no more: a move when its member is out and the other one in, an order when the
    /// members stand in it, in sync.
    pub(super) fn settle_places(&mut self, shard: ShardId) {
        let Ok(chain) = self.chain(shard).cloned() else {
            return;
        };
        let Ok(record) = self.record_mut(shard) else {
            return;
        };
        let is_in = |node: &NodeId| chain.position(*node).is_some();
        record.moves.retain(|from, to| is_in(from) || !is_in(to));
        let in_sync = chain
            .members
            .iter()
            .all(|m| record.in_sync.contains(&m.node));
        if in_sync && next_to_turn(&nodes(&chain), &record.order).is_none() {
            record.order.clear();
        }
    }

    pub(super) fn forget_node(
        &mut self,
        command: &Command,
        node: NodeId,
    ) -> Result<Applied, Refused> {
        self.registered(node)?;
        let chains = self.seen().chains.values();
        let held: Vec<String> = chains
            .filter(|chain| chain.position(node).is_some())
            .map(|chain| chain.shard.to_string())
            .collect();
        if !held.is_empty() {
            return Err(Refused::Invalid(format!(
                "node {node} is a member of shard {}: `catena node decommission {node}` first",
                held.join(", ")
            )));
        }
        let mut items = vec![DeltaItem::NodeForgotten(node)];
        let follows = self.learning(node).into_iter();
        items.extend(follows.map(|shard| self.learners_without(shard, node)));
        let names = |record: &ShardRecord| {
            let mut moves = record.moves.iter();
            record.wanted.contains(&node)
                || record.unwanted.contains(&node)
                || moves.any(|(from, to)| *from == node || *to == node)
                || record.order.contains(&node)
        };
        self.change_records(names, |record| {
            record.wanted.remove(&node);
            record.unwanted.remove(&node);
            record.moves.retain(|from, to| *from != node && *to != node);
            if record.order.contains(&node) {
                record.order.clear();
            }
        });
        self.wishes.remove(&node);
        let delta = self.publish(items);
        self.log(command, "forget", &format!("node {node}"));
        Ok(Applied::Changed(delta))
    }
}

fn check_serves(chain: &ChainConfig) -> Result<(), Refused> {
    if chain.phase == ChainPhase::Creating {
        let why = "the chain is being created: wait until it serves";
        return Err(reconfigure::rule("C4", why.into()));
    }
    Ok(())
}

/// A chain's members, head first.
fn nodes(chain: &ChainConfig) -> Vec<NodeId> {
    chain.members.iter().map(|m| m.node).collect()
}

fn listed(nodes: &[NodeId]) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The members after each step, until they stand in the order.
    fn way(members: &[u64], order: &[u64]) -> Vec<Vec<u64>> {
        let ids =
            |nodes: &[u64]| -> Vec<NodeId> { nodes.iter().copied().map(NodeId::new).collect() };
        let (mut members, order) = (ids(members), ids(order));
        let mut way = Vec::new();
        while let Some(node) = next_to_turn(&members, &order) {
            members.retain(|member| *member != node);
            members.push(node);
            way.push(members.iter().map(|n| n.get()).collect());
            assert!(way.len() <= order.len(), "{way:?}");
        }
        way
    }

    #[test]
    fn an_order_is_reached_by_as_few_turns_as_there_are() {
        assert_eq!(way(&[1, 2, 3], &[1, 2, 3]), Vec::<Vec<u64>>::new());
        assert_eq!(way(&[1, 2, 3], &[2, 3, 1]), [[2, 3, 1]]);
        assert_eq!(way(&[1, 2, 3], &[1, 3, 2]), [[1, 3, 2]]);
        assert_eq!(way(&[1, 2, 3], &[3, 2, 1]), [[1, 3, 2], [3, 2, 1]]);
        assert_eq!(way(&[1, 2, 3], &[3, 1, 2]), [[2, 3, 1], [3, 1, 2]]);
    }
}
