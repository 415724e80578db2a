//! An abstract model of recoveries and forced thaws after a split (rules P5 and P7 to P9 of
//! `docs/internals/splits.md`).
//!
//! It relies on the [model of a split](super::split) for crashes and for the order of a fork's
//! writes, and takes larger steps: a record reaches all members at once, and a node catches up and
//! joins a chain in one step. Configs reach each node at any time, or never.

mod rules;
mod state;

use super::check::{Limits, Report, search};

pub use self::rules::Rules;
pub use self::state::{State, Step};

mutations! {
    /// P5: the member that a recovery has chosen reports that it is not synced once it cedes.
    ChosenMemberUnsynced = "chosen-member-unsynced" in "recovery-empty";
    /// P7: a fork takes a recovery of the parent for the child's recovery in the same epoch.
    RecoveryEpochShared = "recovery-epoch-shared" in "recovery";
    /// P8: a recovered child waits until the parent is recovered on its node too.
    ChildAwaitsParent = "child-awaits-parent" in "recovery";
    /// P8: a recovered child starts empty although its node has its old rows.
    SalvageSkipped = "salvage-skipped" in "recovery";
    /// P8: a replica that has forked without its chain rejoins from its own log.
    SalvageKeepsHistory = "salvage-keeps-history" in "recovery";
    /// P9: the child of a lost split stays a candidate for the next split record.
    OrphanStays = "orphan-stays" in "recovery-thaw";
    /// P9: a recovered head trusts an older child before it has the cluster config.
    ChildUnverified = "child-unverified" in "recovery-thaw";
    /// P9: a parent serves a range whose upper part it has given up.
    UndoneSplitIgnored = "undone-split-ignored" in "recovery-thaw";
}

/// The bounds of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    nodes: u8,
    writes: u8,
    /// The number of members that the masters remove or append.
    changes: u8,
    recoveries: u8,
    /// The number of splits that a forced thaw loses. Each allows another split.
    thaws: u8,
    /// The number of replicas of the parent that lose their data while they are no members.
    losses: u8,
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

impl Scenario {
    /// All scenarios.
    pub const ALL: &'static [Self] = &[
        Self::new("recovery", false, [2, 1, 2, 2, 0, 0]),
        Self::new("recovery-thaw", false, [2, 1, 1, 1, 1, 0]),
        Self::new("recovery-empty", false, [2, 0, 2, 2, 0, 1]),
        // Each further change multiplies the states by about 16, beyond the memory of a machine.
        Self::new("recovery-three", true, [3, 1, 2, 1, 0, 0]),
    ];

    const fn new(name: &'static str, is_slow: bool, bounds: [u8; 6]) -> Self {
        let [nodes, writes, changes, recoveries, thaws, losses] = bounds;
        let bounds = Bounds {
            nodes,
            writes,
            changes,
            recoveries,
            thaws,
            losses,
        };
        Self {
            name,
            bounds,
            is_slow,
        }
    }

    /// Returns the scenario with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|s| s.name == name)
    }
}

/// Searches breadth first until a property is violated, all states are visited, or a limit is
/// reached.
#[must_use]
pub fn check(bounds: Bounds, mutation: Option<Mutation>, limits: Limits) -> Report<Step> {
    search(Rules { bounds, mutation }, limits)
}
