//! Transfers between accounts in different shards. Accounts start at 0 and may be overdrawn, so
//! every consistent read must show a total of 0.

use catena_client::{Batch, Client, Error};

use super::{LANES, Layout, mark_if_unknown, measure, next_client, text};
use crate::check::snapshots::Rows;
use crate::live::load::worker::Worker;

/// Two accounts in each lane, so that some transfers stay within one shard.
const ACCOUNTS: usize = 2 * LANES.len();

fn account(layout: Layout, number: usize) -> String {
    layout.key(number, &format!("{number:04}"))
}

fn accounts(layout: Layout) -> Vec<String> {
    (0..ACCOUNTS)
        .map(|number| account(layout, number))
        .collect()
}

/// Makes one transfer or reads all accounts.
pub(super) async fn step(worker: &mut Worker, client: &Client, layout: Layout) {
    let from = worker.rng.index(ACCOUNTS);
    let to = (from + 1 + worker.rng.index(ACCOUNTS - 1)) % ACCOUNTS;
    let amount = 1 + i64::try_from(worker.rng.below(20)).unwrap_or(0);
    let changes = [(from, -amount), (to, amount)].map(|(at, by)| (account(layout, at), by));
    let result = match worker.rng.below(4) {
        0 => return drop(layout.scan(worker, client).await),
        1 => return read_all(worker, client, layout).await,
        2 => {
            let add = |batch: Batch, (key, by)| batch.increment(key, by);
            let batch = changes.clone().into_iter().fold(Batch::new(), add);
            measure(worker, false, client.batch(batch)).await.map(drop)
        }
        _ => measure(worker, false, Box::pin(transfer(client, &changes))).await,
    };
    mark_if_unknown(worker, &result, changes.iter().map(|(key, _)| key));
}

/// Reads and overwrites the balances, so that a lost update changes the total.
async fn transfer(client: &Client, changes: &[(String, i64); 2]) -> Result<(), Error> {
    let transfer = client.transact(|transaction| {
        let changes = changes.clone();
        async move {
            for (key, by) in changes {
                let row = transaction.get(key.clone()).await?;
                let balance = row.and_then(|row| text(&row.value).parse::<i64>().ok());
                transaction.put(key, (balance.unwrap_or(0) + by).to_string());
            }
            Ok(())
        }
    });
    transfer.await
}

async fn read_all(worker: &Worker, client: &Client, layout: Layout) {
    let accounts = accounts(layout);
    let batch = accounts.iter().cloned().fold(Batch::new(), Batch::read);
    let response = measure(worker, true, client.batch(batch)).await;
    if let Some(rows) = response.ok().and_then(|response| response.rows) {
        let rows = accounts.into_iter().zip(rows);
        let rows: Rows = (rows.filter_map(|(key, row)| Some((key, text(&row?.value))))).collect();
        layout.record(worker, "batch", rows);
    }
}

/// Locks all accounts and scans them. Returns their keys.
pub(super) async fn finish(worker: &mut Worker, layout: Layout) -> Vec<String> {
    let accounts = accounts(layout);
    let touch = |batch: Batch, key: &String| batch.increment(key.clone(), 0);
    let batch = accounts.iter().fold(Batch::new(), touch);
    loop {
        let client = next_client(worker).await;
        let result = client.batch(batch.clone()).await;
        mark_if_unknown(worker, &result, &accounts);
        if result.is_ok() && layout.scan(worker, &client).await.is_some() {
            return accounts;
        }
    }
}
