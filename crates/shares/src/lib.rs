//! Fair shares by cost: first among users, and then among the connections of one user.
//!
//! | Decision | Pure core | Shared between tasks |
//! |---|---|---|
//! | Who may hold more of a budget | `ledger` | `budget` |
//! | Whose job goes next | `queue` | `budget` |
//! | Who has recently used far more than another | `recent` | `traffic`, `throttle` |
//!
//! This crate does not know what is shared. `docs/internals/fair-shares.md` lists its uses.

mod budget;
mod ledger;
mod party;
mod queue;
mod recent;
mod throttle;
mod traffic;

/// Items for other crates of the workspace, which the compatibility promises do not cover.
#[doc(hidden)]
pub mod internal {
    pub use crate::budget::{Crowded, FairBudget, Share};
    pub use crate::ledger::Ledger;
    pub use crate::party::{Party, Source};
    pub use crate::queue::FairQueue;
    pub use crate::recent::{Demand, LightClient, REQUEST_COST};
    pub use crate::throttle::{Slot, Throttle};
    pub use crate::traffic::Traffic;
}
