//! The entry points of the control loop: [`compare`] finds discrepancies, and [`act`] runs the
//! controllers on them.

use catena_proto::time::Mono;

use super::discrepancy::Discrepancy;
use super::membership::{self, MEMBERSHIP};
use super::merge;
use super::observe::{DiscrepancyAges, Observed, slow};
use super::placement::load::LoadModel;
use super::placement::{self, PLACEMENT};
use super::restore;
use super::round::{Action, Round};
use super::scaling;
use crate::state::{Controller, MasterState, WallMs};

/// Returns all discrepancies between `desired` and `observed`: those of nodes first, then links,
/// then chains. Returns none before the cluster exists.
#[must_use]
pub fn compare(desired: &MasterState, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let Some(config) = desired.config() else {
        return Vec::new();
    };
    // The chains of a restored state may be outdated, so every other comparison could mislead.
    if desired.frozen().is_some() {
        return restore::compare(config, observed, now);
    }
    let mut found = membership::compare(desired, config, observed, now);
    merge::compare(desired, observed, now, &mut found);
    found.extend(slow::compare(config, observed, now));
    if let Some(model) = LoadModel::of(desired, observed, now) {
        found.extend(placement::compare(&model));
        found.extend(scaling::compare(desired, observed, &model));
    }
    found
}

/// Returns the actions for the discrepancies in `found`, which `ages` must have recorded. `now` and
/// `wall` are the same instant on two clocks.
///
/// The result is deterministic, and applied actions are not returned again. One call reconfigures
/// each shard at most once. While [`MEMBERSHIP`] is paused, sync status and alarms are still
/// recorded, but no node joins a chain, not even for [`PLACEMENT`].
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
    let interrupted = merge::run(&mut round);
    if !desired.is_paused(MEMBERSHIP) {
        membership::run(&mut round);
    }
    // This follows the removals. A chain changes once per round, and a reissue would put off a
    // removal that ends the plan's epoch just as well.
    merge::interrupt(&mut round, interrupted);
    membership::raise_alarms(&mut round);
    round.propose_alarms();
    // The first controller to change a chain has it for the round, so repairs come before balance.
    if !desired.is_paused(PLACEMENT) {
        round.by = Controller::Placement;
        placement::run(&mut round);
    }
    round.by = Controller::Scaling;
    // The marks are kept while scaling is off, so that they protect their shards as soon as it is
    // turned on.
    scaling::batch_marks::update(&mut round);
    if desired.is_scaling() {
        scaling::run(&mut round);
    }
    round.into_actions()
}
