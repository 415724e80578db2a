//! The subject of the question "may this process stop now?", which the masters decide. See
//! `docs/internals/control-plane.md`.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{MasterId, NodeId};

/// A node or a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Process {
    /// The node with this ID.
    Node(NodeId),
    /// The master with this ID.
    Master(MasterId),
}

impl fmt::Display for Process {
    // The masters' events contain this text, so it must not change.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::Master(master) => write!(f, "master {master}"),
        }
    }
}
