//! The entry points of the control loop: [`compare`] finds discrepancies, and [`act`] runs the
//! controllers on them.

use catena_proto::time::Mono;

use super::discrepancy::Discrepancy;
use super::membership::{self, MEMBERSHIP};
use super::observe::{DiscrepancyAges, Observed, slow};
use super::placement::{self, PLACEMENT};
use super::restore;
use super::round::{Action, Round};
use crate::state::{Controller, MasterState, WallMs};

/// Every difference between `desired` and `observed` at `now`; none before there is a cluster. Nodes come first,
/// then the links between them, then chains in order.
#[must_use]
pub fn compare(desired: &MasterState, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let Some(config) = desired.config() else {
        return Vec::new();
    };
    if desired.frozen().is_some() {
        return restore::compare(config, observed, now);
    }
    let mut found = membership::compare(desired, config, observed, now);
    found.extend(slow::compare(observed, now));
    found.extend(placement::compare(desired, observed, now));
    found
}

/// What follows from `found`. `ages` has taken `found` in; `now` and `wall` are the same moment on two clocks.
///
/// The same arguments give the same actions, and a state in which they were applied gives none of them again. At most
/// one node is excluded and each shard is reconfigured at most once a call. While the controller [`MEMBERSHIP`] is
/// paused only what nodes report about themselves is taken over, and what [`PLACEMENT`] wants is not brought in.
#[must_use]
pub fn act(
    desired: &MasterState,
    observed: &Observed,
    found: &[Discrepancy],
    ages: &DiscrepancyAges,
    now: Mono,
    wall: WallMs,
) -> Vec<Action> {
    let Some(mut round) = Round::new(desired, observed, found, ages, now, wall) else {
        return Vec::new();
    };
    if let Some(frozen) = desired.frozen() {
        restore::act(&mut round, frozen);
        round.propose_alarms();
        return round.into_actions();
    }
    membership::sync::run(&mut round);
    if !desired.is_paused(MEMBERSHIP) {
        membership::run(&mut round);
        round.propose_alarms();
    }
    if !desired.is_paused(PLACEMENT) {
        round.by = Controller::Placement;
        placement::run(&mut round);
    }
    round.into_actions()
}
