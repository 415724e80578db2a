//! The schedule of an open-loop benchmark, which starts operations at a fixed rate.
//!
//! A dedicated thread releases the operations, because Tokio's timers have a resolution of one
//! millisecond, which would be added to every latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use crate::meter::Meter;

/// Sleep time of the scheduling thread. Operations that become due during one sleep start together.
const TICK: Duration = Duration::from_micros(100);

/// A fixed-rate schedule of operations, shared by all workers.
#[derive(Debug)]
pub(crate) struct Schedule {
    started: Instant,
    per_second: u64,
    /// One permit per operation that is due and not yet taken by a worker.
    due: Semaphore,
    next: AtomicU64,
}

impl Schedule {
    /// Schedules `per_second` operations per second until the meter ends.
    pub(crate) fn start(per_second: u64, meter: Arc<Meter>) -> Arc<Self> {
        let schedule = Arc::new(Self {
            started: Instant::now(),
            per_second,
            due: Semaphore::new(0),
            next: AtomicU64::new(0),
        });
        let shared = schedule.clone();
        std::thread::spawn(move || shared.release(&meter));
        schedule
    }

    fn release(&self, meter: &Meter) {
        let mut released = 0;
        while !meter.has_ended() {
            let due = due(self.started.elapsed(), self.per_second);
            self.due
                .add_permits(usize::try_from(due - released).unwrap_or(0));
            released = due;
            std::thread::sleep(TICK);
        }
        // Wake the workers that are still waiting.
        self.due.close();
    }

    /// Waits for the next operation and returns its intended start, or `None` once the meter has
    /// ended.
    pub(crate) async fn next(&self) -> Option<Instant> {
        self.due.acquire().await.ok()?.forget();
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        Some(self.started + intended(number, self.per_second))
    }
}

/// Returns the number of operations that are due after `elapsed`.
fn due(elapsed: Duration, per_second: u64) -> u64 {
    let due = elapsed.as_nanos() * u128::from(per_second) / 1_000_000_000;
    u64::try_from(due).unwrap_or(u64::MAX)
}

/// Returns the time at which operation `number`, counted from 0, becomes due.
fn intended(number: u64, per_second: u64) -> Duration {
    let nanos = (u128::from(number) + 1) * 1_000_000_000 / u128::from(per_second);
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_is_due_at_its_intended_start_and_not_before() {
        for per_second in [1, 3, 1_000, 7_000_000] {
            for number in [0, 1, 2, 1_000, 123_456] {
                let start = intended(number, per_second);
                assert!(due(start + Duration::from_nanos(1), per_second) > number);
                assert!(due(start.saturating_sub(Duration::from_nanos(1)), per_second) <= number);
            }
        }
    }
}
