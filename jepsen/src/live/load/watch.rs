//! The watch workload: a watcher must see every change exactly once and in order, despite faults.
//!
//! The keys are in two *lanes*, and a shard may be split between them. One watch covers both, but
//! positions are comparable only within a shard, so each lane has its own record in the history.

use std::sync::Arc;

use bytes::Bytes;
use catena_client::plan::watch::parse_token;
use catena_client::{Client, Error, Seq, Watch, WatchEvent, WatchRange};
use catena_proto::watch::WatchChange;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::Op;
use crate::check::watch::WatchRecord;

/// Number of keys in use at a time in each lane.
pub(super) const ACTIVE_KEYS: u32 = 4;
/// Requests per pair of keys, one in each lane, before it is replaced with a new one.
pub(super) const USES_MAX: u32 = 600;
/// The part of a key that follows the segment's prefix.
pub(super) const LANES: [&str; 2] = ["a/", "b/"];
/// Maximum number of messages before a watch is dropped and resumed from its token.
const MESSAGES_MAX: u64 = 400;

/// Returns the sentinel keys whose first writes end the watch.
pub(super) fn last_keys(keys: &Keys) -> [Bytes; 2] {
    in_lanes(&format!("{}last", keys.prefix()).into())
}

/// Returns the keys that a drawn key stands for.
pub(super) fn in_lanes(key: &Bytes) -> [Bytes; 2] {
    let name_at = key.iter().rposition(|byte| *byte == b'/');
    let (prefix, name) = key.split_at(name_at.map_or(0, |at| at + 1));
    LANES.map(|lane| [prefix, lane.as_bytes(), name].concat().into())
}

/// Writes and deletes until the segment ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.should_continue().await {
        let key = in_lanes(&keys.draw(&mut worker.rng))[worker.rng.index(LANES.len())].clone();
        let op = if worker.rng.one_in(4) {
            Op::Delete
        } else {
            Op::Put {
                value: worker.fresh_value(),
            }
        };
        worker.invoke(key, op).await;
    }
}

/// Watches the workload's keys and records the changes, until the sentinel keys appear.
pub(super) async fn follow(mut worker: Worker, keys: Arc<Keys>) {
    let mut awaited = Vec::from(last_keys(&keys));
    let mut pending: Option<Lanes> = None;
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
                    if let Some(lanes) = pending.take() {
                        let note = format!("the watch cannot resume: {error}");
                        worker.shared().recorder.note(&note);
                        lanes.record(&worker);
                    }
                }
                worker.disconnect();
                worker.pause().await;
                continue;
            }
        };
        let lanes = pending.get_or_insert_with(|| Lanes::new(&worker, &keys, &watch));
        for _ in 0..worker.rng.below(MESSAGES_MAX) {
            let Ok(events) = watch.next().await else {
                break;
            };
            token = Some(watch.token());
            awaited.retain(|last| events.iter().all(|event| event.key != last));
            lanes.add(events, &watch);
            if awaited.is_empty() {
                return lanes.record(&worker);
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

/// Returns the seq that a watch has reached in each of its shards.
fn positions(watch: &Watch) -> impl Iterator<Item = Seq> + use<> {
    let positions = parse_token(&watch.token()).map_or_else(|_| Vec::new(), |(_, at)| at);
    positions.into_iter().map(|at| at.seq)
}

/// The changes that one watch has delivered, by lane.
///
/// A token does not show which shard has which lane. If it has several positions, a lane's record
/// therefore claims only the span that all of them cover, and that of its own changes.
struct Lanes {
    records: [WatchRecord; 2],
    /// The lowest position at the start. A change at or before it must not be delivered.
    earliest: Seq,
}

impl Lanes {
    fn new(worker: &Worker, keys: &Keys, watch: &Watch) -> Self {
        let start = positions(watch).max().unwrap_or(Seq::ZERO);
        let record = |lane| WatchRecord {
            process: worker.process,
            prefix: format!("{}{lane}", keys.prefix()).into(),
            after: start,
            to: Seq::ZERO,
            changes: Vec::new(),
        };
        Self {
            records: LANES.map(record),
            earliest: positions(watch).min().unwrap_or(Seq::ZERO),
        }
    }

    fn add(&mut self, events: Vec<WatchEvent>, watch: &Watch) {
        for event in events {
            // A key of neither lane goes to the first, where the checker reports it.
            let is_second = event.key.starts_with(&self.records[1].prefix);
            let lane = &mut self.records[usize::from(is_second)];
            if lane.changes.is_empty() {
                lane.after = event.seq.prev().clamp(self.earliest, lane.after);
            }
            lane.to = lane.to.max(event.seq);
            lane.changes.push(WatchChange {
                seq: event.seq,
                key: event.key,
                now: event.now,
                previous: None,
            });
        }
        let reached = positions(watch).min().unwrap_or(Seq::ZERO);
        for lane in &mut self.records {
            lane.to = lane.to.max(reached);
        }
    }

    fn record(&self, worker: &Worker) {
        self.records.iter().for_each(|lane| worker.watched(lane));
    }
}
