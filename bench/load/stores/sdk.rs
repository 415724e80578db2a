//! Catena through its Rust SDK.

use std::time::Duration;

use bytes::Bytes;
use catena_bench::Connection;
use catena_client::{Batch, Client, Options, ScanRange};

use super::{SCAN_END, Store, expect_rows};
use crate::args::Args;
use crate::{Error, Result};

#[derive(Clone)]
pub(crate) struct Sdk(pub(crate) Client);

impl Store for Sdk {
    async fn connect(args: &Args, _: usize) -> Result<Self> {
        let defaults = Options::default();
        let options = Options {
            connections_per_node: args.connections.get(),
            timeout: args.timeout_s.map_or(defaults.timeout, Duration::from_secs),
            ..defaults
        };
        let endpoints = args.endpoints.iter().map(ToString::to_string);
        let client = Client::connect(endpoints, options).await?;
        client.learn_all_routes().await?;
        Ok(Self(client))
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<()> {
        let put = |batch: Batch, (key, value)| batch.put(key, value);
        let batch = rows.into_iter().fold(Batch::new(), put);
        self.0.batch(batch).await?;
        Ok(())
    }
}

impl Connection for Sdk {
    type Error = Error;

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        Client::put(&self.0, key, value).await?;
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<()> {
        expect_rows(Client::get(&self.0, key).await?.iter().count())
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<()> {
        let range = ScanRange::between(from, Some(SCAN_END)).limited(rows);
        let (mut scan, mut found) = (Client::scan(&self.0, range), 0);
        while let Some(page) = scan.next_page().await? {
            found += page.len();
        }
        expect_rows(found)
    }
}
