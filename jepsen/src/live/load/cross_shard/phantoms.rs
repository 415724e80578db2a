//! Inserts into a range across shards, each only if its transaction counts fewer rows than a limit.
//! Every insert has a new key, so only the condition on the range can order two of them.

use catena_client::{Batch, Client, Error};

use super::{LANES, Layout, measure, next_client, text};
use crate::check::snapshots::{PHANTOM_ROWS_MAX, Rows};
use crate::live::load::worker::Worker;

/// Tries to insert a row, or scans the range and perhaps deletes one.
pub(super) async fn step(worker: &mut Worker, client: &Client, layout: Layout) {
    if worker.rng.one_in(2) {
        let name = text(&worker.fresh_value());
        let key = layout.key(worker.rng.index(LANES.len()), &name);
        let inserted = Box::pin(insert(client, layout, key));
        if let Ok(rows) = measure(worker, false, inserted).await {
            layout.record(worker, "transact", rows);
        }
        return;
    }
    let rows = layout.scan(worker, client).await.unwrap_or_default();
    // Deletes are rarer than inserts, which keeps the range near its limit.
    let victim = worker.rng.index(2 * PHANTOM_ROWS_MAX);
    if let Some(key) = rows.into_keys().nth(victim) {
        // Any outcome is allowed.
        let _ = measure(worker, false, client.delete(key)).await;
    }
}

/// Inserts `key` with the number of rows as its value, unless the range is full. Returns the rows
/// that the committed attempt has counted.
async fn insert(client: &Client, layout: Layout, key: String) -> Result<Rows, Error> {
    let inserted = client.transact(|transaction| {
        let key = key.clone();
        async move {
            let rows = layout.own_rows(transaction.scan(layout.range()).await?);
            if rows.len() < PHANTOM_ROWS_MAX {
                transaction.put(key, rows.len().to_string());
            }
            Ok(rows)
        }
    });
    inserted.await
}

/// Scans the range, and deletes its rows, which later segments would have to scan. Also deletes a
/// key in each lane, which waits for any lock on the range.
pub(super) async fn finish(worker: &mut Worker, layout: Layout) {
    loop {
        let client = next_client(worker).await;
        let Some(rows) = layout.scan(worker, &client).await else {
            continue;
        };
        let probes = (0..LANES.len()).map(|lane| layout.key(lane, "probe"));
        let batch = probes
            .chain(rows.into_keys())
            .fold(Batch::new(), Batch::delete);
        if client.batch(batch).await.is_ok() {
            return;
        }
    }
}
