//! Lists: each append adds an item that nobody else appends, so a list tells its own history.

use std::sync::Arc;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;

/// Clients meet on so many lists.
pub(super) const SLOTS: u32 = 2;
/// Requests for a list before it is retired: each read returns, and records, all of it.
pub(super) const USES_MAX: u32 = 150;

/// Appends and reads until the chapter ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.goes_on().await {
        let key = keys.draw(&mut worker.rng);
        let op = if worker.rng.below(10) < 4 {
            Op::Get
        } else {
            let mut item = worker.fresh_value().to_vec();
            item.push(b',');
            Op::Append { value: item.into() }
        };
        worker.ask(key, op).await;
    }
}
