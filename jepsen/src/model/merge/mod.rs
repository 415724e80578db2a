//! An abstract model of the merge of two neighboring shards that have the same members. The product
//! does not merge shards yet; these are the rules that it will follow.
//!
//! The replicas of a node share one key space, so the left shard can take over the right one's rows
//! where they lie. The difficulty is that the two chains commit, fail over and learn configs
//! independently, while exactly one of them must own the right keys at any time.
//!
//! | Rule | Statement |
//! |---|---|
//! | J1 | One delta widens the left config and marks the right one. Until the right shard is retired, neither chain gains a member, and a removal applies to both |
//! | J2 | The marked head logs a *seal*. A member with the seal in its log serves nothing |
//! | J3 | Once its own right replica has applied the seal, the left head skips past that position and logs a *merge record*. From then on it accepts the right keys, and has the sessions of both shards |
//! | J4 | A member applies the merge record only after the seal, and keeps the right log until the engine has flushed both. A learner cannot, so it needs a state transfer |
//! | J5 | To cancel, the masters unmark the right shard. They narrow the left one only once the right is in sync in that epoch without a seal |
//! | J6 | A recovery restarts both shards on one node, even if the right one is retired. The right log then ends with a seal if, and only if, the left log has the merge record |
//!
//! The model relies on [that of a chain](super): a removed member's lease has ended when its chain
//! adopts the removal, and a record commits once all members have it. There is one key, in the right
//! shard. It has no TTLs, transactions, watches or backups.

mod rules;
mod state;

use super::check::{Limits, Report, search};

pub use self::rules::Rules;
pub use self::state::{State, Step};

mutations! {
    /// J1: a learner joins the left chain during the merge.
    JoinDuringMerge = "join-during-merge" in "merge-learner";
    /// J2: a member serves reads until it has applied the seal.
    SealedMemberReads = "sealed-member-reads" in "merge";
    /// J3: the left head merges as soon as the seal is logged.
    MergeBeforeSealCommits = "merge-before-seal-commits" in "merge";
    /// J3: the left log does not skip past the right one.
    MergeWithoutSkip = "merge-without-skip" in "merge";
    /// J3: the left shard keeps only its own sessions.
    MergeDropsSessions = "merge-drops-sessions" in "merge";
    /// J4: a member applies the merge record before the seal.
    TakeOverBeforeSeal = "take-over-before-seal" in "merge";
    /// J4: the right log is deleted before the engine has flushed the merge.
    RightLogDeletedEarly = "right-log-deleted-early" in "merge-crash";
    /// J4: a learner applies the merge record from the log.
    LearnerReplaysMerge = "learner-replays-merge" in "merge-learner";
    /// J5: the masters narrow the left shard before the right one has adopted its epoch.
    NarrowAtOnce = "narrow-at-once" in "merge-cancel";
    /// J6: a recovery keeps a seal that the chain has discarded.
    RecoveryKeepsSeal = "recovery-keeps-seal" in "merge-recovery";
    /// J6: a recovery leaves the right shard open although the left one has merged.
    RecoveryLeavesUnsealed = "recovery-leaves-unsealed" in "merge-recovery";
}

/// The bounds of a search. The masters may always remove one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    requests: u8,
    has_crash: bool,
    has_learner: bool,
    has_cancel: bool,
    has_recovery: bool,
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
        Self::new("merge", 2, [false, false, false, false]),
        Self::new("merge-crash", 1, [true, false, false, false]),
        Self::new("merge-learner", 1, [false, true, false, false]),
        Self::new("merge-cancel", 1, [false, false, true, false]),
        Self::new("merge-recovery", 2, [false, false, true, true]).slow(),
        Self::new("merge-all", 1, [true, true, true, true]).slow(),
    ];

    const fn new(name: &'static str, requests: u8, events: [bool; 4]) -> Self {
        let [has_crash, has_learner, has_cancel, has_recovery] = events;
        let bounds = Bounds {
            requests,
            has_crash,
            has_learner,
            has_cancel,
            has_recovery,
        };
        Self {
            name,
            bounds,
            is_slow: false,
        }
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
