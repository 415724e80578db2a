//! Readiness under an orchestrator that starts each process only once the previous one is ready.
//!
//! A master needs a quorum, and a node its chains, so the first process would wait for the others
//! forever. A process that starts while the next one is not running therefore counts as ready,
//! until it really is or the last one runs.
//!
//! This must not let a rolling restart pass a broken process. In such a restart the next process
//! is running, and the last one, which restarts first, has no next.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::TcpStream;

/// Pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time within which a running process accepts a connection, with the lookup of its name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps `is_waiting` true while this process counts as ready only so that later ones are started.
/// `later` returns their addresses in order, and none as long as they are unknown.
pub(crate) async fn follow(
    is_waiting: &AtomicBool,
    is_ready: impl Fn() -> bool,
    later: impl Fn() -> Vec<String>,
) {
    while !is_ready() {
        let has_waited = is_waiting.load(Ordering::Relaxed);
        let later = later();
        let awaited = if has_waited {
            later.last()
        } else {
            later.first()
        };
        if let Some(addr) = awaited {
            if is_running(addr).await {
                break;
            }
            if !is_waiting.swap(true, Ordering::Relaxed) {
                tracing::info!(
                    next = addr,
                    "reporting ready, so that the next pod is started"
                );
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    is_waiting.store(false, Ordering::Relaxed);
}

/// Sends no request, so that a process that refuses this one's certificate also counts as running.
async fn is_running(addr: &str) -> bool {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await;
    matches!(connected, Ok(Ok(_)))
}
