//! The membership controller: keeps every chain at its desired length with healthy members.
//!
//! It excludes failed members and admits learners, within budgets. It never removes a healthy
//! member to improve balance; that is the job of `placement`.

mod admit;
pub(super) mod blocked;
pub(super) mod budget;
pub(super) mod candidates;
mod compare;
pub(super) mod deletion;
pub(super) mod evidence;
mod exclude;
pub(super) mod exclusion_budget;
mod faults;
pub(super) mod full_disk;
mod learners;
mod leave;
pub(super) mod lost_split;
pub(crate) mod recovery;
pub(super) mod register;
pub(super) mod slow;
mod stale;
mod subchain;
pub(super) mod sync;

pub(super) use self::compare::compare;
use super::round::Round;

/// The name under which the membership controller is paused.
pub const MEMBERSHIP: &str = "membership";

/// Runs the controller for one round. The mildest remedies come first.
pub(super) fn run(round: &mut Round<'_>) {
    stale::retry_pushes(round);
    leave::run(round);
    exclude::run(round);
    stale::reissue(round);
    admit::run(round);
}

/// Raises the alarms that apply in this round, also while the controller is paused.
pub(super) fn raise_alarms(round: &mut Round<'_>) {
    blocked::raise_alarms(round);
    stale::raise_alarms(round);
    slow::raise_alarms(round);
    full_disk::raise_alarms(round);
    learners::raise_alarms(round);
    super::split::raise_alarms(round);
}
