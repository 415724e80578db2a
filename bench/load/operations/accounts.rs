//! Transfers between two accounts, whose balances always add up to 0.

use bytes::Bytes;
use catena_client::{Batch, ScanRange};
use catena_etcd::wire::response_op::Response;
use catena_etcd::wire::{ResponseOp, TxnRequest};
use catena_proto::rng::Rng;
use futures::future::try_join;
use serde_json::{Value, json};

use super::{Operation, clients, measure};
use crate::Result;
use crate::args::Args;
use crate::stores::etcd::{Etcd, get_op, put_op, unchanged};
use crate::stores::sdk::Sdk;
use crate::stores::{Store, fill};

const NO_BALANCE: &str = "an account has no balance: run `open-accounts` with the same flags first";

/// Account `n` is in shard `n % shards`, so that even a few accounts are spread over all shards.
#[derive(Clone, Copy)]
struct Accounts {
    count: u64,
    shards: u64,
    /// True if both accounts of a transfer are in one shard, and false if they never are.
    one_shard: bool,
}

impl Accounts {
    /// Fails unless every account has a partner.
    fn new(args: &Args) -> Result<Self> {
        let (count, shards, one_shard) = (args.keys.get(), args.shards.get(), args.one_shard);
        let least = if one_shard { 2 * shards } else { 2 };
        if count < least || shards < 2 {
            return Err(format!("transfers need at least {least} --keys and 2 --shards").into());
        }
        Ok(Self {
            count,
            shards,
            one_shard,
        })
    }

    fn key(self, number: u64) -> Bytes {
        format!("bench/{:04}/account/{number:010}", number % self.shards).into()
    }

    fn pair(self, rng: &mut Rng) -> [Bytes; 2] {
        loop {
            let (from, to) = (rng.below(self.count), rng.below(self.count));
            if from != to && (from % self.shards == to % self.shards) == self.one_shard {
                return [self.key(from), self.key(to)];
            }
        }
    }
}

fn balance(value: &[u8]) -> Result<i64> {
    Ok(str::from_utf8(value)?.parse()?)
}

/// Sets every balance to 0.
pub(crate) async fn open(args: &Args, pool: &[impl Store]) -> Result<Value> {
    let accounts = Accounts::new(args)?;
    let mut keys = Vec::from_iter((0..accounts.count).map(|number| accounts.key(number)));
    // Most batches then stay within one shard.
    keys.sort();
    fill(args, pool, |at| (keys[at as usize].clone(), "0".into())).await
}

/// Fails if a transfer was applied in part. No load may be running.
pub(crate) async fn check(args: &Args, sdk: &Sdk) -> Result<Value> {
    let (mut count, mut total) = (0, 0);
    let mut scan = sdk.0.scan(ScanRange::prefix("bench/"));
    while let Some(row) = scan.next().await? {
        count += 1;
        total += balance(&row.value)?;
    }
    if (count, total) != (args.keys.get(), 0) {
        return Err(format!("{count} of {} accounts add up to {total}, not 0", args.keys).into());
    }
    Ok(json!({ "keys": count }))
}

/// A way to move one unit from the first account of a pair to the second.
pub(crate) trait Transfer: Clone + Send + 'static {
    fn transfer(&mut self, pair: [Bytes; 2]) -> impl Future<Output = Result<()>> + Send;
}

impl<T: Transfer> Operation for (T, Accounts) {
    async fn run(&mut self, _: Bytes, rng: &mut Rng) -> Result<()> {
        let (store, accounts) = self;
        store.transfer(accounts.pair(rng)).await
    }
}

/// Measures transfers between random accounts.
pub(crate) async fn transfer(args: &Args, pool: &[impl Transfer]) -> Result<Value> {
    let accounts = Accounts::new(args)?;
    measure(args, clients(args, pool).map(|store| (store, accounts))).await
}

/// Transfers as one batch of two increments.
#[derive(Clone)]
pub(crate) struct Increments(pub(crate) Sdk);

impl Transfer for Increments {
    async fn transfer(&mut self, [from, to]: [Bytes; 2]) -> Result<()> {
        let Self(Sdk(client)) = self;
        let batch = Batch::new().increment(from, -1).increment(to, 1);
        client.batch(batch).await?;
        Ok(())
    }
}

impl Transfer for Sdk {
    async fn transfer(&mut self, [from, to]: [Bytes; 2]) -> Result<()> {
        let (from, to) = (&from, &to);
        let transfer = self.0.transact(|transaction| async move {
            let reads = try_join(transaction.get(from.clone()), transaction.get(to.clone()));
            let (payer, payee) = reads.await?;
            for (account, row, amount) in [(from, payer, -1), (to, payee, 1)] {
                let balance = balance(&row.ok_or(NO_BALANCE)?.value)? + amount;
                transaction.put(account.clone(), balance.to_string());
            }
            Ok(())
        });
        transfer.await
    }
}

impl Transfer for Etcd {
    /// Reads both accounts in one call. A failed comparison returns them again, for the retry.
    async fn transfer(&mut self, pair: [Bytes; 2]) -> Result<()> {
        let reads = Vec::from(pair.map(get_op));
        let request = TxnRequest {
            success: reads.clone(),
            ..TxnRequest::default()
        };
        let mut read = self.txn(request).await?;
        loop {
            let mut request = TxnRequest {
                failure: reads.clone(),
                ..TxnRequest::default()
            };
            let mut responses = read.responses.into_iter();
            for amount in [-1, 1] {
                let row = match responses.next() {
                    Some(ResponseOp {
                        response: Some(Response::ResponseRange(mut range)),
                    }) => range.kvs.pop(),
                    _ => None,
                };
                let row = row.ok_or(NO_BALANCE)?;
                let value = (balance(&row.value)? + amount).to_string();
                request.success.push(put_op(row.key.clone(), value.into()));
                request.compare.push(unchanged(row.key, row.mod_revision));
            }
            read = self.txn(request).await?;
            if read.succeeded {
                return Ok(());
            }
        }
    }
}
