//! The clocks of a daemon: a monotonic one for decisions, and the wall clock for timestamps.

use std::time::{SystemTime, UNIX_EPOCH};

use catena_proto::time::Mono;

/// Reads `CLOCK_BOOTTIME`. It is monotonic and, unlike [`std::time::Instant`], keeps counting
/// during a suspend, which leases depend on (rule R2).
#[must_use]
pub fn now() -> Mono {
    Mono::from_nanos(catena_platform::clock::nanos_since_boot())
}

/// Reads the wall clock, in milliseconds since 1970. It can jump, so safety must not depend on it.
#[must_use]
pub fn wall_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX))
}
