//! Merges in the control loop: it aligns the two chains, publishes the plan, and finds out whether
//! the nodes have merged (rules J1, J7 and J8).
//!
//! A pending plan keeps the left chain from changing, and the right one from gaining members. It
//! must therefore end soon, whatever controller is paused: the loop ends the plan's epoch as soon
//! as either chain needs a change, and the next reports then show a merged config or that there is
//! no seal.

mod align;

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::backoff::Backoff;
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::merge::MergePlan;
use catena_proto::time::Mono;

pub(crate) use self::align::Pair;
use self::align::Step;
use super::discrepancy::{Discrepancy, MergeStage};
use super::limits::{
    MERGE_ALIGNED_WITHIN, MERGE_PLANS_MAX, MERGE_RETRY_AFTER, MERGE_SEALED_WITHIN, MERGE_WAIT_MAX,
};
use super::observe::Observed;
use super::observe::scaling::quiet;
use super::round::Round;
use super::split::unready_member;
use crate::state::ledger::is_within;
use crate::state::{ChainStep, Change, Controller, MasterState, MergeRequest, Mutant};

/// The next step of a merge.
enum Next {
    /// A condition that the merge cannot bring about.
    Wait(String),
    /// A change of the members of this shard.
    Align(ShardId, Step),
    /// The end of such a change, or of other work that the members finish by themselves.
    AwaitMembers(String),
    Plan,
    AwaitSeal,
    /// The end of the plan's epoch, for this reason.
    Interrupt(String),
    /// The reports from a later epoch than the plan's.
    AwaitOutcome(String),
    Cancel,
    /// The retirement, because this node has reported a merged config with this epoch.
    Complete(NodeId, Epoch),
}

impl Next {
    fn of(pair: &Pair<'_>, request: &MergeRequest) -> Self {
        match pair.desired.pending_merge(request.right) {
            Some((_, plan)) => Self::with_plan(pair, request, plan),
            None => Self::before_plan(pair),
        }
    }

    fn before_plan(pair: &Pair<'_>) -> Self {
        let desired = pair.desired;
        let paused = Pair::paused_controller(desired);
        if let Some((shard, why)) = pair.obstacle() {
            let has_moves = desired
                .shard(shard)
                .is_some_and(|record| !(record.moves().is_empty() && record.order().is_empty()));
            let has_learner = desired
                .config()
                .is_some_and(|config| !config.learners_of(shard).is_empty());
            // A state transfer may take hours, so a merge whose members are moving gets far more
            // time than one that can only wait.
            return match paused.filter(|_| has_moves || has_learner) {
                Some(paused) => Self::Wait(format!("{why}, but {paused}")),
                None if has_moves || has_learner => Self::AwaitMembers(why),
                None => Self::Wait(why),
            };
        }
        match (pair.alignment(), paused) {
            (Err(why), _) => Self::Wait(why),
            (Ok(Some(_)), Some(paused)) => {
                Self::Wait(format!("their members differ, and {paused}"))
            }
            (Ok(Some(alignment)), None) => Self::Align(alignment.moving.shard, alignment.step),
            (Ok(None), _) => {
                let unready = [pair.left, pair.right].into_iter().find_map(|chain| {
                    let (node, why) = unready_member(pair.observed, chain, None, pair.now)?;
                    Some(format!("node {node} of shard {} {why}", chain.shard))
                });
                let handover = || Self::unfinished_handover(pair).map(Self::AwaitMembers);
                unready
                    .map(Self::Wait)
                    .or_else(handover)
                    .unwrap_or(Self::Plan)
            }
        }
    }

    /// J1: a member must finish the right shard's handovers before it can take the rows over. It
    /// should do so now, and not while both shards are paused.
    fn unfinished_handover(pair: &Pair<'_>) -> Option<String> {
        let right = pair.right.shard;
        pair.right.members.iter().find_map(|member| {
            let node = member.node;
            let replica = pair.observed.node(node)?.replica(right)?;
            replica.is_handing_over.then(|| {
                format!(
                    "node {node} is still indexing the TTLs of shard {right} after its last split \
                     or merge"
                )
            })
        })
    }

    fn with_plan(pair: &Pair<'_>, request: &MergeRequest, plan: &MergePlan) -> Self {
        let (right, observed) = (pair.right, pair.observed);
        let newest = plan
            .merged_under(right)
            .map_or(Epoch::ZERO, |merged| merged.epoch);
        // The masters issue no epoch of the left chain meanwhile, so only the committed seal can
        // have produced such an epoch. The report of any node therefore proves the merge.
        let merged = observed.nodes().find_map(|(node, seen)| {
            let epoch = seen.replica(request.left)?.epoch;
            let is_merged = (plan.merged.epoch..=newest).contains(&epoch);
            is_merged.then_some(Self::Complete(node, epoch))
        });
        if let Some(complete) = merged {
            return complete;
        }
        // J7: the head can still log the seal in this epoch, so the plan cannot simply be canceled.
        // Its epoch must end first.
        if right.epoch == plan.right_epoch {
            return match pair.obstacle() {
                _ if request.is_withdrawn => Self::Interrupt("it was withdrawn".to_owned()),
                Some((_, why)) => Self::Interrupt(why),
                None => Self::AwaitSeal,
            };
        }
        // J7: a committed seal is in the log of every member that is in sync in a later epoch.
        let doubtful = right.members.iter().find_map(|member| {
            let seen = observed
                .node(member.node)
                .filter(|seen| seen.disk == member.disk);
            let replica = seen.and_then(|seen| seen.replica(right.shard));
            let why = match replica.filter(|replica| replica.epoch == right.epoch) {
                Some(replica) if replica.is_merging => "has the seal".to_owned(),
                Some(replica) if replica.in_sync => return None,
                _ => format!("is not in sync in epoch {} yet", right.epoch),
            };
            Some(format!("node {} {why}", member.node))
        });
        let doubtful = doubtful.filter(|_| !pair.desired.has_mutant(Mutant::MergeCanceledEarly));
        doubtful.map_or(Self::Cancel, Self::AwaitOutcome)
    }

    fn describe(self) -> (MergeStage, String) {
        let planned = |why: &str| (MergeStage::Planned, why.to_owned());
        match self {
            Self::Wait(why) => (MergeStage::Waiting, why),
            Self::Align(shard, step) => (MergeStage::Waiting, step.describe(shard)),
            Self::AwaitMembers(why) => (MergeStage::Aligning, why),
            Self::Plan => (MergeStage::Ready, "both chains are ready".to_owned()),
            Self::AwaitSeal => planned("its head waits for open transactions, and then seals it"),
            Self::Interrupt(why) | Self::AwaitOutcome(why) => planned(&why),
            Self::Cancel => planned("no member has the seal"),
            Self::Complete(node, _) => {
                let why = format!("node {node} has the merged config");
                (MergeStage::Committed, why)
            }
        }
    }
}

/// Adds a discrepancy for each requested merge. It drops those of two chains that the nodes have
/// merged, whose replicas only seem to have failed.
pub(super) fn compare(
    desired: &MasterState,
    observed: &Observed,
    now: Mono,
    found: &mut Vec<Discrepancy>,
) {
    let (mut merging, mut merged) = (Vec::new(), BTreeSet::new());
    for request in desired.merge_requests() {
        let (left, right) = (request.left, request.right);
        let Some(pair) = Pair::of(desired, observed, (left, right), now) else {
            continue;
        };
        let (stage, why) = Next::of(&pair, request).describe();
        if stage == MergeStage::Committed {
            merged.extend([left, right]);
        }
        merging.push(Discrepancy::Merging {
            left,
            right,
            stage,
            why,
        });
    }
    if !merged.is_empty() {
        found.retain(|discrepancy| {
            discrepancy
                .shard()
                .is_none_or(|shard| !merged.contains(&shard))
        });
    }
    found.extend(merging);
}

/// Takes the next step of each merge. It runs before the controllers, so that they leave the left
/// chains of pending merges alone. Returns the right chains whose plan's epoch must end.
pub(super) fn run(round: &mut Round<'_>) -> Vec<(ShardId, String)> {
    let by = std::mem::replace(&mut round.by, Controller::System);
    let interrupted = round.found.iter().filter_map(|found| advance(round, found));
    let interrupted = interrupted.collect();
    round.by = by;
    interrupted
}

/// Reissues the chains that [`run`] has returned, unless a removal has ended their epoch anyway.
pub(super) fn interrupt(round: &mut Round<'_>, interrupted: Vec<(ShardId, String)>) {
    let by = std::mem::replace(&mut round.by, Controller::System);
    for (right, why) in interrupted {
        let cause = format!("the merge of shard {right} must end: {why}");
        round.reconfigure(right, cause, ChainStep::Reissue);
    }
    round.by = by;
}

fn advance(round: &mut Round<'_>, found: &Discrepancy) -> Option<(ShardId, String)> {
    let Discrepancy::Merging {
        left,
        right,
        stage,
        ref why,
    } = *found
    else {
        return None;
    };
    let desired = round.desired;
    let request = desired.merge_request(right)?;
    let pair = Pair::of(desired, round.observed, (left, right), round.now)?;
    // Once the plan is published, the nodes decide the outcome, and the masters can no longer give
    // the merge up on their own.
    if stage >= MergeStage::Planned {
        if !desired.has_mutant(Mutant::LeftNotFrozen) {
            round.mark_changed(left);
        }
    } else if let Some(cause) = reason_to_give_up(round, &pair, request, found) {
        round.propose(cause, Change::WithdrawMerge { shard: right });
        return None;
    }
    let change = match Next::of(&pair, request) {
        Next::Interrupt(why) => return Some((right, why)),
        Next::AwaitSeal if round.age(found) >= MERGE_SEALED_WITHIN => {
            let seconds = MERGE_SEALED_WITHIN.as_secs();
            return Some((right, format!("it has not committed within {seconds} s")));
        }
        Next::Align(shard, step) => step.change(round, shard)?,
        Next::Plan if !is_backing_off(round, request) => Change::PlanMerge {
            left,
            left_epoch: pair.left.epoch,
            right,
            right_epoch: pair.right.epoch,
        },
        Next::Cancel => Change::CancelMerge {
            right,
            epoch: pair.right.epoch,
        },
        Next::Complete(_, reported) => Change::CompleteMerge { right, reported },
        _ => return None,
    };
    // The controllers run next, on a state that does not show this step yet.
    round.mark_changed(left);
    round.mark_changed(right);
    if stage == MergeStage::Waiting {
        let by = std::mem::replace(&mut round.by, Controller::Placement);
        round.propose(
            format!("shard {right} is to be merged into shard {left}"),
            change,
        );
        round.by = by;
    } else {
        round.propose(why.clone(), change);
    }
    None
}

/// Returns true while the last canceled plan is too recent for another one.
fn is_backing_off(round: &Round<'_>, request: &MergeRequest) -> bool {
    let doublings = request.cancellations.checked_sub(1);
    let backoff = Backoff::new(MERGE_RETRY_AFTER, Duration::MAX);
    let wait = doublings.map(|doublings| backoff.delay_after(doublings));
    wait.is_some_and(|wait| is_within(Some(request.at), wait, round.wall))
}

fn reason_to_give_up(
    round: &Round<'_>,
    pair: &Pair<'_>,
    request: &MergeRequest,
    found: &Discrepancy,
) -> Option<String> {
    let Discrepancy::Merging { stage, ref why, .. } = *found else {
        return None;
    };
    let chains = [pair.left, pair.right];
    // Aligning takes time, in which the load may return. An operator's merge does not depend on the
    // load.
    if request.by == Controller::Scaling
        && let Some(why) = quiet::lapse(round.desired, round.observed, chains, round.now)
    {
        return Some(why.to_owned());
    }
    if request.cancellations >= MERGE_PLANS_MAX {
        Some(format!(
            "{MERGE_PLANS_MAX} attempts were interrupted, by open transactions or failures"
        ))
    } else if stage == MergeStage::Waiting && round.age(found) >= MERGE_WAIT_MAX {
        Some(format!("for {} s, {why}", MERGE_WAIT_MAX.as_secs()))
    } else {
        let is_overdue = !is_within(Some(request.at), MERGE_ALIGNED_WITHIN, round.wall);
        is_overdue.then(|| format!("the chains did not become alike in time: {why}"))
    }
}
