//! Counts the CPU time of the stages of a write, in the engine and in the runtime.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_platform::thread::thread_cpu_time;

thread_local! {
    /// The CPU time of this thread that finished spans have counted.
    static COUNTED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The total CPU time of one stage, in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct CpuTime(AtomicU64);

impl CpuTime {
    /// Counts the calling thread's time until the span is dropped, which must be before any `await`.
    /// The time of a span within it counts only for that span's stage, as when an apply flushes.
    pub(crate) fn span(&self) -> CpuSpan<'_> {
        CpuSpan {
            stage: self,
            began: uncounted(),
        }
    }

    pub(crate) fn total(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// See [`CpuTime::span`].
#[must_use]
pub(crate) struct CpuSpan<'a> {
    stage: &'a CpuTime,
    began: Duration,
}

impl Drop for CpuSpan<'_> {
    fn drop(&mut self) {
        let own = uncounted().saturating_sub(self.began);
        COUNTED.set(COUNTED.get() + own);
        let nanos = own.as_nanos() as u64;
        self.stage.0.fetch_add(nanos, Ordering::Relaxed);
    }
}

fn uncounted() -> Duration {
    thread_cpu_time().saturating_sub(COUNTED.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_an_inner_stage_counts_once() {
        const WORK: Duration = Duration::from_millis(2);
        let work = || {
            let until = thread_cpu_time() + WORK;
            while thread_cpu_time() < until {}
        };
        let (outer, inner, began) = (CpuTime::default(), CpuTime::default(), thread_cpu_time());
        let span = outer.span();
        work();
        for _ in 0..2 {
            let _span = inner.span();
            work();
        }
        drop(span);
        assert!(outer.total() >= WORK && inner.total() >= 2 * WORK);
        assert!(began + outer.total() + inner.total() <= thread_cpu_time());
    }
}
