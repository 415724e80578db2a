//! An abstract model of turns on one contended key (rules Q1 to Q4 of
//! `docs/internals/contention.md`).
//!
//! Each client adds its own mark to the key's value. Most do so in a turn, from the row that the
//! turn delivers; the others send a write that the head evaluates, like an increment. The model
//! relies on the [model of a chain](super) for replication: a chain is one log with a commit point,
//! and a failover loses any part of the log above that point.
//!
//! The model has no clock: a turn may expire after any step. That covers renewals, which only delay
//! the expiry.

mod rules;
mod state;

use super::check::{Limits, Report, search};

pub use self::rules::Rules;
pub use self::state::{State, Step};

mutations! {
    /// Q1: the head runs the youngest waiter first.
    YoungestFirst = "youngest-first" in "turn";
    /// Q2: a write does not wait for a granted turn.
    WriteIgnoresTurn = "write-ignores-turn" in "turn";
    /// Q2: a turn lasts until its batch arrives.
    TurnNeverEnds = "turn-never-ends" in "turn";
    /// Q3: a holder gets its reply when its batch is logged.
    ReplyBeforeCommit = "reply-before-commit" in "turn";
    /// Q3: the head drops the conditions of a batch that has had a turn.
    TurnReplacesConditions = "turn-replaces-conditions" in "turn";
    /// Q4: a head trusts the versions that an earlier head has delivered before their commit.
    TurnTrustsLostRows = "turn-trusts-lost-rows" in "turn";
}

/// The bounds of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The number of clients that take turns.
    holders: u8,
    /// The number of clients that write without a turn.
    writers: u8,
    failovers: u8,
    /// The number of holders that stop for good.
    stops: u8,
}

/// A named set of bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The name used on the command line.
    pub name: &'static str,
    /// The bounds of the search.
    pub bounds: Bounds,
}

impl Scenario {
    /// All scenarios.
    pub const ALL: &'static [Self] = &[
        Self::new("turn", [2, 1, 1, 1]),
        Self::new("turn-failovers", [2, 1, 3, 0]),
        Self::new("turn-three", [3, 1, 1, 0]),
    ];

    const fn new(name: &'static str, bounds: [u8; 4]) -> Self {
        let [holders, writers, failovers, stops] = bounds;
        let bounds = Bounds {
            holders,
            writers,
            failovers,
            stops,
        };
        Self { name, bounds }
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
