//! The loads through Catena's SDK.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Options, ScanRange};
use futures::future::try_join;

use crate::accounts::{Accounts, balance};
use crate::random::Random;
use crate::{Load, Result, Store};

const VALUE_BYTES: usize = 100;
/// Time for one operation. It is long, so that a starved client is measured instead of failing.
const TIMEOUT: Duration = Duration::from_secs(100);

pub(crate) async fn connect(endpoints: &[SocketAddr]) -> Result<Client> {
    let options = Options {
        timeout: TIMEOUT,
        ..Options::default()
    };
    Ok(Client::connect(endpoints.iter().map(SocketAddr::to_string), options).await?)
}

/// Returns an error if a transfer was applied in part. No load may be running.
pub(crate) async fn check(client: &Client, accounts: &Accounts) -> Result<()> {
    let (mut count, mut total) = (0, 0);
    for shard in 0..accounts.shards.get() {
        let mut scan = client.scan(ScanRange::prefix(Accounts::prefix(shard)));
        while let Some(row) = scan.next().await? {
            (count, total) = (count + 1, total + balance(Some(&row.value))?);
        }
    }
    if (count, total) == (accounts.count.get(), 0) {
        Ok(())
    } else {
        Err(format!(
            "{count} of {} accounts add up to {total}, not 0",
            accounts.count
        ))?
    }
}

/// Returns a key in the shard of `account` that is not an account.
fn note_key(account: &[u8]) -> Bytes {
    let shard_prefix = account.split_inclusive(|byte| *byte == b'/').take(2);
    let parts: Vec<&[u8]> = shard_prefix.chain([&b"note/"[..], account]).collect();
    parts.concat().into()
}

impl Store for Client {
    async fn open_accounts(&mut self, accounts: &[Bytes]) -> Result<()> {
        let open = |batch: Batch, account: &Bytes| batch.put(account.clone(), "0");
        self.batch(accounts.iter().fold(Batch::new(), open)).await?;
        Ok(())
    }

    async fn operate(&mut self, load: Load, pair: [Bytes; 2], random: &mut Random) -> Result<()> {
        let [from, to] = pair;
        match load {
            Load::Put => {
                self.put(note_key(&from), random.value(VALUE_BYTES)).await?;
            }
            Load::Get => {
                balance(self.get(from).await?.as_ref().map(|row| &row.value))?;
            }
            Load::Puts => {
                let batch = Batch::new()
                    .put(note_key(&from), random.value(VALUE_BYTES))
                    .put(note_key(&to), random.value(VALUE_BYTES));
                self.batch(batch).await?;
            }
            Load::Increments => {
                let batch = Batch::new().increment(from, -1).increment(to, 1);
                self.batch(batch).await?;
            }
            Load::Transfer => transfer(self, &from, &to).await?,
            Load::Fill | Load::Check => return Err("this load has no single operations".into()),
        }
        Ok(())
    }
}

async fn transfer(client: &Client, from: &Bytes, to: &Bytes) -> Result<()> {
    let transfer = client.transact(|transaction| async move {
        let reads = try_join(transaction.get(from.clone()), transaction.get(to.clone()));
        let (payer, payee) = reads.await?;
        for (account, row, amount) in [(from, payer, -1), (to, payee, 1)] {
            let balance = balance(row.as_ref().map(|row| &row.value))? + amount;
            transaction.put(account.clone(), balance.to_string());
        }
        Ok(())
    });
    transfer.await
}
