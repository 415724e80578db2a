//! One client type for all systems, which treats a missing key as an error.

use std::time::Duration;

use bytes::Bytes;
use catena_bench::Connection;
use catena_client::{Batch, Client, Options, ScanRange};

use super::System;
use super::etcd::Etcd;
use super::resp::Resp;
use super::servers::Servers;
use crate::BoxError;

/// Timeout of one [`probe`]. An etcd without a leader does not respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The end of every scan: the first key after those with the prefix `bench/`.
const SCAN_END: Bytes = Bytes::from_static(b"bench0");

/// A client of one of the systems.
#[derive(Clone)]
pub(crate) enum AnyClient {
    Catena(Client),
    Etcd(Etcd),
    Resp(Resp),
}

/// Writes one key outside the range of the benchmark.
pub(super) async fn probe(servers: &Servers) -> Result<(), BoxError> {
    let write = async {
        let mut client = AnyClient::connect(servers, 1).await?;
        client.put("ready".into(), "yes".into()).await?;
        client.close().await;
        Ok(())
    };
    tokio::time::timeout(PROBE_TIMEOUT, Box::pin(write)).await?
}

impl AnyClient {
    /// Connects with the system's own protocol. Only Catena's client can have several
    /// `connections` to a server.
    pub(crate) async fn connect(servers: &Servers, connections: usize) -> Result<Self, BoxError> {
        Ok(match servers.system {
            System::Catena => {
                let options = Options {
                    connections_per_node: connections,
                    ..Options::default()
                };
                let client = Client::connect(servers.endpoints.clone(), options).await?;
                client.learn_all_routes().await?;
                Self::Catena(client)
            }
            System::Etcd => Self::Etcd(Etcd::new(&servers.endpoints)?),
            System::Redis | System::Valkey | System::Kvrocks => Self::connect_resp(servers).await?,
        })
    }

    /// Connects with Redis's protocol.
    pub(crate) async fn connect_resp(servers: &Servers) -> Result<Self, BoxError> {
        let replicas = if matches!(servers.system, System::Redis | System::Valkey) {
            2
        } else {
            0
        };
        Ok(Self::Resp(
            Resp::connect(&servers.resp_url, replicas).await?,
        ))
    }

    /// Writes keys and values in one request. With `indexed`, Redis can then scan them.
    pub(crate) async fn put_many(
        &mut self,
        rows: Vec<(Bytes, Bytes)>,
        indexed: bool,
    ) -> Result<(), BoxError> {
        match self {
            Self::Catena(client) => {
                let put = |batch: Batch, (key, value)| batch.put(key, value);
                client
                    .batch(rows.into_iter().fold(Batch::new(), put))
                    .await?;
                Ok(())
            }
            Self::Etcd(client) => client.put_many(rows).await,
            Self::Resp(client) => client.put_many(&rows, indexed).await,
        }
    }

    pub(crate) async fn close(self) {
        if let Self::Catena(client) = self {
            client.close().await;
        }
    }
}

impl Connection for AnyClient {
    type Error = BoxError;

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), BoxError> {
        match self {
            Self::Catena(client) => drop(Client::put(client, key, value).await?),
            Self::Etcd(client) => drop(client.put(key, value).await?),
            Self::Resp(client) => client.put(&key, &value).await?,
        }
        Ok(())
    }

    async fn insert(&mut self, key: Bytes, value: Bytes) -> Result<(), BoxError> {
        match self {
            Self::Resp(client) => client.put_many(&[(key, value)], true).await,
            Self::Catena(_) | Self::Etcd(_) => self.put(key, value).await,
        }
    }

    async fn get(&mut self, key: Bytes) -> Result<(), BoxError> {
        expect_found(match self {
            Self::Catena(client) => Client::get(client, key).await?.is_some(),
            Self::Etcd(client) => client.range(key, Bytes::new(), 0).await? > 0,
            Self::Resp(client) => client.get(&key).await?,
        })
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<(), BoxError> {
        let found = match self {
            Self::Catena(client) => {
                let range = ScanRange::between(from, Some(SCAN_END)).limited(rows);
                let (mut scan, mut found) = (Client::scan(client, range), 0);
                while let Some(page) = scan.next_page().await? {
                    found += page.len();
                }
                found
            }
            Self::Etcd(client) => client.range(from, SCAN_END, rows).await?,
            Self::Resp(client) => client.scan(&from, rows).await?,
        };
        expect_found(found > 0)
    }
}

/// Fails for a read that found nothing. Every key that is read was written, and a miss is cheaper.
fn expect_found(found: bool) -> Result<(), BoxError> {
    if found {
        Ok(())
    } else {
        Err("a key that was written is missing".into())
    }
}
