//! Records the outcome and latency of each operation in the measurement window.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

/// The largest latency that the histograms distinguish, in nanoseconds. Longer ones are clamped.
const LATENCY_NS_MAX: u64 = 3_600_000_000_000;
/// Significant digits of latencies, which gives a precision of 0.1 %.
const DIGITS: u8 = 3;
/// Number of separately locked histograms, so that workers on different cores rarely contend.
const STRIPES: usize = 16;
/// The value of `begin_ns` or `end_ns` before the measurement window has begun or ended.
const NOT_YET: u64 = u64::MAX;

static THREADS: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    /// The index of this thread's histogram. A fixed one stays in the CPU cache, which matters
    /// because recording counts as client CPU time.
    static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

/// The rule that decides whether an operation belongs to the measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Window {
    /// Count the operations that complete during the measurement, and abandon those in flight at
    /// its end.
    Completed,
    /// Count the operations that start during the measurement, and wait for all of them to
    /// complete.
    Started,
}

/// A failed operation.
#[derive(Debug)]
pub(crate) struct OperationError {
    pub(crate) message: String,
    /// True if the write may have been applied.
    pub(crate) is_unknown: bool,
}

/// The counters of one measurement, shared by all workers.
#[derive(Debug)]
pub(crate) struct Meter {
    /// The zero point of the `_ns` times, which lets each fit into one atomic.
    origin: Instant,
    window: Window,
    begin_ns: AtomicU64,
    end_ns: AtomicU64,
    stripes: Vec<Mutex<Stripe>>,
    last_success_ns: AtomicU64,
    gap_ns_max: AtomicU64,
    first_error: Mutex<Option<String>>,
}

#[derive(Debug)]
struct Stripe {
    latencies: Histogram<u64>,
    errors: u64,
    unknown: u64,
}

/// The counts and latencies of a measurement.
#[derive(Clone, Debug)]
pub struct Totals {
    /// The number of operations that succeeded.
    pub succeeded: u64,
    /// The number of operations that failed and were not applied.
    pub errors: u64,
    /// The number of writes that may or may not have been applied.
    pub unknown: u64,
    /// The latencies of the successful operations, in nanoseconds.
    pub latencies: Histogram<u64>,
    /// The longest period without a success, including the one at the end of the measurement.
    pub longest_gap: Duration,
    /// The message of the first error, which may be from the warm-up.
    pub first_error: Option<String>,
}

impl Totals {
    /// Returns the latency at `quantile` (0 to 1) in microseconds.
    #[must_use]
    pub fn latency_us(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1e3
    }
}

impl Meter {
    /// Creates a meter whose window has not begun.
    pub(crate) fn new(now: Instant, window: Window) -> Self {
        Self {
            origin: now,
            window,
            begin_ns: AtomicU64::new(NOT_YET),
            end_ns: AtomicU64::new(NOT_YET),
            stripes: (0..STRIPES).map(|_| Mutex::new(Stripe::new())).collect(),
            last_success_ns: AtomicU64::new(0),
            gap_ns_max: AtomicU64::new(0),
            first_error: Mutex::new(None),
        }
    }

    /// Begins the measurement window.
    pub(crate) fn begin(&self, now: Instant) {
        self.last_success_ns
            .store(self.nanos(now), Ordering::Relaxed);
        self.begin_ns.store(self.nanos(now), Ordering::Release);
    }

    /// Ends the window, which also stops the workers.
    pub(crate) fn end(&self, now: Instant) {
        self.end_ns.store(self.nanos(now), Ordering::Release);
        self.record_gap(self.nanos(now));
    }

    /// Returns true once the window has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.end_ns.load(Ordering::Acquire) != NOT_YET
    }

    /// Returns the current number of successful operations.
    pub(crate) fn succeeded(&self) -> u64 {
        let stripes = self.stripes.iter().filter_map(|stripe| stripe.lock().ok());
        stripes.map(|stripe| stripe.latencies.len()).sum()
    }

    /// Records an operation that ran from `started` to `now`.
    pub(crate) fn record(
        &self,
        started: Instant,
        now: Instant,
        result: &Result<(), OperationError>,
    ) {
        if let Err(error) = result {
            let mut first = self
                .first_error
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            first.get_or_insert_with(|| error.message.clone());
        }
        let now_ns = self.nanos(now);
        let time_ns = match self.window {
            Window::Completed => now_ns,
            Window::Started => self.nanos(started),
        };
        let window = self.begin_ns.load(Ordering::Acquire)..self.end_ns.load(Ordering::Acquire);
        if !window.contains(&time_ns) {
            return;
        }
        let stripe = STRIPE.with(|stripe| *stripe);
        let mut stripe = self.stripes[stripe]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(()) => {
                let nanos = u64::try_from((now - started).as_nanos()).unwrap_or(u64::MAX);
                stripe.latencies.saturating_record(nanos);
                drop(stripe);
                self.record_gap(now_ns);
            }
            Err(error) if error.is_unknown => stripe.unknown += 1,
            Err(_) => stripe.errors += 1,
        }
    }

    fn record_gap(&self, now_ns: u64) {
        let last = self.last_success_ns.fetch_max(now_ns, Ordering::Relaxed);
        let gap = now_ns.saturating_sub(last);
        if gap > self.gap_ns_max.load(Ordering::Relaxed) {
            self.gap_ns_max.fetch_max(gap, Ordering::Relaxed);
        }
    }

    /// Returns the time since the load began, with its warm-up.
    pub(crate) fn age(&self) -> Duration {
        self.origin.elapsed()
    }

    fn nanos(&self, now: Instant) -> u64 {
        let since = now.saturating_duration_since(self.origin);
        u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the counts and latencies, merged over all threads' histograms.
    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals {
            succeeded: 0,
            errors: 0,
            unknown: 0,
            latencies: histogram(),
            longest_gap: Duration::from_nanos(self.gap_ns_max.load(Ordering::Relaxed)),
            first_error: self
                .first_error
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone(),
        };
        for stripe in &self.stripes {
            let stripe = stripe.lock().unwrap_or_else(PoisonError::into_inner);
            totals.errors += stripe.errors;
            totals.unknown += stripe.unknown;
            // All histograms have the same bounds, so this cannot fail.
            let _ = totals.latencies.add(&stripe.latencies);
        }
        totals.succeeded = totals.latencies.len();
        totals
    }
}

impl Stripe {
    fn new() -> Self {
        Self {
            latencies: histogram(),
            errors: 0,
            unknown: 0,
        }
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_NS_MAX, DIGITS)
        .expect("the bounds are constants that hdrhistogram accepts")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(message: &str, is_unknown: bool) -> Result<(), OperationError> {
        let message = message.to_owned();
        Err(OperationError {
            message,
            is_unknown,
        })
    }

    #[test]
    fn started_window_counts_late_completions_but_not_early_starts() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let meter = Meter::new(origin, Window::Started);
        meter.begin(at(1_000));
        meter.record(at(900), at(1_010), &Ok(()));
        meter.end(at(2_000));
        meter.record(at(1_900), at(2_400), &Ok(()));
        meter.record(at(2_000), at(2_001), &Ok(()));

        let totals = meter.totals();
        assert_eq!(totals.succeeded, 1);
        assert!((totals.latency_us(0.5) - 500e3).abs() < 1e3);
    }

    #[test]
    fn completed_window_counts_only_completions_inside_it() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let meter = Meter::new(origin, Window::Completed);
        meter.record(at(0), at(5), &Ok(()));
        meter.begin(at(1_000));
        meter.record(at(1_000), at(1_010), &Ok(()));
        meter.record(at(1_000), at(1_310), &Ok(()));
        meter.record(at(1_000), at(1_500), &error("first", false));
        meter.record(at(1_000), at(1_500), &error("second", true));
        meter.end(at(2_000));
        meter.record(at(1_900), at(2_100), &Ok(()));

        let totals = meter.totals();
        assert_eq!((totals.succeeded, totals.errors, totals.unknown), (2, 1, 1));
        // The period between the last success and the end also counts as a gap.
        assert_eq!(totals.longest_gap, Duration::from_millis(690));
        assert!(meter.has_ended());
        let longest = totals.latencies.max() as f64 / 1e6;
        assert!((longest - 310.0).abs() < 1.0, "{longest}");
        assert_eq!(totals.first_error, Some("first".to_owned()));
    }
}
