//! The clocks of a master: monotonic for decisions, wall for people.

pub(crate) use catena_daemon::clock::now;

use crate::state::WallMs;

/// Milliseconds since 1970: for event logs and budgets, never for safety.
pub(crate) fn wall() -> WallMs {
    WallMs(catena_daemon::clock::wall_ms())
}
