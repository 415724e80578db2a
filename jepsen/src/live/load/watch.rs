//! Keys that some write and others watch: nothing is lost, doubled or out of order, whatever breaks in between.

use std::sync::Arc;

use bytes::Bytes;
use catena_client::plan::watch::parse_token;
use catena_client::{Client, Error, Seq, Watch, WatchRange};
use catena_proto::watch::WatchChange;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;
use crate::check::watch::WatchRecord;

/// Keys that are there at a time.
pub(super) const SLOTS: u32 = 8;
/// Requests for a key before it is retired.
pub(super) const USES_MAX: u32 = 300;
/// After so many messages at most a watch is dropped, and another one goes on from its token.
const MESSAGES_MAX: u64 = 400;

/// The key whose first value ends the watches.
pub(super) fn last_key(keys: &Keys) -> Bytes {
    format!("{}last", keys.prefix()).into()
}

/// Writes and deletes until the chapter ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.goes_on().await {
        let key = keys.draw(&mut worker.rng);
        let op = match worker.rng.one_in(4) {
            true => Op::Delete,
            false => Op::Put {
                value: worker.fresh_value(),
            },
        };
        worker.ask(key, op).await;
    }
}

/// Watches all of them, and writes down what it is told, until it has seen the last key.
pub(super) async fn follow(mut worker: Worker, keys: Arc<Keys>) {
    let last = last_key(&keys);
    let mut told: Option<WatchRecord> = None;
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
                    // The place is kept nowhere any more: what was told up to there counts, and a new watch begins.
                    token = None;
                    worker.watched(told.take());
                }
                worker.forget();
                worker.pause().await;
                continue;
            }
        };
        let start = place(&watch);
        let watched = told.get_or_insert_with(|| WatchRecord {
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
            watched.to = place(&watch);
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
                worker.watched(told);
                return;
            }
        }
        if worker.rng.one_in(3) {
            worker.forget();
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

/// How far a watch is. The keys of a workload lie in one shard.
fn place(watch: &Watch) -> Seq {
    let positions = parse_token(&watch.token()).map_or_else(|_| Vec::new(), |(_, at)| at);
    positions.first().map_or(Seq::ZERO, |at| at.seq)
}
