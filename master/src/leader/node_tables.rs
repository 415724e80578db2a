//! The versions of the access table that nodes have announced to this leader, and the decisions
//! that depend on them.
//!
//! Masters that were restored, or restarted from old copies of their directories, may lack a
//! revocation that the nodes have. A leader cannot detect that from its own state, so it relies on
//! its table only after the nodes had the chance to present a newer one.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::access::AccessVersion;
use catena_proto::ids::NodeId;
use catena_proto::limits::NODES_MAX;
use catena_proto::time::Mono;

use crate::control::limits::NEW_LEADER_GRACE;
use crate::state::{Frozen, MasterState};

/// The maximum number of nodes to track. A node announces its version before it is registered.
const TRACKED_MAX: usize = 2 * NODES_MAX;

/// A node's last announcement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// The version that the node has stored, if it has a table.
    pub held: Option<AccessVersion>,
    /// True while the stream that carried the announcement is open.
    pub is_connected: bool,
}

/// The announcements of one term.
#[derive(Debug)]
pub struct NodeTables {
    began: Mono,
    announced: BTreeMap<NodeId, Announcement>,
    /// The nodes that have subscribed over TLS. Only those exchange tables.
    expected: BTreeSet<NodeId>,
}

impl NodeTables {
    /// Starts a term.
    #[must_use]
    pub const fn new(now: Mono) -> Self {
        Self {
            began: now,
            announced: BTreeMap::new(),
            expected: BTreeSet::new(),
        }
    }

    /// Records that a node has subscribed over TLS, so that its announcement is due.
    pub fn expect(&mut self, node: NodeId) {
        if self.expected.len() < TRACKED_MAX {
            self.expected.insert(node);
        }
    }

    /// Returns true if a connected node has not stored `version`.
    pub(crate) fn lack(&self, version: AccessVersion) -> bool {
        let mut announced = self.announced.values();
        announced.any(|node| node.is_connected && node.held < Some(version))
    }

    /// Records the version that a node holds.
    pub fn on_announcement(&mut self, node: NodeId, held: Option<AccessVersion>) {
        if self.announced.len() < TRACKED_MAX || self.announced.contains_key(&node) {
            let is_connected = true;
            self.announced
                .insert(node, Announcement { held, is_connected });
        }
    }

    /// Records the end of a node's stream.
    pub fn on_closed(&mut self, node: NodeId) {
        if let Some(announcement) = self.announced.get_mut(&node) {
            announcement.is_connected = false;
        }
    }

    /// Returns a node's last announcement, if it has made one.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<Announcement> {
        self.announced.get(&node).copied()
    }

    /// Returns the time after which a leader that is not frozen stops waiting for silent nodes.
    #[must_use]
    pub fn grace_ends(&self) -> Mono {
        self.began.plus(NEW_LEADER_GRACE)
    }

    /// Returns true if a connected node holds a newer table than `state`.
    #[must_use]
    pub fn is_behind(&self, state: &MasterState) -> bool {
        let ours = Some(state.access().version);
        let mut all = self.announced.values();
        // A node that has gone cannot deliver its table, and would hold up changes without end.
        all.any(|node| node.is_connected && node.held > ours)
    }

    /// Returns true if the table of `state` may be changed, and given to a node that has none.
    #[must_use]
    pub fn is_settled(&self, state: &MasterState, now: Mono) -> bool {
        let Some(config) = state.config() else {
            return false;
        };
        let mut nodes = config.nodes.keys();
        state.frozen().is_none()
            && !self.is_behind(state)
            && (now >= self.grace_ends() || nodes.all(|node| self.announced.contains_key(node)))
    }

    /// Returns a node that a frozen state must still wait for: its table is unknown, or newer and
    /// not adopted yet. An operator's decision to thaw ends this wait too.
    #[must_use]
    pub fn blocks_thaw(&self, state: &MasterState) -> Option<NodeId> {
        if state.frozen() != Some(Frozen::UntilAllHaveTold) {
            return None;
        }
        let ours = Some(state.access().version);
        let mut nodes = self.expected.iter().chain(self.announced.keys()).copied();
        nodes.find(|node| self.get(*node).is_none_or(|known| known.held > ours))
    }
}
