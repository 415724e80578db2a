//! Transfers between accounts in all lanes, and thus across shards. A restore must contain all or
//! nothing of each.

#![allow(clippy::disallowed_methods, reason = "runtime: pauses between writes")]

use std::time::Duration;

use catena_client::{Batch, Client};
use catena_proto::rng::Rng;

use super::history::{LANES, Row, lane_start};
use crate::check::snapshots::Rows;

/// The end of an account's key.
const ACCOUNT: &str = "balance";
/// Pause after each transfer. It is short, so that many times fall within one.
const PAUSE: Duration = Duration::from_millis(10);

/// Makes transfers until it is dropped.
pub(super) async fn transfer_forever(client: &Client) {
    let mut rng = Rng::new(0);
    for amount in (1..=1_000).cycle() {
        let from = rng.index(LANES);
        let to = (from + 1 + rng.index(LANES - 1)) % LANES;
        let [from, to] = [from, to].map(|lane| lane_start(lane) + ACCOUNT);
        let transfer = Batch::new().increment(from, -amount).increment(to, amount);
        // Every outcome keeps the total.
        let _ = client.batch(transfer).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Removes the accounts from the rows of a copy, and returns them.
pub(super) fn take_accounts(rows: &mut Vec<Row>) -> Rows {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let accounts = rows.extract_if(.., |row| row.key.ends_with(ACCOUNT.as_bytes()));
    accounts
        .map(|row| (text(&row.key), text(&row.value)))
        .collect()
}
