//! An abstract model of transactions across shards: two-phase commit with presumed abort, whose
//! coordinator is the head of one of the shards. It checks the rules T1 to T12 and T14 of
//! `docs/internals/transactions.md`.
//!
//! The model relies on those of [a chain](super) and of [a split](super::split), and takes
//! larger steps: a shard is one log, whose records commit one at a time. A failover keeps any prefix
//! of the uncommitted records, and leaves the old head running with its attempts and, for a while,
//! its lease. Messages arrive in any order, or never.
//!
//! There are three keys. Shard 0 has `a`, and shard 1 has `b` and `c`, until a split gives `c` to
//! shard 2. A value is the number of the request that wrote it.
//!
//! It has no conditions, TTLs, range locks, queues of waiters, state transfers or restores.

mod properties;
mod recovery;
mod rules;
mod state;

use super::check::{Limits, Report, search};

pub use self::rules::Rules;
use self::state::{A, B, C, Request};
pub use self::state::{State, Step};

mutations! {
    /// T1: both halves of a split coordinate a request.
    AnyShardIsHome = "any-shard-is-home" in "txn-home-splits";
    /// T2: an attempt stays active when its home key leaves the shard.
    ActiveSurvivesSplit = "active-survives-split" in "txn-home-splits";
    /// T2, T6: a retry starts another attempt beside an active one, and both may be decided.
    RetryRunsAgain = "retry-runs-again" in "txn-retry";
    /// T3: keys that are only read are not locked.
    ReadsNotLocked = "reads-not-locked" in "txn-skew";
    /// T4: a prepare may arrive twice.
    PrepareResent = "prepare-resent" in "txn-put";
    /// T5: an attempt that waits for locks requests them in any order.
    UnorderedWaits = "unordered-waits" in "txn-waits";
    /// T5: a put does not wait for a lock.
    WriteIgnoresLock = "write-ignores-lock" in "txn-put";
    /// T6: an attempt that is no longer active may be decided.
    DecideAfterEpochChange = "decide-after-epoch-change" in "txn-put";
    /// T6: a transaction that only reads returns without a commit at its home.
    ReadOnlySkipsDecision = "read-only-skips-decision" in "txn-read-only";
    /// T7: a head that cannot commit acknowledges a transaction whose locks it does not have.
    AckWithoutCommit = "ack-without-commit" in "txn-put";
    /// T8: an active attempt is reported as aborted.
    ActiveReportedAborted = "active-reported-aborted" in "txn-put";
    /// T8: the outcome is reported without waiting for a commit.
    StatusBeforeCommit = "status-before-commit" in "txn-put";
    /// T9: the parent of a split acknowledges for its child too.
    ForgetBeforeCovered = "forget-before-covered" in "txn-get";
    /// T9: a new head does not collect acknowledgments for the decisions that it has inherited.
    DecisionNotResumed = "decision-not-resumed" in "txn-put";
    /// T10: the child of a split gets no locks.
    SplitLosesLocks = "split-loses-locks" in "txn-get";
    /// T11: a get does not wait for a lock.
    ReadIgnoresLock = "read-ignores-lock" in "txn-get";
    /// T11: a get waits for the position of the resolve, not for its commit.
    ReadTrustsUncommittedRelease = "read-trusts-uncommitted-release" in "txn-get";
    /// T11: a get that has waited reads a key that has left the shard with its lock.
    ReadSurvivesSplit = "read-survives-split" in "txn-get";
    /// R3: a new head commits while the old one has its lease.
    PrepareDuringOldLease = "prepare-during-old-lease" in "txn-get";
    /// T12: a page waits only for the locks that it found on arrival.
    PageWaitsLikeGet = "page-waits-like-get" in "txn-page";
    /// T14: a resolve that another shard has logged counts only once it is committed.
    SearchSkipsUncommitted = "search-skips-uncommitted" in "txn-recovery";
    /// T14: the home's own resolve counts before it is committed.
    HomeResolveIsProof = "home-resolve-is-proof" in "txn-recovery";
    /// T14: the recovery begins before the other shards have applied the commits.
    RecoveryDoesNotWait = "recovery-does-not-wait" in "txn-recovery";
}

/// The bounds of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    requests: &'static [Request],
    /// The attempts of each transaction. All but the first wait for locks.
    attempts: u8,
    has_failover: bool,
    has_split: bool,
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

const fn txn(home: u8, reads: u8, writes: u8) -> Request {
    let keys = reads | writes;
    Request::Txn { home, keys, writes }
}

const FAILOVER: [bool; 2] = [true, false];
const SPLIT: [bool; 2] = [false, true];
const BOTH: [bool; 2] = [true, true];
const NEITHER: [bool; 2] = [false, false];

impl Scenario {
    /// All scenarios.
    pub const ALL: &'static [Self] = &[
        Self::new("txn-put", &[txn(A, 0, A | B), Request::Put(B)], 1, FAILOVER),
        Self::new(
            "txn-get",
            &[txn(A, 0, A | B | C), Request::Read(C)],
            1,
            BOTH,
        ),
        Self::new(
            "txn-page",
            &[txn(A, 0, A | B), Request::Put(C), Request::Read(B | C)],
            1,
            NEITHER,
        ),
        Self::new("txn-home-splits", &[txn(C, A, C)], 2, SPLIT),
        Self::new("txn-home-fails", &[txn(C, A, C)], 2, BOTH).slow(),
        Self::new("txn-retry", &[txn(A, B, A)], 2, FAILOVER),
        Self::new("txn-recovery", &[txn(A, 0, A | B | C)], 1, SPLIT).recovering(),
        Self::new("txn-recovery-fails", &[txn(A, 0, A | B | C)], 1, BOTH)
            .recovering()
            .slow(),
        Self::new("txn-skew", &[txn(A, B, A), txn(B, A, B)], 1, NEITHER),
        Self::new(
            "txn-read-only",
            &[txn(A, A | B, 0), txn(B, 0, A | B)],
            1,
            FAILOVER,
        ),
        Self::new(
            "txn-waits",
            &[txn(A, 0, A | B), txn(B, 0, A | B)],
            2,
            NEITHER,
        )
        .slow(),
        Self::new(
            "txn-two",
            &[txn(A, 0, A | B | C), txn(C, B, A | C)],
            1,
            BOTH,
        )
        .slow(),
    ];

    const fn new(
        name: &'static str,
        requests: &'static [Request],
        attempts: u8,
        [has_failover, has_split]: [bool; 2],
    ) -> Self {
        let bounds = Bounds {
            requests,
            attempts,
            has_failover,
            has_split,
            has_recovery: false,
        };
        Self {
            name,
            bounds,
            is_slow: false,
        }
    }

    const fn recovering(mut self) -> Self {
        self.bounds.has_recovery = true;
        self
    }

    const fn slow(mut self) -> Self {
        self.is_slow = true;
        self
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
