//! The membership controller: keeps every chain at its desired length with healthy members.
//!
//! It excludes failed members and admits learners, within budgets. It never removes a healthy
//! member to improve balance; that is the job of `placement`.

pub(super) mod admission;
pub(super) mod blocked;
mod compare;
pub(super) mod deletion;
pub(super) mod exclusion;
mod leave;
pub(super) mod lost_split;
pub(crate) mod recovery;
pub(super) mod register;
pub(super) mod remedies;
mod remnants;
mod replicas;
pub(super) mod shortage;
pub(super) mod sync;

pub(super) use self::compare::compare;
use self::remedies::{full_disk, slow, stale};
use super::round::Round;

/// The name under which the membership controller is paused.
pub const MEMBERSHIP: &str = "membership";

/// Runs the controller for one round. The mildest remedies come first.
pub(super) fn run(round: &mut Round<'_>) {
    stale::retry_pushes(round);
    // A chain changes once per round. A stopping node goes first so that it is not counted as
    // failed, and a removal, which may unblock the chain, goes before an append.
    leave::run(round);
    exclusion::run(round);
    stale::reissue(round);
    admission::run(round);
    replicas::grow(round);
}

/// Raises the alarms that apply in this round, also while the controller is paused.
pub(super) fn raise_alarms(round: &mut Round<'_>) {
    blocked::raise_alarms(round);
    shortage::raise_alarms(round);
    replicas::raise_alarms(round);
    stale::raise_alarms(round);
    slow::raise_alarms(round);
    full_disk::raise_alarms(round);
    admission::learners::raise_alarms(round);
    super::split::raise_alarms(round);
}
