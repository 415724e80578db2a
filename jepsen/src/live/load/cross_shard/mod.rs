//! The workloads of transactions across shards.
//!
//! A key is `WORKLOAD/LANE/SEGMENT/NAME`. The lane precedes the segment, so that the shard
//! boundaries between lanes divide the keys of every segment.
//!
//! Each workload ends with writes that conflict with every lock of its transactions, so a lock
//! that is never released fails the run.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: measures the latency of transactions"
)]

mod bank;
mod list_append;
mod phantoms;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use catena_client::{Client, Error, ScanRange, ScanRow};
use catena_proto::rng::mix;

pub(super) use self::list_append::{ACTIVE_KEYS, USES_MAX};
use super::Workload;
use super::keys::Keys;
use super::worker::Worker;
use crate::check::snapshots::{Rows, Snapshot};
use crate::live::timeline::OpOutcome;

const LANES: [char; 6] = ['a', 'b', 'c', 'd', 'e', 'f'];
/// The lanes at which a shard starts before any split.
const BOUNDARIES: [char; 2] = ['c', 'e'];

/// Returns the keys at which `workload` needs shard boundaries.
pub(super) fn boundaries(workload: Workload) -> Vec<String> {
    (BOUNDARIES.map(|lane| format!("{}{lane}/", workload.prefix()))).to_vec()
}

/// Returns `used` in an arbitrary lane, since the last rows of a workload are all in the last one.
pub(super) fn split_key_near(workload: Workload, used: &[u8]) -> Option<Bytes> {
    let prefix = workload.prefix();
    let rest = used.get(prefix.len() + 1..)?;
    let hash = (used.iter()).fold(0, |hash, byte| mix(hash ^ u64::from(*byte)));
    let lane = LANES[usize::from(hash.to_le_bytes()[0]) % LANES.len()];
    Some([format!("{prefix}{lane}").as_bytes(), rest].concat().into())
}

/// The keys of one workload in one segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) workload: Workload,
    pub(super) segment: u64,
}

impl Layout {
    fn key(self, lane: usize, name: &str) -> String {
        let lane = LANES[lane % LANES.len()];
        format!(
            "{}{lane}/{:05}/{name}",
            self.workload.prefix(),
            self.segment
        )
    }

    /// Returns the range of the workload, which also has the rows of other segments.
    fn range(self) -> ScanRange {
        ScanRange::prefix(self.workload.prefix())
    }

    /// Returns the rows of this segment.
    fn own_rows(self, rows: impl IntoIterator<Item = ScanRow>) -> Rows {
        let segment = format!("/{:05}/", self.segment);
        let rows = rows.into_iter();
        rows.map(|row| (text(&row.key), text(&row.value)))
            .filter(|(key, _)| key.contains(&segment))
            .collect()
    }

    /// Records the result of a consistent read.
    fn record(self, worker: &Worker, method: &str, rows: Rows) {
        let recorder = &worker.shared().recorder;
        let snapshot = Snapshot {
            workload: self.workload.to_string(),
            method: method.to_owned(),
            time: recorder.now_ns(),
            rows,
        };
        recorder.line(&snapshot.to_line());
    }

    /// Runs and records a consistent scan. Returns `None` if it fails.
    async fn scan(self, worker: &Worker, client: &Client) -> Option<Rows> {
        let scanned = async {
            let (mut scan, mut rows) = (client.scan_consistent(self.range()), Vec::new());
            while let Some(page) = scan.next_page().await? {
                rows.extend(page);
            }
            Ok(self.own_rows(rows))
        };
        let rows = measure(worker, true, Box::pin(scanned)).await.ok()?;
        self.record(worker, "scan", rows.clone());
        Some(rows)
    }
}

/// Runs one client until the segment ends.
pub(super) async fn run(mut worker: Worker, layout: Layout, keys: Arc<Keys>) {
    while worker.should_continue().await {
        let Some(client) = worker.client().await else {
            continue;
        };
        let worker = &mut worker;
        match layout.workload {
            Workload::ListAppend => {
                Box::pin(list_append::step(worker, &client, layout, &keys)).await
            }
            Workload::Phantoms => Box::pin(phantoms::step(worker, &client, layout)).await,
            _ => Box::pin(bank::step(worker, &client, layout)).await,
        }
    }
}

/// Makes the final reads and writes, retrying until they succeed. Returns the keys that must keep
/// their versions from now on.
pub(super) async fn finish(worker: &mut Worker, layout: Layout, keys: &[Bytes]) -> Vec<String> {
    match layout.workload {
        Workload::ListAppend => Box::pin(list_append::finish(worker, layout, keys)).await,
        Workload::Phantoms => {
            Box::pin(phantoms::finish(worker, layout)).await;
            Vec::new()
        }
        _ => Box::pin(bank::finish(worker, layout)).await,
    }
}

/// Pauses, and then returns a client as soon as one connects.
async fn next_client(worker: &mut Worker) -> Client {
    loop {
        worker.pause().await;
        if let Some(client) = worker.client().await {
            return client;
        }
    }
}

/// Awaits a request, and adds its outcome and latency to the timeline.
async fn measure<T>(
    worker: &Worker,
    is_read: bool,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let began = Instant::now();
    let result = request.await;
    let outcome = match result {
        Ok(_) => OpOutcome::Ok,
        Err(Error::Failed(_)) => OpOutcome::Failed,
        Err(Error::Unknown(_)) => OpOutcome::Unknown,
    };
    let timeline = &worker.shared().timeline;
    timeline.record_operation(is_read, outcome, began.elapsed());
    result
}

/// Notes that a write with an unknown outcome may still change `keys`.
fn mark_if_unknown<'a, T>(
    worker: &Worker,
    result: &Result<T, Error>,
    keys: impl IntoIterator<Item = &'a String>,
) {
    if matches!(result, Err(Error::Unknown(_))) {
        let keys = keys.into_iter().cloned().map(Bytes::from);
        worker.shared().uncertain.lock().extend(keys);
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
