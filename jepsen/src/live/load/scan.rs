//! The scan workload: scans of a few keys that other clients write and delete. Each page must be a
//! snapshot of its shard.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use catena_client::{Client, Error, ScanRange};

use super::keys::Keys;
use super::worker::Worker;
use crate::check::json_scan::{scan_end_line, scan_invoke_line};
use crate::check::operation::Op;
use crate::check::scan::{Row, Scan};
use crate::live::timeline::OpOutcome;

/// Number of keys in use at a time.
pub(super) const ACTIVE_KEYS: u32 = 8;
/// Requests per key before it is replaced with a new one. Replaced keys stay in the scanned range.
pub(super) const USES_MAX: u32 = 400;

/// Writes, deletes and scans until the segment ends.
#[allow(
    clippy::disallowed_methods,
    reason = "runtime: measures the latency of scans"
)]
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    while worker.should_continue().await {
        match worker.rng.below(10) {
            0..6 => {
                let key = keys.draw(&mut worker.rng);
                let value = worker.fresh_value();
                worker.invoke(key, Op::Put { value }).await;
            }
            6..8 => {
                let key = keys.draw(&mut worker.rng);
                worker.invoke(key, Op::Delete).await;
            }
            _ => {
                let range = range(&mut worker, &keys);
                let began = Instant::now();
                let done = scan(&mut worker, range).await;
                let took = began.elapsed();
                worker.shared().timeline.record_operation(true, done, took);
            }
        }
    }
}

/// Returns a random range over the segment's keys: optionally with a later start, a limit, or
/// reversed.
fn range(worker: &mut Worker, keys: &Keys) -> ScanRange {
    let mut range = ScanRange::prefix(keys.prefix().to_owned());
    if worker.rng.one_in(3) {
        range.start = keys.draw(&mut worker.rng);
    }
    if worker.rng.one_in(4) {
        range = range.limited(1 + worker.rng.below(4));
    }
    if worker.rng.one_in(3) {
        range = range.reversed();
    }
    range
}

/// Scans a range and records the result.
pub(super) async fn scan(worker: &mut Worker, range: ScanRange) -> OpOutcome {
    let Some(client) = worker.client().await else {
        return OpOutcome::Failed;
    };
    let request = Scan {
        from: range.start.clone(),
        to: range.end.clone(),
        limit: range.limit,
        reverse: range.reverse,
    };
    let recorder = &worker.shared().recorder;
    let call = scan_invoke_line(worker.process, &request, Some(recorder.now_ns()));
    recorder.line(&call);
    let read = read(&client, range).await;
    let (done, pages) = match read {
        Ok(pages) => (OpOutcome::Ok, Some(pages)),
        Err(_) => (OpOutcome::Failed, None),
    };
    let end = scan_end_line(worker.process, pages.as_deref(), Some(recorder.now_ns()));
    recorder.line(&end);
    done
}

async fn read(client: &Client, range: ScanRange) -> Result<Vec<Vec<Row>>, Error> {
    let mut pages = Vec::new();
    let mut scan = client.scan(range);
    while let Some(page) = scan.next_page().await? {
        let row = |row: catena_client::ScanRow| Row {
            key: row.key,
            // Copy the value, or it would keep the whole page in memory.
            value: Bytes::copy_from_slice(&row.value),
            version: Some(row.version),
        };
        pages.push(page.into_iter().map(row).collect());
    }
    Ok(pages)
}
