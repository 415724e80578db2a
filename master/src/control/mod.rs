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

mod alarms;
mod discrepancy;
mod forecast;
pub mod limits;
mod membership;
mod observe;
mod placement;
mod reconcile;
mod restore;
mod round;
mod upgrade;
mod why;

pub use self::discrepancy::{AbsenceReason, Discrepancy, DropReason, RebalanceStep, SlowComponent};
pub use self::forecast::{Forecast, forecast};
pub use self::membership::MEMBERSHIP;
pub use self::membership::deletion::{deletions, lacks_replica};
pub use self::membership::evidence::removal_evidence;
pub(crate) use self::membership::recovery;
pub use self::membership::register::registrations;
pub use self::observe::{
    DiscrepancyAges, HeldConfigs, Observed, ObservedNode, PushRefusal, ReceivedReport, Subscription,
};
pub use self::placement::PLACEMENT;
pub use self::reconcile::{act, compare};
pub use self::restore::nodes_to_query;
pub use self::round::Action;
pub use self::upgrade::raise_level;
pub use self::why::{Explanation, ParseTargetError, Target, explain};

#[doc(hidden)]
pub use crate::compat::control::*;
