//! Faults that destroy a disk when the chains can least afford it, and must lose no acknowledged
//! write: just after an outage of most members, and one node after the other.

#![allow(clippy::disallowed_methods, reason = "runtime: polls the cluster")]

use std::time::Duration;

use catena_proto::rng::Rng;
use catena_proto::wire::change_chain_request::Change;
use catena_proto::wire::{self, stop_request::Process};
use tokio::time::{Instant, sleep, sleep_until};

use super::chain_health::ChainHealth;
use super::executor::{
    FaultContext, MASTERS_TIMEOUT, RECOVERY_TIMEOUT, SHUTDOWN_TIMEOUT, change_chain, error_text,
    retry, start,
};
use super::{Fault, disk};
use crate::live::testbed::Member;

/// The length of an outage. The masters need half of it to leave one member alone, which would then
/// acknowledge hundreds of writes without a floor.
const OUTAGE: Duration = Duration::from_secs(7);
/// The longest time from the return of the other members to the loss of the disk. A repair takes
/// about that long, so the loss can fall on any of its steps.
const REPAIR_MS_MAX: u64 = 3_000;

/// The time within which all running nodes report. An operator would wait for that too, because a
/// node that is still starting may have the most data.
const REPORTED_WITHIN: Duration = Duration::from_secs(4);

/// The end of a fault that could be injected.
pub(super) enum Outcome {
    Survived,
    /// The cluster has broken a promise that no history shows.
    Finding(String),
}

/// Returns true if a test has switched this protection off, to show that the run then fails.
fn has_mutant(name: &str) -> bool {
    std::env::var("CATENA_TESTING_LIVE_MUTANT").is_ok_and(|mutant| mutant == name)
}

/// Pauses or kills all members of one chain but one. As they return, that one loses its disk. Chains
/// that then wait are recovered as `catena why` suggests, and the histories must show no loss.
pub(super) async fn after_outage(
    context: &FaultContext<'_>,
    fault: &Fault,
    is_stopping: impl Fn() -> bool,
) -> Result<Outcome, String> {
    let (testbed, mut rng) = (context.lab, Rng::new(fault.seed));
    let before = healthy(context, &is_stopping).await?;
    let chain = &before.chains[rng.index(before.chains.len())];
    let mut away = Vec::from_iter(chain.members.iter().copied().map(Member::Node));
    let victim = away.swap_remove(rng.index(away.len()));
    let (is_killed, repair_ms) = (rng.one_in(2), rng.below(REPAIR_MS_MAX));
    let is_lost_first = rng.one_in(2) || has_mutant("no-floor");
    if has_mutant("no-floor") {
        let request = wire::SetMinCopiesRequest {
            min_copies: 1,
            ..Default::default()
        };
        let masters = testbed.masters(context.cluster);
        let lowered = masters.set_min_copies(request, MASTERS_TIMEOUT).await;
        lowered.map_err(error_text)?;
    }
    // A spare would copy the little data within the outage, and the lost disk would then never have
    // the only copy.
    if is_lost_first {
        pause_membership(context, true).await?;
    }
    if is_killed {
        testbed.kill_all(&away).await;
    } else {
        away.iter().for_each(|member| testbed.stop(*member));
    }
    // With more than half of the nodes away, the masters remove nobody. That is a case too.
    let (ends, mut removed) = (Instant::now() + OUTAGE, Vec::new());
    if is_lost_first {
        removed = remove_members(context, &before, &away, ends).await;
    }
    sleep_until(ends).await;
    if is_lost_first {
        testbed.kill(victim).await;
    }
    away.iter().for_each(|member| testbed.resume(*member));
    start(testbed, &away).await?;
    pause_membership(context, false).await?;
    if !is_lost_first {
        sleep(Duration::from_millis(repair_ms)).await;
    }
    replace_disk(context, victim).await?;
    sleep(REPORTED_WITHIN).await;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let recovered = retry(
        || is_stopping() || Instant::now() > deadline,
        async || {
            for (shard, node) in &removed {
                // The masters refuse this once the node is a member again.
                drop(change_chain(context, *shard, Change::AddNodeId(*node)).await);
            }
            recover_as_suggested(context).await
        },
    );
    Ok(match recovered.await {
        Err(why) if !is_stopping() => Outcome::Finding(format!(
            "not every chain has recovered {RECOVERY_TIMEOUT:?} after {victim} lost its disk: {why}"
        )),
        _ => Outcome::Survived,
    })
}

async fn pause_membership(context: &FaultContext<'_>, is_paused: bool) -> Result<(), String> {
    let masters = context.lab.masters(context.cluster);
    let switched = masters.switch_controller("membership", is_paused, MASTERS_TIMEOUT);
    switched.await.map_err(error_text)
}

/// Removes the nodes that are `away` from their chains, as an operator may once their peers have
/// lost them. Returns the shard and the node of each removal that it has requested.
async fn remove_members(
    context: &FaultContext<'_>,
    health: &ChainHealth,
    away: &[Member],
    deadline: Instant,
) -> Vec<(u64, u64)> {
    let mut removed = Vec::new();
    for chain in &health.chains {
        for node in chain.members.iter().copied() {
            if away.contains(&Member::Node(node)) {
                let remove =
                    async || change_chain(context, chain.shard, Change::RemoveNodeId(node)).await;
                drop(retry(|| Instant::now() > deadline, remove).await);
                removed.push((chain.shard, node));
            }
        }
    }
    removed
}

/// Recovers the chains for which `catena why` suggests that. Succeeds once all chains are complete.
async fn recover_as_suggested(context: &FaultContext<'_>) -> Result<(), String> {
    let health = ChainHealth::new(context.lab).await;
    let masters = context.lab.masters(context.cluster);
    let waiting = health
        .chains
        .iter()
        .filter(|chain| chain.serving.is_empty());
    for shard in waiting.map(|chain| chain.shard) {
        let why = masters
            .why(&format!("chain/{shard}"), MASTERS_TIMEOUT)
            .await;
        let advice = why.map_err(error_text)?.to_do.join(" ");
        let command = format!("catena chain recover {shard} ");
        let suggested = advice
            .split('`')
            .find_map(|quoted| quoted.strip_prefix(&command));
        if let Some(node_id) = suggested.and_then(|node| node.parse().ok()) {
            let recover = wire::Recover {
                node_id,
                accept_data_loss: true,
                version_target: 0,
            };
            change_chain(context, shard, Change::Recover(recover)).await?;
        }
    }
    complete(health).map(drop)
}

/// Replaces the disk of each victim in turn, as soon as the masters allow it to stop.
pub(super) async fn replace_each(
    context: &FaultContext<'_>,
    fault: &Fault,
    is_stopping: impl Fn() -> bool,
) -> Result<Outcome, String> {
    healthy(context, &is_stopping).await?;
    for victim in &fault.victims {
        let Member::Node(node) = *victim else {
            continue;
        };
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let permitted = retry(
            || is_stopping() || Instant::now() > deadline,
            async || take_permit(context, node).await,
        );
        match permitted.await {
            Ok(()) => {}
            Err(_) if is_stopping() => break,
            Err(why) => {
                let finding = format!("{victim} may not stop after {RECOVERY_TIMEOUT:?}: {why}");
                return Ok(Outcome::Finding(finding));
            }
        }
        if let Some(why) = ChainHealth::new(context.lab)
            .await
            .lacks_members_without(node)
        {
            return Ok(Outcome::Finding(format!("{victim} may stop, but {why}")));
        }
        context.lab.terminate(*victim, SHUTDOWN_TIMEOUT).await;
        replace_disk(context, *victim).await?;
    }
    Ok(Outcome::Survived)
}

async fn take_permit(context: &FaultContext<'_>, node: u64) -> Result<(), String> {
    if has_mutant("no-gate") {
        return Ok(());
    }
    let masters = context.lab.masters(context.cluster);
    let response = masters
        .take_stop_permit(Process::NodeId(node), MASTERS_TIMEOUT)
        .await;
    let response = response.map_err(error_text)?;
    match response.verdict() {
        wire::StopVerdict::Yes => Ok(()),
        _ => Err(response.why),
    }
}

/// Restarts `victim` with an empty data directory.
async fn replace_disk(context: &FaultContext<'_>, victim: Member) -> Result<(), String> {
    context.lab.kill(victim).await;
    let emptied = disk::empty(context, victim).await;
    start(context.lab, &[victim]).await.and(emptied)
}

/// Waits until every chain is complete, so that the fault is the only one that it has to survive.
async fn healthy(
    context: &FaultContext<'_>,
    is_stopping: impl Fn() -> bool,
) -> Result<ChainHealth, String> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    retry(
        || is_stopping() || Instant::now() > deadline,
        async || complete(ChainHealth::new(context.lab).await),
    )
    .await
}

fn complete(health: ChainHealth) -> Result<ChainHealth, String> {
    if health.is_healthy() {
        Ok(health)
    } else {
        Err(format!("the chains are not complete: {health:?}"))
    }
}
