//! Windows that limit the work in flight of heavy parties, for a server whose requests can block.
//!
//! Work of very different cost has separate windows, so that small requests never wait for the end
//! of a scan. A slot also ends after a time limit, so that a request which waits for a lock, a shard
//! or its client does not stop the others.

#![allow(clippy::disallowed_methods, reason = "runtime: tasks and timers")]

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::budget::FairBudget;
use crate::party::Party;
use crate::recent::REQUEST_COST;
use crate::traffic::Traffic;

/// The cost of about a millisecond of work.
const SMALL_COST_MAX: usize = 256 * REQUEST_COST;
/// The cost of a large value, and that of the largest.
const LARGE_COST: usize = 1024 * REQUEST_COST;
const LARGE_COST_MAX: usize = 4 * LARGE_COST;
/// The work without I/O that runs between two polls of the sockets.
const BURST_COST: usize = 32 * REQUEST_COST;
/// The time limits of slots. Each is far above the time that its work takes unless it is blocked.
const SMALL_HOLD_MAX: Duration = Duration::from_millis(50);
const LARGE_HOLD_MAX: Duration = Duration::from_millis(250);
const LONG_HOLD_MAX: Duration = Duration::from_secs(2);

/// The recent costs of a server's clients, and the windows in which the heavy ones wait.
#[derive(Debug)]
pub struct Throttle {
    traffic: Traffic,
    small: Window,
    large: Window,
    long: Window,
    unmeasured: Window,
    bursts: Window,
}

/// The permission to run, which ends on drop. That of a party which is not heavy is empty.
#[derive(Debug, Default)]
#[must_use]
pub struct Slot {
    _end: Option<oneshot::Sender<()>>,
}

#[derive(Clone, Debug)]
struct Window {
    budget: FairBudget,
    hold_max: Duration,
}

impl Throttle {
    /// Creates the windows, with room for `small_requests` on each worker of the current runtime.
    #[must_use]
    pub fn new(small_requests: usize) -> Self {
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        let window = |cost: usize, hold_max| Window {
            budget: FairBudget::with_headroom(workers * cost, 0),
            hold_max,
        };
        Self {
            traffic: Traffic::default(),
            small: window(small_requests * REQUEST_COST, SMALL_HOLD_MAX),
            large: window(LARGE_COST, LARGE_HOLD_MAX),
            long: window(LARGE_COST_MAX, LONG_HOLD_MAX),
            unmeasured: window(1, LARGE_HOLD_MAX),
            bursts: window(BURST_COST, SMALL_HOLD_MAX),
        }
    }

    /// Uses the costs of a server that also records work outside the windows.
    #[must_use]
    pub fn sharing(self, traffic: Traffic) -> Self {
        Self { traffic, ..self }
    }

    /// Counts work of this `cost`, and waits for a slot if `party` is heavy. Returns `None` after
    /// `wait_max`, or if too many wait.
    pub async fn enter_within(
        &self,
        party: Party,
        cost: usize,
        wait_max: Duration,
    ) -> Option<Slot> {
        self.enter_window(&self.small, party, cost, wait_max).await
    }

    /// Does the same, but uses the window of large work even for a small `cost`.
    pub async fn enter_as_large(
        &self,
        party: Party,
        cost: usize,
        wait_max: Duration,
    ) -> Option<Slot> {
        self.enter_window(&self.large, party, cost, wait_max).await
    }

    async fn enter_window(
        &self,
        for_small_cost: &Window,
        party: Party,
        cost: usize,
        wait_max: Duration,
    ) -> Option<Slot> {
        if !self.traffic.record(party, cost) {
            return Some(Slot::default());
        }
        let (window, cost) = match cost {
            ..SMALL_COST_MAX => (for_small_cost, cost),
            SMALL_COST_MAX..LARGE_COST_MAX => (&self.large, cost),
            // However long it is, it keeps only one processor busy.
            _ => (&self.long, LARGE_COST_MAX),
        };
        Box::pin(timeout(wait_max, window.request(party, cost)))
            .await
            .ok()?
            .ok()
    }

    /// Does the same for work that must not be refused. If too many wait, it runs at once.
    pub async fn enter(&self, party: Party, cost: usize) -> Slot {
        self.enter_within(party, cost, Duration::MAX)
            .await
            .unwrap_or_default()
    }

    /// Does the same for work whose cost is unknown, and is passed to [`Self::record`] afterward.
    pub async fn enter_unmeasured(&self, party: Party) -> Slot {
        if !self.traffic.is_heavy(party) {
            return Slot::default();
        }
        self.unmeasured.request(party, 1).await.unwrap_or_default()
    }

    /// Counts work that has been done.
    pub fn record(&self, party: Party, cost: usize) {
        self.traffic.record(party, cost);
    }

    /// Counts work that needs only the processor, and lets other tasks run first if `party` is heavy.
    pub async fn give_way(&self, party: Party, cost: usize) {
        if self.traffic.record(party, cost) {
            drop(self.bursts.request(party, cost).await);
        }
    }
}

impl Window {
    /// Returns the channel on which a slot arrives. A task holds the share, because the body of a
    /// response is not polled while its client does not read.
    fn request(&self, party: Party, cost: usize) -> oneshot::Receiver<Slot> {
        let (Self { budget, hold_max }, (mut grant, granted)) = (self.clone(), oneshot::channel());
        // Bounded by the budget and its queue.
        tokio::spawn(async move {
            let _share = tokio::select! {
                biased;
                () = grant.closed() => return None,
                taken = budget.take(party, cost) => taken.ok()?,
            };
            // Work that never waits would otherwise find the window empty each time, and hundreds
            // of tasks could run before the sockets are polled.
            tokio::task::yield_now().await;
            let (end, ended) = oneshot::channel();
            grant.send(Slot { _end: Some(end) }).ok()?;
            timeout(hold_max, ended).await.ok().map(drop)
        });
        granted
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const LIGHT: Party = Party::anonymous(1);
    const HEAVY: Party = Party::anonymous(2);

    #[tokio::test(start_paused = true)]
    async fn a_party_waits_only_beside_a_lighter_one_and_behind_work_like_its_own() {
        let throttle = Throttle::new(1);
        let at_once = |party, cost| throttle.enter(party, cost).now_or_never().expect("no wait");
        let _alone = [(); 100].map(|()| at_once(HEAVY, LARGE_COST));
        for _ in 0..100 {
            drop(at_once(LIGHT, REQUEST_COST));
            tokio::time::advance(Duration::from_millis(20)).await;
        }
        let soon = |cost| throttle.enter_within(HEAVY, cost, Duration::from_millis(1));
        let first = soon(LARGE_COST).await.expect("an empty window");
        assert!(soon(LARGE_COST).await.is_none());
        assert!(soon(REQUEST_COST).await.is_some());
        drop((at_once(LIGHT, REQUEST_COST), first));

        let _blocked = soon(LARGE_COST).await.expect("an empty window");
        let next = throttle.enter_within(HEAVY, LARGE_COST, 2 * LARGE_HOLD_MAX);
        assert!(next.await.is_some());
    }
}
