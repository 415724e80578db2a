//! Messages and bytes between light nodes and masters, second by second.

use std::time::Instant;

use parking_lot::Mutex;

/// What went over all subscriptions in some time. Bytes are those of encoded messages, without HTTP/2's own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Messages of the leader.
    pub down: u64,
    /// Their bytes.
    pub down_bytes: u64,
    /// Messages of nodes.
    pub up: u64,
    /// Their bytes.
    pub up_bytes: u64,
    /// Most messages of the leader in one second.
    pub down_peak: u64,
    /// Most bytes of the leader in one second.
    pub down_bytes_peak: u64,
    /// Subscriptions that were opened.
    pub opened: u64,
    /// Bytes that were read from the snapshot store, which cost the masters nothing.
    pub store_bytes: u64,
}

/// Counts what all nodes send and get.
#[derive(Debug)]
pub(super) struct Meter(Mutex<Counting>);

#[derive(Debug)]
struct Counting {
    sum: Traffic,
    /// The second that is counted now, from the beginning.
    second: u64,
    down: u64,
    down_bytes: u64,
    began: Instant,
}

impl Default for Meter {
    fn default() -> Self {
        Self(Mutex::new(Counting {
            sum: Traffic::default(),
            second: 0,
            down: 0,
            down_bytes: 0,
            began: Instant::now(),
        }))
    }
}

impl Counting {
    fn close_second(&mut self) {
        self.sum.down_peak = self.sum.down_peak.max(self.down);
        self.sum.down_bytes_peak = self.sum.down_bytes_peak.max(self.down_bytes);
        (self.down, self.down_bytes) = (0, 0);
    }
}

impl Meter {
    pub(super) fn down(&self, bytes: usize) {
        let mut counting = self.0.lock();
        let second = counting.began.elapsed().as_secs();
        if second != counting.second {
            counting.close_second();
            counting.second = second;
        }
        counting.down += 1;
        counting.down_bytes += bytes as u64;
        counting.sum.down += 1;
        counting.sum.down_bytes += bytes as u64;
    }

    pub(super) fn up(&self, bytes: usize) {
        let mut counting = self.0.lock();
        counting.sum.up += 1;
        counting.sum.up_bytes += bytes as u64;
    }

    pub(super) fn opened(&self) {
        self.0.lock().sum.opened += 1;
    }

    pub(super) fn store(&self, bytes: usize) {
        self.0.lock().sum.store_bytes += bytes as u64;
    }

    /// The sums since the last call.
    pub(super) fn take(&self) -> Traffic {
        let mut counting = self.0.lock();
        counting.close_second();
        std::mem::take(&mut counting.sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_begin_anew_when_they_are_taken() {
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
