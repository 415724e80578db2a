//! The control loop: observe the nodes, compare with the desired state, and act on the differences.
//!
//! Everything here is pure, and time is an argument. [`Observed`] records what nodes report,
//! [`compare`] lists the discrepancies, and [`act`] turns them into commands within budgets. Three
//! controllers act, and each can be paused: `membership` keeps chains at their desired length,
//! `placement` drains nodes and balances load, and `scaling` splits and merges shards.
//!
//! Safety comes before liveness. Rules M1 to M3 are checked again when a command is applied, and a
//! doubtful case raises a hold for operators instead of excluding a node.

use catena_proto::time::Mono;

use self::observe::slow;
use self::placement::load::LoadModel;
use self::round::Round;
use crate::state::{Controller, MasterState, WallMs};

mod alarms;
mod balance;
mod discrepancy;
mod forecast;
pub mod limits;
mod membership;
mod merge;
mod observe;
mod placement;
mod restore;
mod round;
mod scaling;
mod split;
pub mod stop;
mod upgrade;
mod why;

pub(crate) use self::alarms::AlarmEvent;
pub(crate) use self::discrepancy::Size;
pub use self::discrepancy::{
    AbsenceReason, BalanceStep, Discrepancy, DropReason, Measure, MergeStage, RebalanceStep,
    SlowComponent, SplitReason,
};
pub use self::forecast::{Forecast, forecast};
pub use self::membership::MEMBERSHIP;
pub use self::membership::deletion::{deletions, lacks_replica};
pub use self::membership::exclusion::evidence::removal_evidence;
pub use self::membership::lost_split::recovery_changes;
pub(crate) use self::membership::recovery;
pub use self::membership::registrations;
pub(crate) use self::merge::Pair;
pub(crate) use self::observe::node_state::NodeState;
pub use self::observe::probes::ProbeOutcome;
pub(crate) use self::observe::scaling::size::shard_bytes_max;
pub(crate) use self::observe::window::{Window, WindowStats};
pub use self::observe::{
    DiscrepancyAges, HeldConfigs, Observed, ObservedNode, PushRefusal, ReceivedReport, Subscription,
};
pub use self::placement::PLACEMENT;
pub use self::restore::nodes_to_query;
pub use self::round::Action;
pub use self::scaling::{Finding, Obstacle, automatic_splits, scaling_findings};
pub(crate) use self::scaling::{automatic_merges, cheaper_cut, spanning_percent};
pub use self::split::check_split;
pub(crate) use self::split::merging_member;
pub use self::upgrade::raise_level;
pub(crate) use self::upgrade::raise_to;
pub(crate) use self::why::blocked_chains;
pub use self::why::{Explanation, ParseTargetError, Target, explain};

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
    membership::record_sync(&mut round);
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
