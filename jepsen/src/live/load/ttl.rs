//! The TTL workload: values must never expire early, and must expire eventually.
//!
//! The checker verifies the former from each value's earliest expiry time. The end of a segment
//! verifies the latter by waiting for its keys to disappear.

use std::sync::Arc;
use std::time::Duration;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;

/// Number of keys in use at a time.
pub(super) const ACTIVE_KEYS: u32 = 8;
/// Requests per key before it is replaced with a new one.
pub(super) const USES_MAX: u32 = 200;

/// Writes with and without TTLs, deletes and reads until the segment ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.should_continue().await {
        let key = keys.draw(&mut worker.rng);
        match worker.rng.below(20) {
            0..5 => {
                let value = worker.fresh_value();
                let ttl = Duration::from_millis(200 + worker.rng.below(2_000));
                worker
                    .invoke_with_ttl(key, Op::Put { value }, Some(ttl))
                    .await;
            }
            5 => {
                let value = worker.fresh_value();
                worker.invoke(key, Op::Put { value }).await;
            }
            6 => drop(worker.invoke(key, Op::Delete).await),
            _ => drop(worker.invoke(key, Op::Get).await),
        }
    }
}
