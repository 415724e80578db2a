//! An abstract model of a shard split (rules P1 to P6 of `docs/internals/splits.md`).
//!
//! The parent holds two keys, and the split gives the upper one to the child. The model relies on
//! what the [model of one chain](super) checks, and takes larger steps:
//!
//! - The tail commits a record once every member of its epoch has it on disk. The other members
//!   learn that one by one.
//! - Members get a lease as soon as they are all in one epoch. A member waits while another holds a
//!   lease of an older epoch (R3).
//! - A node has one log, whose writes become durable in order, and one engine, which returns to its
//!   last flush in a crash. Both replicas of the node share them, and the engine's rows.
//! - The masters know which members are synced, and only remove members.
//! - A state transfer is one step.

mod bounds;
mod mutation;
mod node;
mod properties;
mod rules;
mod state;
mod step;

use super::check::{Limits, Report, search};

pub use self::bounds::{Bounds, Scenario};
pub use self::mutation::Mutation;
pub use self::rules::Rules;
pub use self::state::{Shard, State};
pub use self::step::Step;

/// Searches breadth first until a property is violated, all states are visited, or a limit is
/// reached.
#[must_use]
pub fn check(bounds: Bounds, mutation: Option<Mutation>, limits: Limits) -> Report<Step> {
    search(Rules { bounds, mutation }, limits)
}
