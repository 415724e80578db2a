//! Fair shares by cost: first among users, and then among the connections of one user.
//!
//! | Decision | Pure core | Shared between tasks |
//! |---|---|---|
//! | Who may hold more of a budget | `ledger` | `budget`, `memory` |
//! | Whose job goes next | `queue` | `budget` |
//! | Who has recently used far more than another | `recent` | `traffic`, `throttle` |
//!
//! This crate does not know what is shared. `docs/internals/fair-shares.md` lists its uses.
//! [`load`] shows operators who causes the costs.

mod budget;
mod ledger;
pub mod load;
mod memory;
mod party;
mod queue;
mod recent;
mod throttle;
mod traffic;

pub use self::budget::{Crowded, FairBudget, Share};
pub use self::ledger::Ledger;
pub use self::memory::{Charge, MemoryBudget, MemoryLimits};
pub use self::party::{Party, Source};
pub use self::queue::FairQueue;
pub use self::recent::{Demand, LightClient, REQUEST_COST};
pub use self::throttle::{Slot, Throttle};
pub use self::traffic::Traffic;
