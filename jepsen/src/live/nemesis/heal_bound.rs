//! Checks that the chains heal within a bound while a single tolerated fault lasts.

#![allow(clippy::disallowed_methods, reason = "runtime: polls the cluster")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::chain_health::ChainHealth;
use super::executor::POLL_INTERVAL;
use super::{Fault, Kind};
use crate::live::testbed::{Member, Testbed};

/// The bound: twice the longest time in the manual, since the machine runs the whole cluster.
const HEALED_WITHIN: Duration = Duration::from_secs(6);
/// The masters that tolerate the loss of one.
const MASTERS_MIN: usize = 3;

/// The numbers of faults that have begun and ended, of those that can delay a repair.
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

/// The check of one fault that stops a node.
pub(super) struct HealCheck<'a> {
    testbed: &'a Testbed,
    activity: &'a Activity,
    /// The number of faults that had begun with this one.
    begun: usize,
    node: u64,
}

impl<'a> HealCheck<'a> {
    /// Returns the check for a fault that is about to begin, if the cluster is whole and must
    /// tolerate it, and the fault outlasts the bound.
    pub(super) async fn prepare(
        testbed: &'a Testbed,
        activity: &'a Activity,
        fault: &Fault,
        lasts: Duration,
    ) -> Option<Self> {
        let stops_node = matches!(
            fault.kind,
            Kind::Kill | Kind::Stop | Kind::DiskHangs | Kind::HostStop | Kind::HostDiskHangs
        );
        let Some(&Member::Node(node)) = fault.victims.first().filter(|_| stops_node) else {
            return None;
        };
        let masters = testbed
            .members()
            .filter(|member| matches!(member, Member::Master(_)));
        let begun = activity.begun();
        let is_alone = begun == activity.ended.load(Ordering::Relaxed) + 1;
        if lasts <= HEALED_WITHIN || !is_alone || masters.count() < MASTERS_MIN {
            return None;
        }
        ChainHealth::new(testbed).await.is_whole().then_some(Self {
            testbed,
            activity,
            begun,
            node,
        })
    }

    /// Waits until every chain serves without the node. Returns a finding if that takes too long,
    /// unless another fault has begun, the run is stopping, or a workload's own network fault hides
    /// nodes from the last poll.
    pub(super) async fn run(self, is_stopping: impl Fn() -> bool) -> Option<String> {
        let deadline = Instant::now() + HEALED_WITHIN;
        loop {
            let is_last = Instant::now() >= deadline;
            let was_hidden = self.testbed.has_net_faults().await;
            let health = ChainHealth::new(self.testbed).await;
            let is_hidden = was_hidden || self.testbed.has_net_faults().await;
            let is_member = health
                .chains
                .iter()
                .any(|chain| chain.members.contains(&self.node));
            let is_alone = self.activity.begun() == self.begun;
            if (health.all_serve() && !is_member) || !is_alone || is_stopping() {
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
