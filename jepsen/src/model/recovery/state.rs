//! The state and the steps of the recovery model.

use std::fmt;

use crate::model::split::Shard::{self, Child, Parent};

/// One config of a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Chain {
    /// The shard's ID: 0 for the parent, and the number of its split for a child.
    pub(super) id: u8,
    pub(super) epoch: u8,
    pub(super) recovered: u8,
    /// The set of members. The lowest is the head.
    pub(super) members: u8,
    /// True if the range includes the upper key.
    pub(super) has_upper: bool,
}

impl Chain {
    pub(super) const fn lists(self, node: u8) -> bool {
        self.members & 1 << node != 0
    }

    /// Returns true if this config is a recovery on `node` (M3).
    pub(super) const fn chooses(self, node: u8) -> bool {
        self.recovered == self.epoch && self.lists(node)
    }

    pub(super) const fn next(self, members: u8) -> Self {
        let epoch = self.epoch + 1;
        Self {
            epoch,
            members,
            ..self
        }
    }
}

/// A record, with what makes it unique (L1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    Write { no: u8 },
    Split { child: Chain, by: u8, epoch: u8 },
}

/// The history that a replica's data belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Descent {
    /// The history of the recovery in this epoch; 0 for the first history.
    Recovery(u8),
    /// A history that no chain has.
    Diverged,
    /// The replica is a placeholder without data.
    Empty,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Replica {
    pub(super) chain: Chain,
    pub(super) descent: Descent,
    /// The whole history, including what a child has inherited.
    pub(super) log: Vec<Record>,
    /// True if the data range includes the upper key.
    pub(super) has_upper: bool,
    /// True if it reports that it is not synced, because it has ceded as a member (P5).
    pub(super) has_ceded: bool,
}

impl Replica {
    pub(super) const fn placeholder(chain: Chain) -> Self {
        Self {
            chain,
            descent: Descent::Empty,
            log: Vec::new(),
            has_upper: true,
            has_ceded: false,
        }
    }

    /// Returns true if the data belongs to the history of the config.
    pub(super) fn is_valid(&self) -> bool {
        self.descent == Descent::Recovery(self.chain.recovered)
    }
}

/// A state of the model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The masters' configs.
    pub(super) chains: [Option<Chain>; 2],
    /// The parent's config before the latest split.
    pub(super) unsplit: Option<Chain>,
    /// The replicas of each node.
    pub(super) nodes: Vec<[Option<Replica>; 2]>,
    /// The parent's epoch in the cluster config of each node.
    pub(super) listed_epochs: Vec<u8>,
    pub(super) splits: u8,
    pub(super) writes: u8,
    pub(super) changes: u8,
    pub(super) recoveries: u8,
    pub(super) thaws: u8,
    pub(super) losses: u8,
    pub(super) has_fenced: bool,
    pub(super) has_wiped_last_rows: bool,
    pub(super) has_dropped_write: bool,
    pub(super) has_forked_orphan: bool,
}

impl State {
    pub(super) fn new(nodes: u8) -> Self {
        let chain = Chain {
            id: 0,
            epoch: 1,
            recovered: 0,
            members: (1 << nodes) - 1,
            has_upper: true,
        };
        let parent = Replica {
            descent: Descent::Recovery(0),
            ..Replica::placeholder(chain)
        };
        Self {
            chains: [Some(chain), None],
            nodes: vec![[Some(parent), None]; usize::from(nodes)],
            listed_epochs: vec![chain.epoch; usize::from(nodes)],
            ..Self::default()
        }
    }

    pub(super) fn ids(&self) -> std::ops::Range<u8> {
        0..self.nodes.len() as u8
    }

    pub(super) fn replica(&self, node: u8, shard: Shard) -> Option<&Replica> {
        self.nodes[usize::from(node)][shard].as_ref()
    }

    pub(super) fn slot(&mut self, node: u8, shard: Shard) -> &mut Option<Replica> {
        &mut self.nodes[usize::from(node)][shard]
    }

    /// Returns the members of the masters' config if they all hold it and are in sync.
    pub(super) fn serving(&self, shard: Shard) -> Option<Vec<u8>> {
        let chain = self.chains[shard]?;
        let members: Vec<u8> = self.ids().filter(|node| chain.lists(*node)).collect();
        let is_ready = |node: &u8| {
            let replica = self.replica(*node, shard);
            replica.is_some_and(|replica| replica.chain == chain && replica.is_valid())
        };
        members.iter().all(is_ready).then_some(members)
    }

    /// Returns true if no node has forked the masters' child yet, and the parent still may (P1).
    pub(super) fn is_splitting(&self) -> bool {
        let [Some(parent), Some(child)] = self.chains else {
            return false;
        };
        let has_data = |node| {
            let replica = self.replica(node, Child);
            replica.is_some_and(|r| r.chain.id == child.id && r.descent != Descent::Empty)
        };
        !self.ids().any(has_data) && parent.recovered <= child.recovered
    }

    /// Returns true if the node's replica of the parent is a member that has the upper key.
    pub(super) fn may_fork_in_chain(&self, node: u8) -> bool {
        let parent = self.replica(node, Parent);
        parent.is_some_and(|parent| parent.has_upper && parent.chain.lists(node))
    }
}

/// One step. The number is the index of the node that it concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The masters split the parent (P1).
    Split,
    /// Restored masters thaw without the latest split.
    Thaw,
    /// The masters remove a member (M2).
    Remove(u8, Shard),
    /// A node catches up, and the masters append it (M4).
    Join(u8, Shard),
    /// An operator recovers a chain on a node (M3).
    Recover(u8, Shard),
    /// A replica of the parent that is no member loses its data, as in a state transfer that fails.
    Lose(u8),
    /// A chain commits a write, of the upper key if it has that.
    Write(Shard),
    /// A node receives the parent's newest config from a peer (C3).
    Learn(u8),
    /// A node receives the cluster config.
    Deliver(u8),
    /// The parent commits the split record, and its members fork (P3, P4).
    Fork,
    /// A recovered child gets its data (P8).
    Salvage(u8),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, what) = match *self {
            Self::Split => return f.write_str("the masters split the shard (P1)"),
            Self::Thaw => return f.write_str("restored masters thaw without the split"),
            Self::Write(shard) => return write!(f, "the {shard} commits a write"),
            Self::Fork => return f.write_str("the parent commits the split record (P3)"),
            Self::Remove(n, shard) => (n, format!("is removed from the {shard} (M2)")),
            Self::Join(n, shard) => (n, format!("catches up and joins the {shard} (M4)")),
            Self::Recover(n, shard) => (n, format!("is chosen to recover the {shard} (M3)")),
            Self::Lose(n) => (n, "loses its data of the parent".to_owned()),
            Self::Learn(n) => (n, "learns the parent's config from a peer (C3)".to_owned()),
            Self::Deliver(n) => (n, "receives the cluster config".to_owned()),
            Self::Salvage(n) => (n, "starts the recovered child (P8)".to_owned()),
        };
        write!(f, "node {} {what}", node + 1)
    }
}
