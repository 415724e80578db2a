//! The size of the write window, by delay-based congestion control: it grows while batches commit
//! within a target time, and shrinks while they do not. It must not read a clock.

use std::time::Duration;

use catena_proto::time::Mono;
use catena_shares::REQUEST_COST;

/// The smallest window beside a light client. So few writes commit about as fast as one.
pub(super) const CONTENDED_COST_MIN: usize = 64 * REQUEST_COST;
/// The rate that heavy parties keep at any commit time. If so little takes long, the cause is the
/// disk or the network, and a smaller window would help nobody.
const COST_PER_MS_MIN: usize = 4 * REQUEST_COST;
/// The smallest window otherwise, which holds all small writes that a pipe may have in flight.
const COST_MIN: usize = 16 << 20;
/// The target as a multiple of the shortest commit time, so that it suits any disk and network.
const TARGET_FACTOR: u32 = 3;
/// The lowest target beside a light client. Below it, the scheduler's delays would set the window.
const CONTENDED_TARGET_MIN: Duration = Duration::from_millis(2);
/// The lowest target otherwise. It keeps every stage of a chain busy, and a new client still
/// completes enough requests to be noticed.
const TARGET_MIN: Duration = Duration::from_millis(150);
/// Time after which the shortest commit time may double, in case the disk has become slower.
const BASE_LIFETIME: Duration = Duration::from_secs(10);
/// The longest pause after a write that is larger than the window.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The shortest time without a commit after which a shard is stuck.
const STUCK_AFTER_MIN: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct WindowSize {
    /// The part of the window above its minimum.
    extra: usize,
    is_contended: bool,
    /// The shortest recent commit time of a small batch.
    base: Option<Duration>,
    base_until: Mono,
    /// The commit time of the last batch.
    latest: Duration,
    /// The shortest commit time of any batch. A lone client may send no small one.
    shortest: Option<Duration>,
    paused_until: Mono,
}

impl WindowSize {
    /// Returns the cost that may be in flight.
    pub(super) fn cost(&self) -> usize {
        self.cost_min() + self.extra
    }

    /// Returns the size below which the window does not shrink.
    pub(super) fn cost_min(&self) -> usize {
        if !self.is_contended {
            return COST_MIN;
        }
        let by_rate = COST_PER_MS_MIN * self.latest.as_millis() as usize;
        by_rate.clamp(CONTENDED_COST_MIN, COST_MIN)
    }

    pub(super) const fn is_contended(&self) -> bool {
        self.is_contended
    }

    pub(super) const fn set_contended(&mut self, is_contended: bool) {
        if self.is_contended != is_contended {
            (self.is_contended, self.extra) = (is_contended, 0);
        }
    }

    /// Returns the time before which the window admits nothing.
    pub(super) const fn paused_until(&self) -> Mono {
        self.paused_until
    }

    /// Returns the age at which a batch stops counting against the window.
    pub(super) fn stuck_after(&self) -> Duration {
        STUCK_AFTER_MIN.max(self.base() * 2 * TARGET_FACTOR)
    }

    fn base(&self) -> Duration {
        let shortest = self.shortest.filter(|_| !self.is_contended);
        self.base.or(shortest).unwrap_or_default()
    }

    /// Adapts to a batch of `cost` that has taken `latency`. `is_full` is true if writes wait.
    pub(super) fn on_commit(&mut self, now: Mono, cost: usize, latency: Duration, is_full: bool) {
        self.latest = latency;
        self.shortest = Some(latency.min(self.shortest.unwrap_or(latency)));
        if cost <= CONTENDED_COST_MIN {
            let mut base = self.base.unwrap_or(latency);
            if now >= self.base_until {
                // Start small again, so that the window's own queue does not become the base.
                (base, self.extra) = (2 * base, 0);
                self.base_until = now.plus(BASE_LIFETIME);
            }
            self.base = Some(base.min(latency));
        }
        let (target_min, growth) = if self.is_contended {
            (CONTENDED_TARGET_MIN, cost / 4)
        } else {
            (TARGET_MIN, cost)
        };
        let target = target_min.max(self.base() * TARGET_FACTOR);
        if latency <= target {
            self.extra += if is_full { growth } else { 0 };
            return;
        }
        let excess = latency - target;
        if self.is_contended && cost > self.cost() {
            // A write cannot be divided, so the log is left to the others for a while instead.
            self.paused_until = now.plus(PAUSE_MAX.min(2 * excess));
        }
        let surplus = cost as f64 * excess.div_duration_f64(latency);
        self.extra = self.extra.saturating_sub(surplus as usize);
    }
}
