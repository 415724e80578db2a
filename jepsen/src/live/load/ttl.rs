//! Values that live for some seconds: never gone early, and gone in the end.
//!
//! That they are not gone early is for the checker, which knows when each of them may go. That they go at
//! all is seen at the end of a chapter, which waits for it.

use std::sync::Arc;
use std::time::Duration;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;

/// Clients meet on so many keys.
pub(super) const SLOTS: u32 = 8;
/// Requests for a key before it is retired.
pub(super) const USES_MAX: u32 = 200;

/// Writes for a while or for ever, deletes and reads until the chapter ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.goes_on().await {
        let key = keys.draw(&mut worker.rng);
        match worker.rng.below(20) {
            0..5 => {
                let value = worker.fresh_value();
                let ttl = Duration::from_millis(200 + worker.rng.below(2_000));
                worker.ask_for(key, Op::Put { value }, Some(ttl)).await;
            }
            5 => {
                let value = worker.fresh_value();
                worker.ask(key, Op::Put { value }).await;
            }
            6 => drop(worker.ask(key, Op::Delete).await),
            _ => drop(worker.ask(key, Op::Get).await),
        }
    }
}
