//! Throttling of state transfer and scrub, which share the budget `repair_bytes_per_s`.
//!
//! The policies are in `crate::repair`; this module feeds them the clock and does the waiting.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use catena_proto::ids::ShardId;
use parking_lot::Mutex;

use crate::node_log::Batch;
use crate::repair::{RateLimiter, TransferThrottle, Volume};
use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::settings::CurrentSettings;

/// Divisor of the repair budget that gives the scrub's share, which is small because the scrub runs
/// continuously. At the default share of 128 KiB/s it costs a few thousandths of a core here and on
/// a peer, and covers 1 GiB in two and a half hours. At 2 MiB/s it cost a twelfth of the CPU time
/// of puts.
const SCRUB_SHARE_DIVISOR: u64 = 256;

/// The rate limiters for background reads of a node.
pub(crate) struct RepairThrottle {
    lifecycle: Arc<Lifecycle>,
    settings: Arc<CurrentSettings>,
    /// Limits state transfer relative to the foreground writes.
    transfer: Mutex<TransferThrottle>,
    /// The limiter for the whole budget, `repair_bytes_per_s`.
    total: Mutex<RateLimiter>,
    /// The scrub's share of the budget.
    scrub: Mutex<RateLimiter>,
    /// Number of replicas that wait for a state transfer slot; a metric.
    pub(crate) transfers_waiting: AtomicUsize,
}

impl RepairThrottle {
    pub(crate) fn new(lifecycle: Arc<Lifecycle>, settings: Arc<CurrentSettings>) -> Self {
        Self {
            lifecycle,
            settings,
            transfer: Mutex::default(),
            total: Mutex::default(),
            scrub: Mutex::default(),
            transfers_waiting: AtomicUsize::new(0),
        }
    }

    /// Records foreground writes that were just appended to the log.
    pub(crate) fn record_writes(&self, batch: &Batch) {
        self.transfer
            .lock()
            .record_writes(clock::now(), batch.records());
    }

    /// Waits until the rate limits allow the next read for a state transfer or catch-up.
    pub(crate) async fn wait_for_budget(&self) {
        while !self.lifecycle.is_stopping() {
            let now = clock::now();
            let wait = self.total.lock().wait(now);
            let wait = wait.max(self.transfer.lock().wait(now));
            if wait.is_zero() {
                return;
            }
            self.lifecycle.sleep(wait).await;
        }
    }

    /// Charges a read of state or old log for a learner against the budget, which delays the next
    /// such read.
    pub(crate) fn charge_transfer(&self, shard: ShardId, amount: Volume) {
        let now = clock::now();
        let needed = {
            let mut transfer = self.transfer.lock();
            transfer.record_transfer(now, shard, amount);
            transfer.min_bytes_per_s(now)
        };
        // A transfer that is slower than the shard's writes would never finish.
        let budget = self.settings.get().repair_bytes_per_s.max(needed);
        self.total.lock().take(now, amount.bytes, budget);
    }

    /// Charges scrub reads, local or for a peer, against the total budget, and waits as required.
    pub(crate) async fn charge_scrub(&self, bytes: usize) {
        let budget = self.settings.get().repair_bytes_per_s;
        let (now, bytes) = (clock::now(), bytes as u64);
        let wait = self.total.lock().take(now, bytes, budget);
        if !wait.is_zero() {
            self.lifecycle.sleep(wait).await;
        }
    }

    /// Charges reads against the scrub's share of the budget, and returns the time to wait.
    pub(crate) fn scrub_delay(&self, bytes: usize) -> Duration {
        let rate = self.settings.get().repair_bytes_per_s / SCRUB_SHARE_DIVISOR;
        let mut scrub = self.scrub.lock();
        scrub.take(clock::now(), bytes as u64, rate)
    }
}
