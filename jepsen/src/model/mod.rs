//! The rules of the chain as a small model, searched exhaustively (`stateright`).
//!
//! Random runs walk past holes that need one particular order of a few rare
//! steps; an exhaustive search at small bounds does not (DESIGN §3.5). Rounds
//! that are under way, single sightings, promises, debts, and the halves of a
//! read are steps of their own. [`check`] searches; every rule that concerns the
//! protocol can be weakened ([`Mutation`]), to see that the search notices; and a
//! trace can be played by the production replicas ([`script`]).
//!
//! # Why the steps are as large as they are
//!
//! - *Records, watermark, commit point and the news of a complete round* pass
//!   between neighbours in one exchange. They only grow on one link, and a frame
//!   of another link or epoch is refused (C3, L3), so a late frame does what an
//!   earlier exchange would have done. The two mutations that accept late frames
//!   have steps of their own for them.
//! - *Rounds* are the exception, since the moment of a sighting counts (R2):
//!   they are under way on a link, delivered later or lost with it.
//! - *Time* is an order. At its sighting of a round a member opens a **window**,
//!   which is a lease once the round is known to be complete; windows end at any
//!   moment. A promise remembers the windows that were open when it was made
//!   last, and lasts as long as one of them does (R1, R2 and ρ say no more).
//! - What only ever helps happens at once: an announcement pays its debts (C5), a
//!   promise that backs no window is over, who may be in sync is, the tail commits,
//!   the head answers. A window ends only when somebody waits for that.
//!
//! # What it does not cover
//!
//! - Several keys, sessions, log time, scans, the learner's scan of a state
//!   (M4): the simulation's part. Records are only told apart.
//! - The master's own reports and evidence: it knows who is in sync at the
//!   moment of a removal (M2), and its changes are one sequence (C2).
//! - Clock rates beyond ρ; anything live: only safety is searched.
//! - A cut that is not yet durable at a crash; only whole suffixes are lost.
//! - The applied position is lost at a crash, the worst case of L5. A disk that
//!   is rolled back is modelled only in one epoch ([`Bounds::rollbacks`]): a solo member
//!   cannot see it (DESIGN §3.5, what is left over).
//! - The `creating` epoch (C4), operators (M3's other half).

mod bounds;
mod check;
mod deletion;
mod lease;
mod master;
mod mutation;
mod properties;
mod replay;
mod replication;
mod rules;
mod state;
mod step;

pub use self::bounds::{Bounds, Scenario};
pub use self::check::{Limits, Report, check, scenario};
pub use self::mutation::Mutation;
pub use self::replay::script;
pub use self::rules::Rules;
pub use self::state::State;
pub use self::step::{Step, format_steps};

#[doc(hidden)]
pub use crate::compat::model::*;
