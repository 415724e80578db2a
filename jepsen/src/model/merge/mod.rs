//! An abstract model of a merge: the rules J1 to J8 of `docs/internals/merges.md`.
//!
//! It begins when the masters have published the plan. Each replica learns configs by itself, from
//! the masters or from a peer, and the nodes derive the merged configs. A node that has been
//! removed follows the merged chain as a learner.
//!
//! The model relies on [that of a chain](super): a record commits once all members of one epoch
//! have it, and a commit ends the leases of the chain's older epochs. It simplifies the rest:
//!
//! - Each shard has one key. There are no TTLs, transactions, watches, backups or corrupt disks.
//! - A node syncs both logs when it persists a config or takes part in a commit.
//! - The split that follows the recovery of a merged shard is one step. A recovery may lose writes
//!   of the right key, so only the left key is checked after one.
//! - Restored masters have a backup from before the plan, and their thaw is not forced.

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
    /// J1: the masters remove a member from the left chain while the plan is pending.
    LeftChainChanges = "left-chain-changes" in "merge-removal";
    /// J2: the head logs the seal in a later epoch than the plan's.
    SealInAnyEpoch = "seal-in-any-epoch" in "merge-cancel";
    /// J2: the head logs a write after the seal.
    WriteAfterSeal = "write-after-seal" in "merge";
    /// J2: a member with the seal in its log serves reads.
    SealedMemberReads = "sealed-member-reads" in "merge-removal";
    /// J3: the head derives the merged config as soon as it has logged the seal.
    MergeBeforeSealCommits = "merge-before-seal-commits" in "merge";
    /// J3: the merged config keeps the members that the right chain has lost.
    MergeKeepsRemoved = "merge-keeps-removed" in "merge-removal";
    /// J3: all merged configs have the same epoch.
    MergeInOneEpoch = "merge-in-one-epoch" in "merge-removal";
    /// J4: the left log does not skip past the right one.
    MergeWithoutSkip = "merge-without-skip" in "merge";
    /// J4: the merge record leaves the sessions open.
    MergeKeepsSessions = "merge-keeps-sessions" in "merge";
    /// J5: a member applies the merge record before the right shard's records.
    TakeOverBeforeSeal = "take-over-before-seal" in "merge";
    /// J5: a member serves the right key before it has applied the merge record.
    ServeBeforeTakeOver = "serve-before-take-over" in "merge";
    /// J5: the right log is dropped before the engine has flushed the merge.
    RightLogDroppedEarly = "right-log-dropped-early" in "merge-crash";
    /// J6: a learner applies the merge record from the log.
    LearnerReplaysMerge = "learner-replays-merge" in "merge-learner";
    /// J7: the masters cancel the plan without the members' reports.
    CancelWithoutReports = "cancel-without-reports" in "merge-cancel";
    /// J7: a cancellation does not make the seal void, so a crash can bring it back.
    CancelKeepsEpoch = "cancel-keeps-epoch" in "merge-lost-seal";
    /// J7: a member keeps a void seal.
    VoidSealKept = "void-seal-kept" in "merge-recovery";
    /// J7: a recovery of the right shard leaves the left chain below the merged configs.
    RecoveryKeepsLeftEpoch = "recovery-keeps-left-epoch" in "merge-recovery";
    /// J7: a recovery of the right shard keeps left members that the merged config has lost.
    RecoveryKeepsRemoved = "recovery-keeps-removed" in "merge-recovery";
    /// J7: a node derives the merged config after its report to restored masters.
    MergeAfterReport = "merge-after-report" in "merge-thaw";
    /// J8: the masters retire the right shard when a node reports a seal.
    RetireOnSeal = "retire-on-seal" in "merge";
    /// J8: the masters publish the reported merged config instead of the newest.
    RetireWithReported = "retire-with-reported" in "merge-removal";
}

/// The bounds of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    nodes: usize,
    writes: u8,
    removals: u8,
    crashes: u8,
    has_learner: bool,
    /// The ways in which a plan can end without a merge.
    endings: &'static [Ending],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Cancel,
    Recovery,
    Thaw,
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

const ANY_ENDING: &[Ending] = &[Ending::Cancel, Ending::Recovery, Ending::Thaw];

impl Scenario {
    /// All scenarios.
    pub const ALL: &'static [Self] = &[
        Self::new("merge", [2, 2, 0, 0], &[]),
        Self::new("merge-removal", [2, 1, 1, 0], &[]),
        Self::new("merge-crash", [2, 1, 0, 1], &[]),
        Self::new("merge-learner", [2, 1, 1, 0], &[]).with_learner(),
        Self::new("merge-cancel", [2, 1, 1, 0], &[Ending::Cancel]),
        Self::new("merge-lost-seal", [2, 0, 1, 2], &[Ending::Cancel]),
        Self::new("merge-recovery", [2, 1, 1, 0], &[Ending::Recovery]),
        Self::new("merge-thaw", [2, 1, 1, 0], &[Ending::Thaw]),
        (Self::new("merge-two-seals", [2, 1, 1, 1], &[]).with_learner()).slow(),
        Self::new("merge-three", [3, 0, 2, 0], &[]).slow(),
        Self::new("merge-all", [2, 0, 1, 1], ANY_ENDING).slow(),
    ];

    const fn new(name: &'static str, counts: [u8; 4], endings: &'static [Ending]) -> Self {
        let [nodes, writes, removals, crashes] = counts;
        let bounds = Bounds {
            nodes: nodes as usize,
            writes,
            removals,
            crashes,
            has_learner: false,
            endings,
        };
        Self {
            name,
            bounds,
            is_slow: false,
        }
    }

    const fn with_learner(mut self) -> Self {
        self.bounds.has_learner = true;
        self
    }

    const fn slow(mut self) -> Self {
        self.is_slow = true;
        self
    }

    /// Returns the scenario with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        (Self::ALL.iter().copied()).find(|scenario| scenario.name == name)
    }
}

/// Searches breadth first until a property is violated, all states are visited, or a limit is
/// reached.
#[must_use]
pub fn check(bounds: Bounds, mutation: Option<Mutation>, limits: Limits) -> Report<Step> {
    search(Rules { bounds, mutation }, limits)
}
