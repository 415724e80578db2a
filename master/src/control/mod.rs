//! The closed loop of the master: *monitor*, *compare*, *act* (DESIGN §4.3).
//!
//! Everything here is pure. [`Observed`] keeps what the leader was told;
//! [`compare`] says where that differs from the desired state; [`act`] turns
//! differences into commands, within budgets. The runtime feeds the first and
//! proposes what the last gives out; time is an argument of both.
//!
//! Safety before liveness: a command that goes wrong here is caught when it is
//! applied (M1–M3 are checked there again), and whatever is doubtful becomes a
//! hold that people can see, never an exclusion.
//!
//! Two controllers act, each with a switch of its own: *membership* keeps every
//! chain whole, `placement` sees to it that the right nodes are in it.

mod act;
mod admit;
mod candidates;
mod compare;
mod copies;
mod deletion;
mod discrepancy;
mod evidence;
mod exclude;
mod full_disk;
mod history;
mod leave;
pub mod limits;
mod notes;
mod observed;
mod placement;
pub(crate) mod recovery;
mod register;
mod since;
mod slow;
mod suspicion;
mod told;
mod upgrade;
mod why;

pub use round::{Action, MEMBERSHIP, act};
pub use membership::compare::compare;
pub use membership::deletion::{deletions, lacks_replica};
pub use discrepancy::{Discrepancy, Part, SignGone, UselessWhy};
pub use membership::evidence::removal_evidence;
pub use observe::observed::{NodeSeen, Observed, Refusal, Reported, Subscription};
pub use placement::{Better, Forecast, PLACEMENT};
pub use forecast;
pub use membership::register::registrations;
pub use observe::ages::Since;
pub use restore::{Told, to_ask};
pub use upgrade::raise_level;
pub use why::{NoThing, Thing, Why, why};
