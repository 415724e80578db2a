//! Counters: an increment that is lost, or done twice by a retry, shows in every later sum.

use std::sync::Arc;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;

/// Clients meet on so many counters.
pub(super) const SLOTS: u32 = 2;
/// Requests for a counter before it is retired.
pub(super) const USES_MAX: u32 = 300;

/// Increments and reads until the chapter ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.goes_on().await {
        let key = keys.draw(&mut worker.rng);
        let op = match worker.rng.below(10) {
            0..3 => Op::Get,
            3 => Op::Incr { by: -1 },
            _ => Op::Incr {
                by: 1 + i64::try_from(worker.rng.below(3)).unwrap_or(0),
            },
        };
        worker.ask(key, op).await;
    }
}
