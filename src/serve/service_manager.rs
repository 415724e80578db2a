//! Reports a daemon's startup and shutdown to systemd, for units of `Type=notify`.
//!
//! A daemon is ready when it has read its data directory and listens. That must not depend on other
//! processes: a node starts while every master is down, and the first master starts alone.
//! `/readyz` reports whether it can serve.

use catena_platform::service::{self, SOCKET_VARIABLE, Stage};

/// Reports a stage. A failure is only logged, because the daemon works without its manager. Blocks,
/// so only the main thread may call it.
pub(super) fn notify(stage: Stage, status: &str) {
    if let Err(why) = service::notify(stage, status) {
        tracing::warn!(
            %why,
            "cannot notify the service manager: correct or unset {SOCKET_VARIABLE}"
        );
    }
}
