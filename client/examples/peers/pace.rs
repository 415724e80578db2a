//! When each operation of an open loop should start.
//!
//! A thread of its own lets them go: a timer of tokio wakes to the millisecond only, and that would be part of
//! every latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// How often operations that have become due are let go.
const STEP: Duration = Duration::from_micros(100);

/// Hands out starts.
#[derive(Debug)]
pub(crate) struct Pace {
    began: Instant,
    per_second: f64,
    due: Semaphore,
    next: AtomicU64,
}

/// Starts `per_second` operations a second until `end`.
pub(crate) fn start(per_second: f64, end: Instant) -> Arc<Pace> {
    let pace = Arc::new(Pace {
        began: Instant::now(),
        per_second,
        due: Semaphore::new(0),
        next: AtomicU64::new(0),
    });
    let paced = Arc::clone(&pace);
    std::thread::spawn(move || {
        let mut released = 0;
        while Instant::now() < end {
            let due = (paced.began.elapsed().as_secs_f64() * per_second) as usize;
            paced.due.add_permits(due - released);
            released = due;
            std::thread::sleep(STEP);
        }
        // Whoever still waits is told that it is over.
        paced.due.close();
    });
    pace
}

impl Pace {
    /// Waits for the next start and says when it was intended; after the end, any moment after it.
    pub(crate) async fn next(&self) -> Instant {
        let Ok(permit) = self.due.acquire().await else {
            return Instant::now();
        };
        permit.forget();
        let number = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        self.began + Duration::from_secs_f64(number as f64 / self.per_second)
    }
}
