//! Candidate settings: a version that is being rolled out and applies only to some nodes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::settings::Settings;

/// Settings that are being rolled out. Every node receives them, but only the listed nodes use
/// them. All others, including new nodes, use the last known good settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The new settings.
    pub settings: Settings,
    /// The nodes that use the new settings. Empty at first, so that a node can reject the settings
    /// before they take effect anywhere.
    pub nodes: BTreeSet<NodeId>,
}
