//! The append workload. Each append adds a unique item, so a list's value reveals the order of its
//! writes.

use std::sync::Arc;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;

/// Number of lists in use at a time.
pub(super) const ACTIVE_KEYS: u32 = 2;
/// Requests per list before it is replaced with a new one. The limit is low because each read
/// returns and records the whole list.
pub(super) const USES_MAX: u32 = 150;

/// Appends and reads until the segment ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.should_continue().await {
        let key = keys.draw(&mut worker.rng);
        let op = if worker.rng.below(10) < 4 {
            Op::Get
        } else {
            let mut item = worker.fresh_value().to_vec();
            item.push(b',');
            Op::Append { value: item.into() }
        };
        worker.invoke(key, op).await;
    }
}
