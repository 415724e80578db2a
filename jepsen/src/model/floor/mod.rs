//! An abstract model of the floor: the rules F1 to F4 of `docs/internals/floor.md`.
//!
//! It begins with one chain, or when the masters have published a split or the plan of a merge.
//! Each replica learns configs at any time, from the masters or a peer, but the floor only from the
//! masters. No step of the masters has to happen, so the safety properties also hold without them.
//!
//! The model relies on those of [a chain](super), a split and a merge, and simplifies the rest:
//!
//! - Records and metadata are durable at once. A crash loses the commit point and the links.
//! - A commit ends the leases of older epochs. A member knows the keys of its withheld records.
//! - The masters know which members are synced, but may act on that late.
//! - Each shard has one key, and both have the same floor. There is one learner at a time, and a
//!   chain grows only to the highest floor of the scenario.
//! - A replica that knows that it has been removed gets no config until it is a learner again.
//! - Logs are never trimmed, and a state transfer is one step. The nodes achieve that by staging
//!   it (F5).
//! - Only a single chain is recovered, once it has no synced member and all other nodes report.

/// Ends a step that is not enabled.
macro_rules! require {
    ($condition:expr) => {
        $condition.then_some(())?
    };
}

mod advance;
mod masters;
mod nodes;
mod properties;
mod rules;
mod state;
mod step;

use super::check::{Limits, Report, search};

pub use self::rules::Rules;
pub use self::state::State;
pub use self::step::Step;

mutations! {
    /// F1: a chain below its floor commits nothing, instead of withholding its commits.
    FloorOnCommits = "floor-on-commits" in "floor-split";
    /// F1: a member below its floor sets no mark.
    ShortChainDiscloses = "short-chain-discloses" in "floor";
    /// F1: a restart loses the mark.
    MarkNotDurable = "mark-not-durable" in "floor";
    /// F1: a read of a withheld record's key returns the older value.
    ReadSkipsWithheld = "read-skips-withheld" in "floor";
    /// F1: a learner or joiner does not take its peer's mark.
    JoinerIgnoresMark = "joiner-ignores-mark" in "floor";
    /// F1: the child of a split does not take its parent's mark.
    ChildIgnoresMark = "child-ignores-mark" in "floor-split";
    /// F1: the child of a split has a floor of 1 until the masters' config arrives.
    ChildWithoutFloor = "child-without-floor" in "floor-split";
    /// F1: the left shard of a merge has a floor of 1 until the masters' config arrives.
    MergeBeforeFloorIsKnown = "merge-before-floor-is-known" in "floor-merge";
    /// F1: the mark moves past a merge record that brings withheld writes.
    MarkPassesMerge = "mark-passes-merge" in "floor-merge-three";
    /// F1: a raise returns before the members have left an older epoch, whose head may lack it.
    RaiseIgnoresEpochs = "raise-ignores-epochs" in "floor-change";
    /// F2: a head below its floor accepts writes.
    ShortChainLogs = "short-chain-logs" in "floor";
    /// F2: a head below its floor logs no split record.
    ShortChainLogsNoSplit = "short-chain-logs-no-split" in "floor-split";
    /// F2: a right head derives no merged config while it has a mark.
    WithheldSealWaits = "withheld-seal-waits" in "floor-merge";
    /// F3: a member clears its mark without waiting for its successor.
    DisclosesBeforeJoinerSyncs = "discloses-before-joiner-syncs" in "floor";
    /// F3: a joiner clears its mark before it is in sync.
    JoinerClearsEarly = "joiner-clears-early" in "floor";
    /// F3: the right replica of a merge keeps its mark.
    RightKeepsMark = "right-keeps-mark" in "floor-merge";
    /// F4: each half of a split discloses as soon as it has its own copies.
    HalvesDiscloseAlone = "halves-disclose-alone" in "floor-split-disk";
    /// F4: lowering the floor from 3 to 2 lets each half disclose without the other.
    LoweringEndsShortSplit = "lowering-ends-short-split" in "floor-split-change";
    /// M3: a recovery chooses the longest log, whatever the epoch of its last record.
    RecoveryOnLongestLog = "recovery-on-longest-log" in "floor-recovery";
    /// F5: a state transfer wipes the old rows before the new ones arrive.
    TransferWipesFirst = "transfer-wipes-first" in "floor-merge";
}

/// The bounds of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    start: Start,
    /// The first floor, and those that an operator may set in turn.
    floors: &'static [u8],
    /// The number of members at the start. The other nodes are empty spares.
    members: u8,
    nodes: u8,
    writes: u8,
    /// False if heads accept writes only in the first epoch.
    has_late_writes: bool,
    /// The removals of members that could have stayed, in all chains together.
    removals: u8,
    crashes: u8,
    lost_disks: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    Chain,
    Split,
    Merge,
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
        // Members, spares, writes, removals, crashes and lost disks.
        Self::new("floor", Start::Chain, &[2], [2, 0, 2, 1, 1, 0]),
        Self::new("floor-three", Start::Chain, &[3], [3, 0, 1, 2, 0, 0]).without_late_writes(),
        Self::new("floor-change", Start::Chain, &[2, 3, 2], [2, 0, 1, 1, 1, 0]),
        Self::new("floor-first", Start::Chain, &[1, 2, 1], [2, 0, 1, 1, 1, 0]),
        Self::new("floor-split", Start::Split, &[2], [2, 0, 1, 1, 0, 0]),
        Self::new("floor-split-disk", Start::Split, &[2], [2, 0, 1, 0, 0, 1]),
        Self::new("floor-merge", Start::Merge, &[2], [2, 0, 1, 1, 1, 0]),
        Self::new("floor-merge-disk", Start::Merge, &[2], [2, 0, 1, 0, 0, 1]),
        Self::new("floor-spare", Start::Chain, &[2], [2, 1, 1, 1, 1, 1]).slow(),
        Self::new("floor-recovery", Start::Chain, &[2], [3, 0, 2, 2, 0, 1]).slow(),
        Self::new("floor-split-crash", Start::Split, &[2], [2, 0, 1, 2, 1, 0]).slow(),
        Self::new("floor-split-three", Start::Split, &[3], [3, 0, 1, 1, 0, 0])
            .without_late_writes()
            .slow(),
        Self::new(
            "floor-split-change",
            Start::Split,
            &[2, 3, 2],
            [2, 0, 1, 0, 0, 1],
        )
        .slow(),
        Self::new("floor-merge-three", Start::Merge, &[3], [3, 0, 1, 1, 0, 0]).slow(),
        Self::new(
            "floor-merge-change",
            Start::Merge,
            &[2, 3, 2],
            [2, 0, 1, 1, 0, 0],
        )
        .slow(),
    ];

    const fn new(name: &'static str, start: Start, floors: &'static [u8], counts: [u8; 6]) -> Self {
        let [members, spares, writes, removals, crashes, lost_disks] = counts;
        let bounds = Bounds {
            start,
            floors,
            members,
            nodes: members + spares,
            writes,
            has_late_writes: true,
            removals,
            crashes,
            lost_disks,
        };
        Self {
            name,
            bounds,
            is_slow: false,
        }
    }

    const fn without_late_writes(mut self) -> Self {
        self.bounds.has_late_writes = false;
        self
    }

    const fn slow(mut self) -> Self {
        self.is_slow = true;
        self
    }

    /// Returns the scenario with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|scenario| scenario.name == name)
    }
}

/// Searches breadth first until a property is violated, all states are visited, or a limit is
/// reached.
#[must_use]
pub fn check(bounds: Bounds, mutation: Option<Mutation>, limits: Limits) -> Report<Step> {
    search(Rules { bounds, mutation }, limits)
}
