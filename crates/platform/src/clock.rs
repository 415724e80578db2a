//! The clock that leases depend on (rule R2).

use rustix::time::{ClockId, clock_gettime};

/// Returns the nanoseconds since the machine started, from `CLOCK_BOOTTIME`. A port needs a
/// monotonic clock that keeps counting during a suspend, which [`std::time::Instant`] does not.
#[must_use]
pub fn nanos_since_boot() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}
