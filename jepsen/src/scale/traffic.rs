//! Counters of the messages and bytes between fake nodes and masters, with per-second peaks.

use std::time::Instant;

use parking_lot::Mutex;

/// The traffic of all subscriptions in one period. Bytes are encoded message sizes, without HTTP/2
/// framing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of messages from the leader to nodes.
    pub down: u64,
    /// The total size in bytes of the messages from the leader to nodes.
    pub down_bytes: u64,
    /// The number of messages from nodes to the leader.
    pub up: u64,
    /// The total size in bytes of the messages from nodes to the leader.
    pub up_bytes: u64,
    /// The most messages from the leader in one second.
    pub down_peak: u64,
    /// The most bytes from the leader in one second.
    pub down_bytes_peak: u64,
    /// Number of subscriptions opened.
    pub opened: u64,
    /// Bytes read from the snapshot store, which put no load on the masters.
    pub store_bytes: u64,
}

/// Counts the traffic of all nodes.
#[derive(Debug)]
pub(super) struct Meter(Mutex<Counters>);

#[derive(Debug)]
struct Counters {
    sum: Traffic,
    /// The current one-second interval, counted from `began`.
    second: u64,
    down: u64,
    down_bytes: u64,
    began: Instant,
}

impl Default for Meter {
    fn default() -> Self {
        Self(Mutex::new(Counters {
            sum: Traffic::default(),
            second: 0,
            down: 0,
            down_bytes: 0,
            began: Instant::now(),
        }))
    }
}

impl Counters {
    fn close_second(&mut self) {
        self.sum.down_peak = self.sum.down_peak.max(self.down);
        self.sum.down_bytes_peak = self.sum.down_bytes_peak.max(self.down_bytes);
        (self.down, self.down_bytes) = (0, 0);
    }
}

impl Meter {
    pub(super) fn down(&self, bytes: usize) {
        let mut counters = self.0.lock();
        let second = counters.began.elapsed().as_secs();
        if second != counters.second {
            counters.close_second();
            counters.second = second;
        }
        counters.down += 1;
        counters.down_bytes += bytes as u64;
        counters.sum.down += 1;
        counters.sum.down_bytes += bytes as u64;
    }

    pub(super) fn up(&self, bytes: usize) {
        let mut counters = self.0.lock();
        counters.sum.up += 1;
        counters.sum.up_bytes += bytes as u64;
    }

    pub(super) fn opened(&self) {
        self.0.lock().sum.opened += 1;
    }

    pub(super) fn store(&self, bytes: usize) {
        self.0.lock().sum.store_bytes += bytes as u64;
    }

    /// Returns the totals since the previous call, and resets them.
    pub(super) fn take(&self) -> Traffic {
        let mut counters = self.0.lock();
        counters.close_second();
        std::mem::take(&mut counters.sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taking_the_totals_resets_them() {
        let meter = Meter::default();
        meter.down(10);
        meter.down(20);
        meter.up(5);
        let taken = meter.take();
        assert_eq!((taken.down, taken.down_bytes, taken.up), (2, 30, 1));
        assert!(taken.down_peak >= 1 && taken.down_bytes_peak >= 20);
        assert_eq!(meter.take(), Traffic::default());
    }
}
