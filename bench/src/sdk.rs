//! Load through Catena's Rust SDK.
//!
//! Generic and async code is compiled in the crate that calls it. These entry points are neither,
//! so the workers and the SDK's request path are compiled, and optimized, here.

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Error, ScanRange};
use futures::future::LocalBoxFuture;
use tokio::task::JoinError;

use crate::keys::PREFIX;
use crate::{Connection, Keys, Load, Measurement, Workload};

/// Runs [`crate::measure`] against Catena.
#[inline(never)]
pub fn measure<'a>(
    clients: &'a [Client],
    load: &'a Load,
    server_pids: &'a [u32],
) -> LocalBoxFuture<'a, Result<Measurement, JoinError>> {
    Box::pin(crate::measure(clients, load, server_pids))
}

/// Runs [`crate::preload`] against Catena.
#[inline(never)]
pub fn preload<'a>(
    clients: &'a [Client],
    keys: &'a Keys,
    value: &'a Bytes,
) -> LocalBoxFuture<'a, Result<Result<(), Error>, JoinError>> {
    Box::pin(crate::preload(clients, keys, value))
}

/// Runs one operation of the load, for the error that a [`Measurement`] has only as text.
///
/// # Errors
/// The operation's.
pub async fn probe(mut client: Client, load: &Load) -> Result<(), Error> {
    let key = load.keys.key(0);
    match load.workload {
        Workload::Put
        | Workload::Mix
        | Workload::YcsbA
        | Workload::YcsbF
        | Workload::Expiring
        | Workload::Orders
        | Workload::Moving => Connection::put(&mut client, key, load.value.clone()).await,
        Workload::Get | Workload::YcsbB | Workload::YcsbC | Workload::YcsbD => {
            Connection::get(&mut client, key).await
        }
        Workload::Scan | Workload::YcsbE => Connection::scan(&mut client, key, 1).await,
    }
}

impl Connection for Client {
    type Error = Error;

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        Client::put(self, key, value).await.map(drop)
    }

    async fn put_with_ttl(&mut self, key: Bytes, value: Bytes, ttl: Duration) -> Result<(), Error> {
        let batch = Batch::new().put_with_ttl(key, value, ttl);
        self.batch(batch).await.map(drop)
    }

    async fn put_and_count(
        &mut self,
        key: Bytes,
        value: Bytes,
        counter: Bytes,
    ) -> Result<(), Error> {
        let batch = Batch::new().put(key, value).increment(counter, 1);
        self.batch(batch).await.map(drop)
    }

    async fn get(&mut self, key: Bytes) -> Result<(), Error> {
        Client::get(self, key).await.map(drop)
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<(), Error> {
        // Ends with the benchmark's keys, so that a grant on their prefix is enough.
        let end = from
            .starts_with(PREFIX)
            .then(|| ScanRange::prefix(PREFIX).end);
        let mut scan = Client::scan(self, ScanRange::between(from, end.flatten()).limited(rows));
        while scan.next_page().await?.is_some() {}
        Ok(())
    }

    fn is_unknown(error: &Error) -> bool {
        error.is_unknown()
    }
}
