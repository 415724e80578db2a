//! The bounds of a search of the split model, and the named scenarios.

use super::state::Key::{self, Lower, Upper};

/// The bounds of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The number of nodes, which are all members at first.
    pub(super) nodes: u8,
    /// The key of each client's only request.
    pub(super) clients: &'static [Key],
    /// The number of times that a head executes a request, retries included.
    pub(super) writes: u8,
    /// True if the clients have to open their sessions, on either shard.
    pub(super) opens: bool,
    /// The number of members that the masters remove, from either chain.
    pub(super) removals: u8,
    pub(super) crashes: u8,
    /// The number of crashes that also corrupt the log of one replica.
    pub(super) corruptions: u8,
}

/// A named set of bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The name used on the command line.
    pub name: &'static str,
    /// The bounds of the search.
    pub bounds: Bounds,
    /// True if the search takes too long for the default tests.
    pub is_slow: bool,
}

const BASE: Bounds = Bounds {
    nodes: 2,
    clients: &[Upper],
    writes: 1,
    opens: false,
    removals: 0,
    crashes: 0,
    corruptions: 0,
};

macro_rules! scenarios {
    ($($name:literal, $is_slow:literal, { $($field:ident: $value:expr),* };)+) => {
        &[$(Scenario {
            name: $name,
            bounds: Bounds { $($field: $value,)* ..BASE },
            is_slow: $is_slow,
        },)+]
    };
}

impl Scenario {
    /// All scenarios.
    pub const ALL: &'static [Self] = scenarios! {
        "split-solo", false, { nodes: 1, clients: &[Upper, Lower, Upper], writes: 3, crashes: 2 };
        "split-writes", false, { clients: &[Upper, Lower, Upper], writes: 3 };
        "split-sessions", false, { nodes: 1, clients: &[Upper, Upper], writes: 2, opens: true, crashes: 1 };
        "split-crash", false, { writes: 2, crashes: 1 };
        "split-removal", false, { removals: 2 };
        "split-corrupt", false, { removals: 1, corruptions: 1 };
        "split-removal-crash", true, { clients: &[Upper, Upper], writes: 2, removals: 2, crashes: 1 };
        "split-corrupt-crash", true, { removals: 2, crashes: 1, corruptions: 1 };
        "split-three", true, { nodes: 3, removals: 2, crashes: 1 };
    };

    /// Returns the scenario with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|s| s.name == name)
    }
}
