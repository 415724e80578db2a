//! Detects whether the CPU or the disk limits a busy thread. More threads help only with the disk.

use std::time::Duration;

use catena_platform::thread::{ThreadStats, thread_cpu_time};
use catena_proto::time::Mono;

use crate::runtime::base::clock;

/// The shortest sample. It spans many reads, and several of the scheduler's time slices.
const LENGTH_MIN: Duration = Duration::from_millis(20);

/// The start of a period in which the calling thread has work all the time.
pub(super) struct ThreadSample {
    began: Mono,
    runnable: Option<Duration>,
}

impl ThreadSample {
    pub(super) fn begin() -> Self {
        let cpu_wait = ThreadStats::current().and_then(|stats| stats.cpu_wait());
        let runnable = cpu_wait.map(|wait| wait + thread_cpu_time());
        Self {
            began: clock::now(),
            runnable,
        }
    }

    /// Returns whether the thread has used or awaited a core for most of the period, and begins the
    /// next one. Returns `None` if it is too early, or if the kernel has no statistics.
    pub(super) fn is_cpu_bound(&mut self) -> Option<bool> {
        let length = clock::now().since(self.began);
        if length < LENGTH_MIN {
            return None;
        }
        let before = std::mem::replace(self, Self::begin());
        Some(self.runnable?.saturating_sub(before.runnable?) > length * 3 / 4)
    }
}
