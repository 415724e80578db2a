//! The clocks of a master: monotonic time for decisions, and wall-clock time for events and
//! budgets.

pub(crate) use catena_daemon::clock::now;

use crate::state::WallMs;

/// Returns the Unix time in milliseconds, for the event log and budgets. Never use it for safety.
pub(crate) fn wall() -> WallMs {
    WallMs(catena_daemon::clock::wall_ms())
}
