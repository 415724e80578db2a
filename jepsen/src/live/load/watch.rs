//! The watch workload: a watcher must see every change exactly once and in order, despite faults.

use std::sync::Arc;

use bytes::Bytes;
use catena_client::plan::watch::parse_token;
use catena_client::{Client, Error, Seq, Watch, WatchRange};
use catena_proto::watch::WatchChange;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;
use crate::check::watch::WatchRecord;

/// Number of keys in use at a time.
pub(super) const ACTIVE_KEYS: u32 = 8;
/// Requests per key before it is replaced with a new one.
pub(super) const USES_MAX: u32 = 300;
/// Maximum number of messages before a watch is dropped and resumed from its token.
const MESSAGES_MAX: u64 = 400;

/// Returns the sentinel key whose first write ends the watch.
pub(super) fn last_key(keys: &Keys) -> Bytes {
    format!("{}last", keys.prefix()).into()
}

/// Writes and deletes until the segment ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.should_continue().await {
        let key = keys.draw(&mut worker.rng);
        let op = match worker.rng.one_in(4) {
            true => Op::Delete,
            false => Op::Put {
                value: worker.fresh_value(),
            },
        };
        worker.invoke(key, op).await;
    }
}

/// Watches the workload's keys and records the changes, until the sentinel key appears.
pub(super) async fn follow(mut worker: Worker, keys: Arc<Keys>) {
    let last = last_key(&keys);
    let mut pending: Option<WatchRecord> = None;
    let mut token = None;
    loop {
        let Some(client) = worker.client().await else {
            worker.pause().await;
            continue;
        };
        let mut watch = match begin(&client, &keys, token.as_deref()).await {
            Ok(watch) => watch,
            Err(error) => {
                if !error.is_unavailable() {
                    // The resume position is no longer retained. Record the changes up to it, and
                    // start a new watch.
                    token = None;
                    worker.watched(pending.take());
                }
                worker.disconnect();
                worker.pause().await;
                continue;
            }
        };
        let start = position(&watch);
        let watched = pending.get_or_insert_with(|| WatchRecord {
            process: worker.process,
            prefix: keys.prefix().to_owned().into(),
            after: start,
            to: start,
            changes: Vec::new(),
        });
        for _ in 0..worker.rng.below(MESSAGES_MAX) {
            let Ok(events) = watch.next().await else {
                break;
            };
            watched.to = position(&watch);
            token = Some(watch.token());
            let change = |event: catena_client::WatchEvent| WatchChange {
                seq: event.seq,
                key: event.key,
                now: event.now,
                previous: None,
            };
            watched.changes.extend(events.into_iter().map(change));
            if watched
                .changes
                .last()
                .is_some_and(|change| change.key == last)
            {
                worker.watched(pending);
                return;
            }
        }
        if worker.rng.one_in(3) {
            worker.disconnect();
        }
    }
}

async fn begin(client: &Client, keys: &Keys, token: Option<&str>) -> Result<Watch, Error> {
    let all = WatchRange::prefix(keys.prefix().to_owned());
    let range = match token {
        Some(token) => all.resume(token)?,
        None => all,
    };
    client.watch(range).await
}

/// Returns the seq that a watch has reached. All keys of a workload are in one shard.
fn position(watch: &Watch) -> Seq {
    let positions = parse_token(&watch.token()).map_or_else(|_| Vec::new(), |(_, at)| at);
    positions.first().map_or(Seq::ZERO, |at| at.seq)
}
