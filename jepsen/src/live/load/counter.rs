//! The counter workload. An increment that is lost, or duplicated by a retry, shows in every later
//! value.

use std::sync::Arc;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;

/// Number of counters in use at a time.
pub(super) const ACTIVE_KEYS: u32 = 2;
/// Requests per counter before it is replaced with a new one.
pub(super) const USES_MAX: u32 = 300;

/// Increments and reads until the segment ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.should_continue().await {
        let key = keys.draw(&mut worker.rng);
        let op = match worker.rng.below(10) {
            0..3 => Op::Get,
            3 => Op::Incr { by: -1 },
            _ => Op::Incr {
                by: 1 + i64::try_from(worker.rng.below(3)).unwrap_or(0),
            },
        };
        worker.invoke(key, op).await;
    }
}
