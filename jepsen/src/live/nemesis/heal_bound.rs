//! Checks that the chains heal within a bound while a single tolerated fault lasts.

#![allow(clippy::disallowed_methods, reason = "runtime: polls the cluster")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::chain_health::{Chain, ChainHealth};
use super::executor::POLL_INTERVAL;
use super::pattern::Pattern;
use super::{Fault, Kind};
use crate::live::probe;
use crate::live::testbed::{Member, Testbed};

/// The bound: twice the longest time in the manual, since the machine runs the whole cluster.
const HEALED_WITHIN: Duration = Duration::from_secs(6);
/// The time for which a pattern waits for complete chains, without which it is not checked. It is
/// shorter than the recovery time before the next fault.
const HEALTHY_WITHIN: Duration = Duration::from_secs(2);
/// The smallest number of masters that tolerates the loss of one.
const MASTERS_MIN: usize = 3;

/// The counts of begun and ended faults that can delay a repair.
#[derive(Debug, Default)]
pub(super) struct Activity {
    begun: AtomicUsize,
    ended: AtomicUsize,
}

/// A guard that counts a fault as active.
pub(super) struct ActiveFault<'a>(&'a Activity);

impl Activity {
    /// Returns the number of faults that have begun.
    pub(super) fn begun(&self) -> usize {
        self.begun.load(Ordering::Relaxed)
    }

    /// Returns that number if only one fault is active. While it stays the same, that one is alone.
    pub(super) fn alone(&self) -> Option<usize> {
        let begun = self.begun();
        (begun == self.ended.load(Ordering::Relaxed) + 1).then_some(begun)
    }

    pub(super) fn begin(&self, kind: Kind) -> Option<ActiveFault<'_>> {
        if matches!(kind, Kind::Clock | Kind::StoreGone) {
            return None;
        }
        self.begun.fetch_add(1, Ordering::Relaxed);
        Some(ActiveFault(self))
    }
}

impl Drop for ActiveFault<'_> {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// The state that the chains must reach.
enum Goal<'a> {
    /// Every chain serves without this node.
    Without(u64),
    /// These shards serve, on members whose links the pattern has spared. The others have no
    /// working subchain.
    Around(&'a Pattern, Vec<u64>),
}

impl Goal<'_> {
    fn is_reached(&self, health: &ChainHealth) -> bool {
        let chains = || health.chains.iter();
        match self {
            Self::Without(node) => {
                health.all_serve() && !chains().any(|chain| chain.members.contains(node))
            }
            // A blocked chain serves reads until its leases expire, so its links count too.
            Self::Around(pattern, shards) => shards.iter().all(|shard| {
                let works = |chain: &Chain| chain.serves() && pattern.links(&chain.members);
                health.lacks(*shard) || chains().any(|chain| chain.shard == *shard && works(chain))
            }),
        }
    }
}

/// The check of one fault that stops a node or fails connections.
pub(super) struct HealCheck<'a> {
    testbed: &'a Testbed,
    activity: &'a Activity,
    /// The number of faults that had begun with this one.
    begun: usize,
    goal: Goal<'a>,
}

impl<'a> HealCheck<'a> {
    /// Returns the check for a fault that is about to begin, if the cluster is healthy and must
    /// tolerate it. A pattern lasts until its check ends; another fault must outlast the bound.
    pub(super) async fn prepare(
        testbed: &'a Testbed,
        activity: &'a Activity,
        fault: &'a Fault,
        lasts: Duration,
    ) -> Option<Self> {
        let masters = testbed
            .members()
            .filter(|member| matches!(member, Member::Master(_)));
        let begun = activity.alone()?;
        if masters.count() < MASTERS_MIN {
            return None;
        }
        let stops_node = matches!(
            fault.kind,
            Kind::Kill | Kind::Stop | Kind::DiskHangs | Kind::HostStop | Kind::HostDiskHangs
        );
        let goal = match (&fault.pattern, fault.victims.first()) {
            (Some(pattern), _) => {
                let (mut chains, leader) =
                    timeout(HEALTHY_WITHIN, until_healthy(testbed)).await.ok()?;
                chains.retain(|chain| pattern.can_serve(&chain.members, leader));
                Goal::Around(pattern, chains.iter().map(|chain| chain.shard).collect())
            }
            (None, Some(Member::Node(node))) if stops_node && lasts > HEALED_WITHIN => {
                let is_healthy = ChainHealth::new(testbed).await.is_healthy();
                is_healthy.then_some(Goal::Without(*node))?
            }
            _ => return None,
        };
        Some(Self {
            testbed,
            activity,
            begun,
            goal,
        })
    }

    /// Describes what a pattern's check requires, which its description does not show.
    pub(super) fn requirement(&self) -> Option<String> {
        match &self.goal {
            Goal::Without(_) => None,
            Goal::Around(_, shards) => Some(format!("shards {shards:?} must serve")),
        }
    }

    /// Waits until the chains have healed. Returns a finding if that takes too long, unless another
    /// fault has begun, the run is stopping, or a workload's own network fault hides nodes from the
    /// last poll.
    pub(super) async fn run(self, is_stopping: impl Fn() -> bool) -> Option<String> {
        let deadline = Instant::now() + HEALED_WITHIN;
        let own = usize::from(matches!(self.goal, Goal::Around(..)));
        loop {
            let is_last = Instant::now() >= deadline;
            let was_hidden = self.testbed.net_fault_count().await > own;
            let health = ChainHealth::new(self.testbed).await;
            let is_hidden = was_hidden || self.testbed.net_fault_count().await > own;
            let is_alone = self.activity.begun() == self.begun;
            if self.goal.is_reached(&health) || !is_alone || is_stopping() {
                return None;
            } else if is_last {
                return (!is_hidden).then(|| {
                    format!("not every chain has healed after {HEALED_WITHIN:?}: {health:?}")
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until every chain is complete and serves. Returns the chains and the leading master.
async fn until_healthy(testbed: &Testbed) -> (Vec<Chain>, u64) {
    loop {
        if let Some(leader) = probe::leader(testbed).await
            && let health = ChainHealth::new(testbed).await
            && health.is_healthy()
        {
            return (health.chains, leader.master_id);
        }
        sleep(POLL_INTERVAL).await;
    }
}
